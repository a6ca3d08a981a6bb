//! Reports a node that waits to form or join its cluster. Raft and the gRPC services do not exist yet.

use std::pin::pin;
use std::time::Duration;

use berth_edge::listener::{self, BoundPort, ListenError, Listener, ListenerSecurity};
use berth_edge::tasks::{Task, Tasks};
use berth_host::net::TcpListener;
use berth_proto::error::ApiError;
use berth_proto::kinds::ConditionKind;
use futures_util::FutureExt;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::health::{Health, Readiness};
use crate::metrics::{MonitorMetrics, Observation};
use crate::monitor::conditions::warning;

/// Shorter waits are part of a normal start and are not reported.
const INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct StartupReporter<'a> {
    /// The current reason for waiting, if any.
    pub(crate) reason: watch::Receiver<Option<String>>,
    pub(crate) health: &'a Health,
    pub(crate) metrics: &'a MonitorMetrics,
    pub(crate) listeners: &'a mut Tasks,
    pub(crate) security: &'a ListenerSecurity,
}

impl StartupReporter<'_> {
    /// Runs `start`, and returns its result and the client listener.
    ///
    /// While the node waits, the probes, the metrics and every client call report the reason.
    pub(crate) async fn run<T>(
        self,
        port: BoundPort,
        start: impl Future<Output = T>,
    ) -> Result<(T, TcpListener), ListenError> {
        let (mut start, addr) = (pin!(start), port.addr());
        while self.reason.borrow().is_none() {
            if let Ok(started) = timeout(INTERVAL, &mut start).await {
                return Ok((started, port.listen()?));
            }
        }
        let listener = port.listen()?;
        let temporary = listener.try_clone().map_err(|source| ListenError::Io { addr, source })?;
        let (_stop_on_return, stop) = oneshot::channel::<()>();
        let reason = self.reason.clone();
        let refusal = move || ApiError::NotServing { state: describe(&reason) }.into();
        let temporary = Listener::new(temporary, self.security.clone());
        let refusing = listener::refuse_clients(temporary, refusal, stop.map(drop).boxed());
        self.listeners.spawn("startup-listener", Task::essential(refusing));
        loop {
            self.report();
            if let Ok(started) = timeout(INTERVAL, &mut start).await {
                self.report();
                return Ok((started, listener));
            }
        }
    }

    fn report(&self) {
        self.health.set_read(Readiness::NotReady(describe(&self.reason)));
        let waiting = |problem| warning(ConditionKind::BootstrapWaiting, "", problem, "");
        let conditions = Vec::from_iter(self.reason.borrow().clone().map(waiting));
        self.metrics.publish(Observation { conditions, ..Observation::default() });
    }
}

fn describe(reason: &watch::Receiver<Option<String>>) -> String {
    reason.borrow().clone().unwrap_or_else(|| "the node is starting".to_owned())
}
