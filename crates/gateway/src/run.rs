//! The life of a gateway: its start and its end.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_azure::{CredentialError, EndpointError};
use berth_client::{Client, Options, Resolver, ResolverError, ResolverOptions, Source, v1};
use prometheus_client::metrics::gauge::Gauge;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::config::Config;
use crate::entra::Entra;
use crate::front::{Front, Gates};
use crate::hubs::Hubs;
use crate::listen::Listener;
use crate::metrics::Metrics;
use crate::observe::{Observed, Serving};
use crate::policy::Policies;
use crate::tls::{Certificate, TlsError};

/// Connections of scrapers and probes.
const OBSERVERS_MAX: usize = 64;
/// Pause between two tries to reach the directory at the start.
const DIRECTORY_EVERY: Duration = Duration::from_millis(500);
/// Interval between checks for hubs that have no credential.
const CREDENTIAL_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Why a gateway did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address is taken, or not this machine's.
    #[error("cannot listen on {address}: {source}; choose another address, or port 0 for a free one")]
    Listen {
        /// Which.
        address: SocketAddr,
        /// What the system says.
        source: std::io::Error,
    },
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A credential of a hub, a key of a policy or the file with the keys of access tokens cannot be used.
    #[error(transparent)]
    Credential(#[from] CredentialError),
    /// How Azure is reached makes no sense.
    #[error(transparent)]
    Endpoints(#[from] EndpointError),
    /// The directory's addresses make no sense.
    #[error(transparent)]
    Directory(#[from] Box<berth_client::Error>),
    /// The resolver cannot be made.
    #[error(transparent)]
    Resolver(#[from] ResolverError),
}

/// Where a gateway listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    /// Calls of apps.
    pub calls: SocketAddr,
    /// Metrics and probes.
    pub http: SocketAddr,
}

/// A gateway that runs. Dropped, it ends at once, and what is under way with it.
#[derive(Debug)]
pub struct Gateway {
    addresses: Addresses,
    metrics: Arc<Metrics>,
    serving: watch::Sender<Serving>,
    stop: watch::Sender<bool>,
    stop_observed: watch::Sender<bool>,
    calls: Task,
    observed: Task,
    _chores: [Task; 4],
}

/// A task that ends with its owner.
#[derive(Debug)]
struct Task(JoinHandle<()>);

impl Task {
    fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(task))
    }

    async fn ended(&mut self) {
        // A listener that broke off has ended, too.
        let _ = (&mut self.0).await;
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Gateway {
    /// Reads all keys and the certificate, and listens. Calls are answered from here on; [`Gateway::ready`] waits until the
    /// directory has answered as well.
    ///
    /// # Errors
    /// [`StartError`] with what is in the way.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        let certificate = config.tls.as_ref().map(Certificate::read).transpose()?;
        let metrics = Metrics::new();
        let entra = config.entra.as_ref().map(|entra| Entra::new(entra, Arc::clone(&metrics), &config.azure));
        let entra = entra.transpose()?;
        let policies = Policies::new(config.hosts, &config.policies, entra.clone())?;
        let hubs = Hubs::new(&config.azure, &config.limits)?;
        let client = Client::connect(&config.endpoints, Options::default()).map_err(Box::new)?;
        let resolver = Resolver::new(client.clone(), ResolverOptions::default())?;
        let strict_resolver = resolver.with_last_resort(Source::Linearizable);
        metrics.watch(resolver.clone());
        let (calls, http) = (bind(config.listen).await?, bind(config.http_listen).await?);
        let addresses = Addresses { calls: calls.1, http: http.1 };

        let (serving, is_serving) = watch::channel(Serving::NotYet);
        let (stop, stopped) = watch::channel(false);
        let (stop_observed, observed_stopped) = watch::channel(false);
        let gates = Gates::new(&config.limits);
        let front = Front {
            policies,
            gates,
            resolver,
            strict_resolver,
            hubs,
            metrics: Arc::clone(&metrics),
            timeout: config.timeout,
        };
        let front = Arc::new(front);
        let credentials = Task::spawn(check_credentials(Arc::clone(&front), serving.subscribe()));
        let listener = Listener {
            socket: calls.0,
            certificate: certificate.clone(),
            connections_max: config.limits.connections,
            connections: metrics.connections.clone(),
        };
        let calls = Task::spawn(listener.serve(stopped, move |request| Arc::clone(&front).answer(request)));
        let observers = Listener {
            socket: http.0,
            certificate: None,
            connections_max: OBSERVERS_MAX,
            connections: Gauge::default(),
        };
        let observed = Observed { metrics: Arc::clone(&metrics), serving: is_serving };
        let observed =
            Task::spawn(observers.serve(observed_stopped, move |request| observed.clone().answer(request)));
        let renewal = Task::spawn(async move {
            if let Some(certificate) = certificate {
                certificate.follow().await;
            }
        });
        let keys = Task::spawn(async move {
            if let Some(entra) = entra {
                entra.follow().await;
            }
        });
        let _chores = [Task::spawn(reach(client, serving.clone())), renewal, keys, credentials];
        Ok(Self { addresses, metrics, serving, stop, stop_observed, calls, observed, _chores })
    }

    /// Where it listens, ports included.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// What `/metrics` tells, as OpenMetrics text.
    ///
    /// # Errors
    /// Only if a metric cannot be written, which is a bug.
    pub fn metrics(&self) -> Result<String, std::fmt::Error> {
        self.metrics.text()
    }

    /// Waits until the directory has answered once.
    pub async fn ready(&self) {
        // The sender lives as long as we do.
        let _ = self.serving.subscribe().wait_for(|serving| *serving == Serving::Yes).await;
    }

    /// Stops in order: not ready, no more connections, each call under way to its end (30 seconds at most), and then the
    /// probes, which saw all of it.
    pub async fn shutdown(mut self) {
        self.serving.send_replace(Serving::NoMore);
        self.stop.send_replace(true);
        self.calls.ended().await;
        self.stop_observed.send_replace(true);
        self.observed.ended().await;
    }
}

async fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let failed = |source| StartError::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

/// Says that calls are served once the directory has answered. Later silence of the directory changes nothing: other
/// gateways would hear no more of it.
async fn reach(client: Client, serving: watch::Sender<Serving>) {
    while let Err(error) = client.status(v1::StatusRequest {}).await {
        tracing::warn!(%error, "the directory does not answer yet");
        tokio::time::sleep(DIRECTORY_EVERY).await;
    }
    serving.send_if_modified(|serving| {
        let is_first = *serving == Serving::NotYet;
        if is_first {
            *serving = Serving::Yes;
        }
        is_first
    });
}

/// Logs one warning for each hub that has no credential, including hubs that are added later.
async fn check_credentials(front: Arc<Front>, mut serving: watch::Receiver<Serving>) {
    // The sender outlives this task.
    let _ = serving.wait_for(|serving| *serving == Serving::Yes).await;
    let mut reported = Vec::new();
    loop {
        if let Ok(mut hubs) = front.hubs_in_use(Instant::now() + front.timeout).await {
            hubs.retain(|hub| !front.hubs.has_credential(hub));
            for hub in hubs.iter().filter(|hub| !reported.contains(*hub)) {
                tracing::warn!(%hub, "the hub has no credential, so calls to it will fail; add it to azure.hub_credentials");
            }
            reported = hubs;
        }
        tokio::time::sleep(CREDENTIAL_CHECK_INTERVAL).await;
    }
}
