//! Calls devices through gateways while they migrate.
//!
//! Each caller knows only one gateway's address, and alternates between direct methods and twin reads. No
//! call may fail: a gateway can safely retry when a hub does not have the device, and the callers are idle
//! during an outage. Each method must run exactly once.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_azure::hub::{self, MethodCall};
use berth_azure::id::DeviceId;
use berth_commands::failure::Failure;
use berth_gateway::Gateway;
use rand::seq::IndexedRandom as _;
use tokio::sync::RwLock;
use tokio::task::JoinSet;

use super::steps::{Steps, check};
use crate::testbed::{EmulatedAzure, LocalCluster, gateway};

const GATEWAYS: usize = 2;
const CALLERS_PER_GATEWAY: usize = 2;
/// Pause between calls: short enough to overlap every move, long enough not to slow it down.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct GatewayLoad {
    gateways: Vec<Gateway>,
    /// A client of each gateway.
    apps: Vec<hub::Service>,
    state: Arc<CallerState>,
    callers: JoinSet<GatewayCallStats>,
    /// Successful calls of [`Self::call_each`].
    direct_calls: u64,
}

#[derive(Default)]
struct CallerState {
    /// Each call holds the read lock, so replacing the list waits for calls in flight.
    devices: RwLock<Vec<DeviceId>>,
    stop: AtomicBool,
}

#[derive(Debug, Default)]
struct GatewayCallStats {
    calls: u64,
    /// Successful direct method calls.
    methods: u64,
    failed: u64,
    first_failure: Option<String>,
}

impl GatewayLoad {
    /// Starts the gateways and callers. The callers are idle until [`Self::set_devices`].
    pub(super) async fn start(
        dir: &Path,
        azure: &EmulatedAzure,
        nodes: &LocalCluster,
    ) -> Result<Self, Failure> {
        let (mut gateways, state, mut callers) =
            (Vec::new(), Arc::new(CallerState::default()), JoinSet::new());
        let mut apps = Vec::new();
        for _ in 0..GATEWAYS {
            let (gateway, app) = gateway::start(dir, azure, nodes).await?;
            gateways.push(gateway);
            for _ in 0..CALLERS_PER_GATEWAY {
                // Only the gateway may retry.
                callers.spawn(run_caller(app.attempts(1), Arc::clone(&state)));
            }
            apps.push(app);
        }
        Ok(Self { gateways, apps, state, callers, direct_calls: 0 })
    }

    /// Replaces the devices to call. No other device is called after this returns.
    pub(super) async fn set_devices(&self, ids: impl IntoIterator<Item = &String>) -> Result<(), Failure> {
        let ids = ids.into_iter().map(|id| DeviceId::new(id)).collect::<Result<Vec<_>, _>>();
        *self.state.devices.write().await = ids.map_err(|e| Failure::refused(e.to_string()))?;
        Ok(())
    }

    /// Calls a direct method of each device once. The gateways take turns.
    pub(super) async fn call_each(&mut self, ids: &[String]) -> Result<(), Failure> {
        for (id, app) in ids.iter().zip(self.apps.iter().cycle()) {
            let failed = |e: &dyn std::fmt::Display| {
                Failure::refused(format!("cannot call {id} through a gateway: {e}"))
            };
            let device = DeviceId::new(id).map_err(|e| failed(&e))?;
            app.attempts(1).invoke(&device, &MethodCall::new("ping")).await.map_err(|e| failed(&e))?;
            self.direct_calls += 1;
        }
        Ok(())
    }

    /// Stops the callers and checks their results against the gateways' metrics.
    pub(super) async fn stop(mut self, steps: &mut Steps<'_>) -> Result<(), Failure> {
        steps.begin("Check that no gateway call failed during the migrations");
        self.state.stop.store(true, Ordering::SeqCst);
        let mut total =
            GatewayCallStats { calls: self.direct_calls, methods: self.direct_calls, ..Default::default() };
        while let Some(stats) = self.callers.join_next().await {
            total.add(stats.map_err(|e| Failure::refused(format!("a caller task failed: {e}")))?);
        }
        let (mut followed, mut executed) = (0, 0);
        for gateway in self.gateways {
            let metrics = gateway.metrics().map_err(|e| Failure::refused(e.to_string()))?;
            followed += sum_metric(&metrics, "berth_gateway_followed_total{");
            executed += sum_metric(
                &metrics,
                r#"berth_gateway_hub_requests_total{operation="invoke method",outcome="ok"}"#,
            );
            gateway.shutdown().await;
        }
        let GatewayCallStats { calls, methods, failed, first_failure } = total;
        check(failed == 0, || {
            let first = first_failure.unwrap_or_default();
            format!("{failed} of {calls} gateway calls failed; first error: {first}")
        })?;
        check(methods == executed, || {
            format!("callers saw {methods} successful methods, but the hubs ran {executed}")
        })?;
        check(followed > 0, || format!("none of {calls} gateway calls overlapped a device's move"))?;
        steps.pass(calls, "calls")
    }
}

impl GatewayCallStats {
    fn add(&mut self, other: Self) {
        self.calls += other.calls;
        self.methods += other.methods;
        self.failed += other.failed;
        self.first_failure = self.first_failure.take().or(other.first_failure);
    }
}

async fn run_caller(app: hub::Service, state: Arc<CallerState>) -> GatewayCallStats {
    let mut stats = GatewayCallStats::default();
    while !state.stop.load(Ordering::SeqCst) {
        tokio::time::sleep(PAUSE).await;
        let devices = state.devices.read().await;
        let Some(device) = devices.choose(&mut rand::rng()) else { continue };
        let is_method = stats.calls % 2 == 0;
        let started = Instant::now();
        let result = match is_method {
            true => app.invoke(device, &MethodCall::new("ping")).await.map(drop),
            false => app.twin(device).await.map(drop),
        };
        stats.calls += 1;
        match result {
            Ok(()) => stats.methods += u64::from(is_method),
            Err(error) => {
                stats.failed += 1;
                let operation = if is_method { "method call" } else { "twin read" };
                let elapsed_ms = started.elapsed().as_millis();
                stats.first_failure.get_or_insert_with(|| {
                    format!("{operation} for {device} after {elapsed_ms} ms: {error}")
                });
            }
        }
    }
    stats
}

/// Sums the samples whose name and labels start with `prefix`.
fn sum_metric(metrics: &str, prefix: &str) -> u64 {
    let lines = metrics.lines().filter(|line| line.starts_with(prefix));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}
