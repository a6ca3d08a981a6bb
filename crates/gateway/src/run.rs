//! Gateway startup and shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_auth::tls::Tls;
use berth_client::{Client, Options, Resolver, ResolverOptions, Source};
use berth_frontend::certificates::{self, CertificateCollector};
use berth_frontend::connections::{Connections, Usage};
use berth_frontend::resolution;
use berth_host::net::TcpListener;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use http_body_util::{Either, Full};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::config::{AmqpListen, Config};
use crate::entra::TokenValidator;
use crate::handler::{CallLimiter, RequestHandler};
use crate::hubs::HubClients;
use crate::listen::Listener;
use crate::messages::MessageService;
use crate::metrics::Metrics;
use crate::placement::Creations;
use crate::policy::Authorizer;
use crate::probes::{ProbeHandler, Readiness};
use crate::proxy::Proxy;
use crate::rechecks::Rechecks;
use crate::start_error::StartError;
use crate::write_order::WriteOrder;

/// The leader gives another scope's DPS a second. With no more than that, a stamp that hangs would fail the first call to
/// each new device of the others, because the search needs its hubs.
const READ_THROUGH_WAIT_MAX: Duration = Duration::from_secs(3);
/// A device that is being created is usually unknown to DPS too, so its read-through only delays it.
const CREATE_READ_THROUGH_WAIT_MAX: Duration = Duration::from_secs(1);

/// Connection limit of the metrics and probe listener.
const PROBE_CONNECTIONS_MAX: usize = 64;
/// Interval between checks for hubs that have no credential.
const CREDENTIAL_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The bound addresses of a gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GatewayAddresses {
    /// The service API.
    pub calls: SocketAddr,
    /// Cloud-to-device messages. `None` if the listener is off or its default address was busy.
    pub amqp: Option<SocketAddr>,
    /// Metrics and probes.
    pub http: SocketAddr,
}

/// A running gateway. Dropping it aborts all calls in progress.
#[derive(Debug)]
pub struct Gateway {
    addresses: GatewayAddresses,
    resolver: Resolver,
    metrics: Arc<Metrics>,
    readiness: watch::Sender<Readiness>,
    stop: watch::Sender<bool>,
    stop_probes: watch::Sender<bool>,
    messages: MessageService,
    calls: AbortOnDrop,
    probes: AbortOnDrop,
    _background: [AbortOnDrop; 7],
}

/// A task that is aborted when dropped.
#[derive(Debug)]
struct AbortOnDrop(JoinHandle<()>);

