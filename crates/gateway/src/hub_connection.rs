//! The AMQP connection to one hub. It opens on first use, and again on the first use after a failure.

use std::sync::Arc;
use std::time::Duration;

use berth_amqp::{Client, ClientError, Condition, FeedbackReceiver, Message, SendError};
use berth_azure::{Secret, hub};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::diagnosis::{Diagnosis, FailureKind};
use crate::fault::{Fault, TIMEOUT_MIN, WarningLimit};
use crate::metrics::Metrics;

/// Callers share a failed attempt for this long. It is also the minimum time between token renewals.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval for sending the current token. This also keeps the connection alive and detects a dead one.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum time between warnings about one hub.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// After a failover, the old server keeps its connections. Only a new connection finds the hub.
const HUB_AWAY: [&str; 2] = ["com.microsoft:iot-hub-not-found-error", "com.microsoft:iot-hub-suspended"];

/// `None` while the attempt is in progress.
type ConnectResult = Option<Result<Client, ClientError>>;

#[derive(Debug)]
pub(crate) struct HubConnection {
    connector: Arc<HubConnector>,
    attempt: Mutex<Option<ConnectAttempt>>,
}

#[derive(Debug)]
struct HubConnector {
    service: hub::Service,
    token_refused: Notify,
    warnings: WarningLimit,
}

#[derive(Debug)]
struct ConnectAttempt {
    /// The channel closes when the result is no longer usable.
    result: watch::Receiver<ConnectResult>,
    _task: JoinSet<()>,
}

impl HubConnection {
    pub(crate) fn new(service: hub::Service) -> Arc<Self> {
        let connector = HubConnector {
            service,
            token_refused: Notify::new(),
            warnings: WarningLimit::new(WARNING_INTERVAL),
        };
        Arc::new(Self { connector: Arc::new(connector), attempt: Mutex::default() })
    }

    /// Sends a message once. The timeout includes the time to connect.
    pub(crate) async fn send(
        &self,
        message: Message,
        timeout: Duration,
        metrics: &Metrics,
    ) -> Result<(), (SendError, Box<Diagnosis>)> {
        let (started, hub) = (Instant::now(), self.connector.service.host());
        let failed = |error, fault, cause| {
            if fault == Fault::HubCredential || timeout >= TIMEOUT_MIN {
                metrics.record_fault(fault);
            }
            Err((error, Box::new(Diagnosis { kind: FailureKind::Fault(fault), hub: None, cause })))
        };
        // Passing on the hub's refusal would make the caller suspect its own credential.
        let refused = |cause| {
            let problem = format!("the gateway's credential does not work at {hub}; see the gateway's log");
            failed(SendError::NotSent(problem), Fault::HubCredential, Some(cause))
        };
        let connected = tokio::time::timeout(timeout, self.client()).await;
        let client = match connected
            .unwrap_or_else(|_| Err(ClientError::Failed("no connection opened in time".to_owned())))
        {
            Ok(client) => client,
            Err(ClientError::Unauthorized(cause)) => return refused(cause),
            Err(ClientError::Failed(cause)) => {
                let problem = format!("cannot connect to {hub}; see the gateway's log");
                return failed(SendError::NotSent(problem), Fault::HubUnreachable, Some(cause));
            }
        };
        match client.send(message, timeout.saturating_sub(started.elapsed())).await {
            Err(SendError::Rejected(refusal)) if refusal.condition == Condition::Unauthorized => {
                self.report(&ClientError::Unauthorized(refusal.description.clone()));
                refused(refusal.description)
            }
            Err(SendError::Rejected(refusal)) if HUB_AWAY.contains(&refusal.condition.as_str()) => {
                client.close();
                let problem = format!("{hub} is failing over, is suspended or was deleted");
                failed(SendError::NotSent(problem), Fault::HubUnreachable, None)
            }
            Err(error @ (SendError::NotSent(_) | SendError::Unknown(_))) => {
                failed(error, Fault::HubUnreachable, None)
            }
            result => result.map_err(|error| (error, Box::default())),
        }
    }

    pub(crate) async fn feedback(&self) -> Result<FeedbackReceiver, ClientError> {
        self.client().await?.feedback().await
    }

    /// Logs a link's failure, and renews the token if the hub refused it.
    pub(crate) fn report(&self, error: &ClientError) {
        self.connector.warn(error);
        if matches!(error, ClientError::Unauthorized(_)) {
            self.connector.token_refused.notify_one();
        }
    }

    async fn client(&self) -> Result<Client, ClientError> {
        let mut result = {
            let mut attempt = self.attempt.lock();
            attempt.take_if(|attempt| attempt.is_stale());
            attempt.get_or_insert_with(|| ConnectAttempt::spawn(Arc::clone(&self.connector))).result.clone()
        };
        let result = result.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.unwrap_or_else(|| Err(ClientError::Failed("the connection task stopped".to_owned())))
    }
}

impl ConnectAttempt {
    /// Connects in a task, so that one caller's timeout does not cancel the attempt for the others.
    fn spawn(connector: Arc<HubConnector>) -> Self {
        let ((sender, result), mut task) = (watch::channel(None), JoinSet::new());
        task.spawn(async move {
            if let Err(error) = connector.run(&sender).await {
                connector.warn(&error);
                sender.send_replace(Some(Err(error)));
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        Self { result, _task: task }
    }

    fn is_stale(&self) -> bool {
        self.result.has_changed().is_err()
            || matches!(&*self.result.borrow(), Some(Ok(client)) if client.is_closed())
    }
}

impl HubConnector {
    /// Connects, publishes the client, and renews its token until the connection ends.
    async fn run(&self, result: &watch::Sender<ConnectResult>) -> Result<(), ClientError> {
        let mut token = self.token().await?;
        let stream =
            self.service.amqp_stream().await.map_err(|error| ClientError::Failed(error.to_string()))?;
        let client = Client::connect(stream, self.service.host().name(), token.expose()).await;
        let client = client.inspect_err(|error| self.invalidate_if_refused(&token, error))?;
        result.send_replace(Some(Ok(client.clone())));
        loop {
            tokio::select! {
                () = client.closed() => return Ok(()),
                () = self.token_refused.notified() => self.service.invalidate_token(&token),
                () = tokio::time::sleep(RENEWAL_INTERVAL) => {}
            }
            match self.token().await {
                Ok(current) => token = current,
                // The previous token may be valid for several more minutes.
                Err(error) => self.warn(&error),
            }
            if let Err(error) = client.put_token(token.expose()).await {
                self.invalidate_if_refused(&token, &error);
                // A feedback link would otherwise keep this connection open without renewals.
                client.close();
                return Err(error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn token(&self) -> Result<Secret, ClientError> {
        self.service.amqp_token().await.map_err(|error| ClientError::Unauthorized(error.to_string()))
    }

    fn invalidate_if_refused(&self, token: &Secret, error: &ClientError) {
        if matches!(error, ClientError::Unauthorized(_)) {
            self.service.invalidate_token(token);
        }
    }

    fn warn(&self, error: &ClientError) {
        if self.warnings.admit() {
            tracing::warn!(
                hub = %self.service.host(),
                %error,
                "AMQP connection to the hub failed; it needs port 5671 and a credential with ServiceConnect"
            );
        }
    }
}
