//! Front-ends that know one address each, a gateway's, and call devices through it while these move: direct methods and twins
//! in turns, one call after the other. What a hub refuses because the device is not there did not run, so that none of it may
//! come back to them; and as no hub fails meanwhile, no method may end with nobody knowing whether it ran.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use berth_azure::hub::{self, MethodCall};
use berth_azure::id::DeviceId;
use berth_commands::failure::Failure;
use berth_commands::screen::Screen;
use berth_gateway::Gateway;
use rand::seq::IndexedRandom as _;
use tokio::sync::RwLock;
use tokio::task::JoinSet;

use super::{check, say};
use crate::testbed::{EmulatedAzure, LocalCluster, gateway};

const GATEWAYS: usize = 2;
/// Front-ends of each gateway.
const FRONT_ENDS_EACH: usize = 2;
/// Between two calls of a front-end: enough calls to meet every move, few enough that they do not slow down what they look at.
const PAUSE: Duration = Duration::from_millis(100);

/// Front-ends at work, and their gateways.
pub(super) struct FrontEnds {
    gateways: Vec<Gateway>,
    shared: Arc<Shared>,
    callers: JoinSet<Seen>,
}

#[derive(Default)]
struct Shared {
    /// Each call holds it, so that nobody calls a device any more that is not there.
    devices: RwLock<Vec<DeviceId>>,
    stop: AtomicBool,
}

/// What front-ends saw.
#[derive(Debug, Default)]
struct Seen {
    calls: u64,
    /// Methods that devices answered.
    methods: u64,
    failed: u64,
    first_failure: Option<String>,
    longest: Duration,
}

impl FrontEnds {
    /// Starts them; they wait for devices to call.
    pub(super) async fn start(
        dir: &Path,
        azure: &EmulatedAzure,
        nodes: &LocalCluster,
    ) -> Result<Self, Failure> {
        let (mut gateways, shared, mut callers) = (Vec::new(), Arc::new(Shared::default()), JoinSet::new());
        for _ in 0..GATEWAYS {
            let (gateway, app) = gateway::start(dir, azure, nodes).await?;
            gateways.push(gateway);
            for _ in 0..FRONT_ENDS_EACH {
                // The gateway repeats what may be repeated.
                callers.spawn(call(app.attempts(1), Arc::clone(&shared)));
            }
        }
        Ok(Self { gateways, shared, callers })
    }

    /// Has them call these devices, and no others once this returns.
    pub(super) async fn call(&self, ids: impl IntoIterator<Item = &String>) -> Result<(), Failure> {
        let ids = ids.into_iter().map(|id| DeviceId::new(id)).collect::<Result<Vec<_>, _>>();
        *self.shared.devices.write().await = ids.map_err(|e| Failure::refused(e.to_string()))?;
        Ok(())
    }

    /// Ends it once each has its last answer, and judges what they saw.
    pub(super) async fn stop(mut self, screen: &mut Screen) -> Result<(), Failure> {
        self.shared.stop.store(true, Ordering::SeqCst);
        let mut all = Seen::default();
        while let Some(seen) = self.callers.join_next().await {
            all.add(seen.map_err(|e| Failure::refused(format!("a front-end broke off: {e}")))?);
        }
        let (mut followed, mut ran) = (0, 0);
        for gateway in self.gateways {
            let metrics = gateway.metrics().map_err(|e| Failure::refused(e.to_string()))?;
            followed += sum(&metrics, "berth_gateway_followed_total{");
            ran +=
                sum(&metrics, r#"berth_gateway_hub_requests_total{operation="invoke method",outcome="ok"}"#);
            gateway.shutdown().await;
        }
        let Seen { calls, methods, failed, first_failure, longest } = all;
        check(failed == 0, || {
            let first = first_failure.unwrap_or_default();
            format!("{failed} of {calls} calls through the gateways failed, the first with: {first}")
        })?;
        check(methods == ran, || {
            format!("{methods} methods were answered through the gateways, and {ran} ran")
        })?;
        check(followed > 0, || {
            format!("none of {calls} calls through the gateways met a device that moves")
        })?;
        say(
            screen,
            &format!(
                "All the while {} front-ends called the simulated devices through {GATEWAYS} gateways, whose addresses are all they know: of {calls} direct methods and twin reads none failed; {followed} found their device between two hubs and were answered once it was there, {:.1} s after they were made at most, and each method ran once.",
                GATEWAYS * FRONT_ENDS_EACH,
                longest.as_secs_f64()
            ),
        )
    }
}

impl Seen {
    fn add(&mut self, other: Self) {
        self.calls += other.calls;
        self.methods += other.methods;
        self.failed += other.failed;
        self.first_failure = self.first_failure.take().or(other.first_failure);
        self.longest = self.longest.max(other.longest);
    }
}

/// One front-end.
async fn call(app: hub::Service, shared: Arc<Shared>) -> Seen {
    let mut seen = Seen::default();
    while !shared.stop.load(Ordering::SeqCst) {
        tokio::time::sleep(PAUSE).await;
        let devices = shared.devices.read().await;
        let Some(device) = devices.choose(&mut rand::rng()) else { continue };
        let is_method = seen.calls % 2 == 0;
        let started = Instant::now();
        let answered = match is_method {
            true => app.invoke(device, &MethodCall::new("ping")).await.map(drop),
            false => app.twin(device).await.map(drop),
        };
        seen.calls += 1;
        seen.longest = seen.longest.max(started.elapsed());
        match answered {
            Ok(()) => seen.methods += u64::from(is_method),
            Err(error) => {
                seen.failed += 1;
                let what = if is_method { "a method" } else { "the twin" };
                let after = started.elapsed().as_millis();
                seen.first_failure
                    .get_or_insert_with(|| format!("{what} of {device}, after {after} ms: {error}"));
            }
        }
    }
    seen
}

/// The sum of all figures whose name and labels begin so.
fn sum(metrics: &str, name: &str) -> u64 {
    let lines = metrics.lines().filter(|line| line.starts_with(name));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}