impl AbortOnDrop {
    fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(task))
    }

    async fn join(&mut self) {
        // A task that panicked has also ended.
        let _ = (&mut self.0).await;
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The files that the settings name. Startup and `--check` share this step.
struct Loaded {
    certificate: Option<Tls>,
    metrics: Arc<Metrics>,
    entra: Option<TokenValidator>,
    policies: Authorizer,
    hubs: HubClients,
    client: Client,
    options: ResolverOptions,
}

impl Loaded {
    /// Writes nothing, binds no port and sends no request.
    async fn new(config: &Config) -> Result<Self, StartError> {
        let certificate =
            config.tls.as_ref().map(|tls| Tls::server(&tls.certificate_file, &tls.key_file)).transpose()?;
        let metrics = Metrics::new();
        let entra = config
            .entra
            .as_ref()
            .map(|entra| TokenValidator::new(entra, Arc::clone(&metrics), &config.azure));
        let entra = entra.transpose()?;
        let policies = Authorizer::new(config.hosts.clone(), &config.policies, entra.clone())?;
        let hubs = HubClients::new(&config.azure, &config.limits).await?;
        let client =
            Client::connect_with(&config.endpoints, Options::default(), config.directory.load_credentials()?)
                .map_err(Box::new)?;
        if config.prefer_endpoints {
            client.prefer_endpoints();
        }
        let azure = &config.azure;
        let (authority, all_at) = (azure.authority_file.as_deref(), azure.all_at.as_ref());
        let endpoints =
            berth_azure::Endpoints::configured(authority, all_at, &azure.addresses, azure.plain_http)?;
        let options = config.fallback.resolver_options(azure.cloud, endpoints).await?;
        Ok(Self { certificate, metrics, entra, policies, hubs, client, options })
    }
}

impl Gateway {
    /// Validates the files that `config` names, with blocking calls. Binds no port and uses no network.
    pub fn check(config: Config) -> BoxFuture<'static, Result<(), StartError>> {
        Box::pin(async move {
            Loaded::new(&config).await?;
            let mut addresses = vec![config.listen, config.http_listen];
            addresses.extend(config.amqp_listen.filter(|amqp| !amqp.is_default).map(|amqp| amqp.address));
            let Some(address) = berth_edge::listener::find_overlap(&addresses) else { return Ok(()) };
            Err(StartError::Listen { address, source: std::io::Error::other("two listeners have this port") })
        })
    }

    /// Loads the keys and certificate, and starts serving. Use [`Gateway::ready`] to wait for the directory.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, StartError>> {
        // Each crate that awaits an `async fn` compiles it again. A boxed future is compiled only here.
        Box::pin(Self::bind_and_spawn(config))
    }

    async fn bind_and_spawn(config: Config) -> Result<Self, StartError> {
        berth_edge::open_files::raise_limit();
        let Loaded { certificate, metrics, entra, policies, hubs, client, options } =
            Loaded::new(&config).await?;
        let (gateway, own) = (certificate.clone(), client.tls().cloned());
        metrics.register_certificates(CertificateCollector { gateway, client: own, is_example: false });
        let resolver = Resolver::new(client, options)?.with_stored_statuses(READ_THROUGH_WAIT_MAX);
        let linearizable = resolver.with_last_resort(Source::Linearizable);
        let strict_resolver = linearizable.with_stored_statuses(CREATE_READ_THROUGH_WAIT_MAX);
        metrics.register_resolver(resolver.clone());
        let (calls, http) = (bind(config.listen)?, bind(config.http_listen)?);
        let amqp = bind_amqp(config.amqp_listen)?.unzip();
        let addresses = GatewayAddresses { calls: calls.1, amqp: amqp.1, http: http.1 };

        let (readiness, readiness_receiver) = watch::channel(Readiness::Starting);
        let (stop, stopped) = watch::channel(false);
        let (stop_probes, probes_stopped) = watch::channel(false);
        let limiter = CallLimiter::new(&config.limits);
        let (rechecks, recheck_task) = Rechecks::new(resolver.client().clone());
        let proxy = Proxy {
            resolver: resolver.with_first_step(config.first_step.clone()),
            write_resolver: linearizable.with_first_step(config.first_step),
            strict_resolver,
            accept_loss: config.accept_loss,
            hubs,
            placement: config.placement,
            creations: Creations::default(),
            write_order: WriteOrder::default(),
            missed_ids: Default::default(),
            rechecks,
            metrics: Arc::clone(&metrics),
            failures: Default::default(),
        };
        let handler = Arc::new(RequestHandler { policies, limiter, proxy, timeout: config.timeout });
        let credentials = AbortOnDrop::spawn(check_credentials(Arc::clone(&handler), readiness.subscribe()));
        let reloading = Arc::clone(&handler);
        let file = config.file;
        let reloads = AbortOnDrop::spawn(async move {
            let hubs = OptionFuture::from(file.as_deref().map(|file| reloading.proxy.hubs.follow(file)));
            tokio::join!(reloading.policies.reload_loop(), hubs);
        });
        let messages = MessageService::new(Arc::clone(&handler), &config.limits);
        let slots = Connections::new(config.limits.connections);
        let listener = |socket| Listener {
            socket,
            certificate: certificate.clone(),
            slots: Arc::clone(&slots),
            connections: metrics.calls.connections.clone(),
        };
        let calls = serve_apps(listener(calls.0), amqp.0.map(listener), handler, messages.clone(), stopped);
        let calls = AbortOnDrop::spawn(calls);
        let probe_listener = Listener {
            socket: http.0,
            certificate: None,
            slots: Connections::new(PROBE_CONNECTIONS_MAX),
            connections: Gauge::default(),
        };
        let probes = ProbeHandler { metrics: Arc::clone(&metrics), readiness: readiness_receiver };
        let probes = AbortOnDrop::spawn(
            probe_listener.serve(probes_stopped, move |request| probes.clone().handle(request)),
        );
        let renewal = AbortOnDrop::spawn(async move {
            if let Some(certificate) = certificate {
                certificate.reload_loop().await;
            }
        });
        let keys = AbortOnDrop::spawn(async move {
            if let Some(entra) = entra {
                entra.refresh_loop().await;
            }
        });
        let _background = [
            AbortOnDrop::spawn(become_ready(resolver.clone(), readiness.clone())),
            AbortOnDrop::spawn(certificates::watch_client(resolver.client()).map(drop)),
            AbortOnDrop::spawn(recheck_task),
            renewal,
            keys,
            reloads,
            credentials,
        ];
        Ok(Self {
            addresses,
            resolver,
            metrics,
            readiness,
            stop,
            stop_probes,
            messages,
            calls,
            probes,
            _background,
        })
    }

    pub fn addresses(&self) -> GatewayAddresses {
        self.addresses
    }

    /// Returns the OpenMetrics text that `/metrics` serves.
    pub fn metrics(&self) -> Result<String, std::fmt::Error> {
        self.metrics.text()
    }

    /// Waits until the gateway can resolve devices.
    pub async fn ready(&self) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.readiness.subscribe().wait_for(|readiness| *readiness == Readiness::Ready).await;
    }

    /// Shuts down gracefully. Reports "not ready", stops accepting connections and drains calls and messages
    /// for up to 34 seconds. The probe listener stops last.
    pub fn shutdown(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.readiness.send_replace(Readiness::Stopping);
            self.stop.send_replace(true);
            self.messages.stop();
            self.calls.join().await;
            resolution::save_cache(&self.resolver).await;
            self.stop_probes.send_replace(true);
            self.probes.join().await;
            // The other tasks run until here.
            drop(self);
        })
    }
}

