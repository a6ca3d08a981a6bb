//! Offers a gateway four times its capacity, then stops.
//!
//! Accepted calls should keep their normal latency. The gateway should shed the rest with `Retry-After`, and
//! recover as soon as the load ends. The hub is slowed down so that the gateway's concurrency limit is the
//! bottleneck, not the CPU.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_azure::id::DeviceId;
use berth_azure::{AzureError, hub};
use berth_commands::failure::Failure;
use berth_commands::progress::{rate, round_rate};
use berth_emulator::Command as EmulatorCommand;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{DEVICES, device, twin_round};
use crate::bench::progress::PhaseProgress;
use crate::bench::round::Round;
use crate::bench::{ROUND_DURATION, round_to_thousandths};
use crate::testbed::{EmulatedAzure, TIMEOUT};

/// The gateway's `limits.calls` setting.
pub(super) const CONCURRENCY_LIMIT: usize = 16;
const HUB_LATENCY_MS: u64 = 100;
/// Offered load as a multiple of capacity.
const LOAD_FACTOR: f64 = 4.0;
const LOAD_DURATION: Duration = Duration::from_secs(10);
/// Enough callers to fill the gateway and keep offering calls that it sheds.
pub(super) const CALLERS: usize = 8 * CONCURRENCY_LIMIT;
/// Target for throughput under overload, as a share of capacity.
const GOODPUT_MIN: f64 = 0.8;
/// Target for the time from the end of the load to the next successful call.
const RECOVERY_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct OverloadStats {
    /// Successful calls, and failures other than shedding.
    accepted: Round,
    shed: u64,
    /// Scheduled end of the load.
    end: Instant,
}

pub(super) struct OverloadReport {
    pub(super) results: Value,
    /// One message per missed target.
    pub(super) missed: Vec<String>,
    /// The baseline and overload rounds. The caller checks them for errors.
    pub(super) rounds: [Round; 2],
}

/// Measures a gateway that is configured with [`CONCURRENCY_LIMIT`].
pub(super) async fn measure(azure: &EmulatedAzure, app: &hub::Service) -> Result<OverloadReport, Failure> {
    let set_hub_latency =
        |ms| azure.command(EmulatorCommand::Latency { operation: "hub.twin.get".to_owned(), ms });
    set_hub_latency(HUB_LATENCY_MS).await?;
    // Estimate capacity at half the limit, because a permit is released slightly after its response arrives.
    let baseline = twin_round(app, CONCURRENCY_LIMIT / 2, ROUND_DURATION).await?;
    let limit = 2.0 * baseline.rate();
    let stats = offer_load(app, LOAD_FACTOR * limit).await?;
    let recovered = measure_recovery(app, stats.end).await?;
    set_hub_latency(0).await?;

    let OverloadStats { accepted, shed, .. } = stats;
    let offered = accepted.calls + accepted.errors + shed;
    let share = |count: u64| round_to_thousandths(rate(count, 1.0) / rate(offered.max(1), 1.0));
    let per_second = accepted.rate();
    let capacity_share = per_second / limit.max(1.0);
    let mut missed = Vec::new();
    if capacity_share < GOODPUT_MIN {
        missed.push(format!(
            "throughput under {LOAD_FACTOR}x load was {capacity_share:.2} of capacity; the target is at \
             least {GOODPUT_MIN}"
        ));
    }
    if shed == 0 {
        missed.push(format!("the gateway shed no calls under {LOAD_FACTOR}x load"));
    }
    if recovered > RECOVERY_MAX {
        missed.push(format!(
            "the gateway took {} ms to recover; the target is at most {RECOVERY_MAX:?}",
            recovered.as_millis()
        ));
    }
    let results = json!({
        "places": CONCURRENCY_LIMIT,
        "limit_per_second": round_rate(limit),
        "offered_per_second": round_rate(rate(offered, accepted.seconds)),
        "seconds": LOAD_DURATION.as_secs(),
        "answered_per_second": round_rate(per_second),
        "answered_share": share(accepted.calls),
        "shed_share": share(shed),
        "other": accepted.errors,
        "answered_p50_us": accepted.latency_us(0.5),
        "answered_p99_us": accepted.latency_us(0.99),
        "quiet_p50_us": baseline.latency_us(0.5),
        "quiet_p99_us": baseline.latency_us(0.99),
        "recovered_ms": round_rate(recovered.as_secs_f64() * 1e3),
    });
    Ok(OverloadReport { results, missed, rounds: [baseline, accepted] })
}

/// Sends calls at a fixed rate, regardless of how earlier calls end.
async fn offer_load(app: &hub::Service, per_second: f64) -> Result<OverloadStats, Failure> {
    let devices = (0..DEVICES).map(device).collect::<Result<Arc<[DeviceId]>, Failure>>()?;
    let (started, next, mut tasks) = (Instant::now(), Arc::new(AtomicU64::new(0)), JoinSet::new());
    let progress =
        Arc::new(PhaseProgress::new("overload calls", round_rate(per_second * LOAD_DURATION.as_secs_f64())));
    for _ in 0..CALLERS {
        let progress = Arc::clone(&progress);
        let (app, devices, next) = (app.attempts(1), Arc::clone(&devices), Arc::clone(&next));
        let mut stats = OverloadStats { accepted: Round::default(), shed: 0, end: started + LOAD_DURATION };
        tasks.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let offset = Duration::from_secs_f64(rate(number, per_second));
                let index = usize::try_from(number).unwrap_or(0) % devices.len();
                let Some(device) = devices.get(index).filter(|_| offset < LOAD_DURATION) else {
                    return stats;
                };
                let due = started + offset;
                tokio::time::sleep_until(due.into()).await;
                progress.set(number);
                match app.twin(device).await {
                    Ok(_) => stats.accepted.record_success(due.elapsed()),
                    Err(error) if is_shed(&error) => stats.shed += 1,
                    Err(error) => stats.accepted.record_error(error.to_string()),
                }
            }
        });
    }
    let mut total = OverloadStats { accepted: Round::default(), shed: 0, end: started + LOAD_DURATION };
    while let Some(stats) = tasks.join_next().await {
        let stats = stats.map_err(|e| Failure::refused(format!("a caller task failed: {e}")))?;
        total.accepted.add(&stats.accepted);
        total.shed += stats.shed;
    }
    total.accepted.seconds = LOAD_DURATION.as_secs_f64();
    Ok(total)
}

/// Returns true for status 429 or 503 with `Retry-After`.
fn is_shed(error: &AzureError) -> bool {
    matches!(error, AzureError::Throttled { .. } | AzureError::Unavailable { .. })
        && error.retry_after().is_some()
}

/// Retries until a call succeeds. Returns the time since `end`.
async fn measure_recovery(app: &hub::Service, end: Instant) -> Result<Duration, Failure> {
    while let Err(error) = app.attempts(1).twin(&device(0)?).await {
        if end.elapsed() > TIMEOUT {
            return Err(Failure::refused(format!("the gateway did not recover: {error}")));
        }
        // Pause, so that the retries do not overload the gateway.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(end.elapsed())
}