/// Serves the service API and AMQP until both listeners have drained.
async fn serve_apps(
    https: Listener,
    amqp: Option<Listener>,
    handler: Arc<RequestHandler>,
    messages: MessageService,
    stop: watch::Receiver<bool>,
) {
    let service = messages.clone();
    let serve = move |stream, usage: Usage| {
        usage.pin();
        service.serve(stream)
    };
    let amqp = amqp.map(|amqp| amqp.serve_streams(stop.clone(), serve));
    let https = https.serve(stop, move |request| {
        let websocket = berth_amqp::websocket::is_upgrade(&request).then(|| messages.clone());
        let handler = Arc::clone(&handler);
        async move {
            match websocket {
                Some(messages) => messages.upgrade(request).map(|body| Either::Left(Full::new(body))),
                None => handler.handle(request).await.map(Either::Right),
            }
        }
    });
    tokio::join!(https, OptionFuture::from(amqp));
}

fn bind_amqp(listen: Option<AmqpListen>) -> Result<Option<(TcpListener, SocketAddr)>, StartError> {
    let Some(listen) = listen else { return Ok(None) };
    match bind(listen.address) {
        Err(StartError::Listen { address, source }) if listen.is_default => {
            tracing::warn!(%address, error = %source, "cannot listen for AMQP, so messages need WebSockets; set --amqp-listen to another address or `off`");
            Ok(None)
        }
        result => result.map(Some),
    }
}

fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let listen_error = |source| StartError::Listen { address, source };
    let listener = TcpListener::bind(address).map_err(listen_error)?;
    let bound = listener.local_addr().map_err(listen_error)?;
    Ok((listener, bound))
}

async fn become_ready(resolver: Resolver, readiness: watch::Sender<Readiness>) {
    resolution::wait_until_ready(&resolver).await;
    readiness.send_if_modified(|readiness| {
        let is_first = *readiness == Readiness::Starting;
        if is_first {
            *readiness = Readiness::Ready;
        }
        is_first
    });
}

/// Logs one warning for each hub that has no credential, including hubs that are added later.
async fn check_credentials(handler: Arc<RequestHandler>, mut readiness: watch::Receiver<Readiness>) {
    // The sender outlives this task.
    let _ = readiness.wait_for(|readiness| *readiness == Readiness::Ready).await;
    let mut reported = Vec::new();
    loop {
        if let Ok(mut hubs) = handler.proxy.online_hubs(Instant::now() + handler.timeout).await {
            hubs.retain(|hub| !handler.proxy.hubs.has_credential(hub));
            for hub in hubs.iter().filter(|hub| !reported.contains(*hub)) {
                tracing::warn!(%hub, "the hub has no credential, so calls to it will fail; add it to azure.hub_credentials");
            }
            reported = hubs;
        }
        tokio::time::sleep(CREDENTIAL_CHECK_INTERVAL).await;
    }
}
