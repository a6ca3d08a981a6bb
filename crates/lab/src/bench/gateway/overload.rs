//! Four times as many calls as a gateway takes, for a while, and then none: who is answered waits no longer than before, all others
//! are told at once when to come again, and what comes after that is answered as ever.
//!
//! The hub takes its time for each answer, so that the gateway's places run out, and not this machine's processors.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_azure::id::DeviceId;
use berth_azure::{AzureError, hub};
use berth_commands::failure::Failure;
use berth_commands::progress::{rate, whole};
use berth_emulator::Command as Control;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{DEVICES, device, empty_round, round};
use crate::bench::load::Round;
use crate::bench::{ROUND, thousandths};
use crate::stage::{Azure, PATIENCE};

/// Places for calls that the gateway has here.
pub(super) const PLACES: usize = 16;
/// How long the hub takes for an answer, in milliseconds.
const HUB_MS: u64 = 100;
/// How many times as many calls come as can be answered.
const TIMES: f64 = 4.0;
/// For how long.
const LENGTH: Duration = Duration::from_secs(10);
/// Callers at once: enough for all places, and for those that are turned away meanwhile.
pub(super) const CALLERS: usize = 8 * PLACES;
/// Share of what can be answered that has to be, whatever else comes.
const ANSWERED_MIN: f64 = 0.8;
/// How soon after the load a call has to be answered.
const RECOVERED_MAX: Duration = Duration::from_secs(1);

/// What became of the calls.
#[derive(Debug)]
struct Seen {
    /// Those that were answered; what neither was nor was turned away is an error there.
    answered: Round,
    shed: u64,
    /// When the last one was due.
    end: Instant,
}

/// What is told, and what of it is not as expected.
pub(super) struct Overload {
    pub(super) figures: Value,
    pub(super) missed: Vec<String>,
    /// The calls, to be judged as those of any round.
    pub(super) rounds: [Round; 2],
}

/// Measures a gateway that has [`PLACES`] places.
pub(super) async fn measure(azure: &Azure, app: &hub::Service) -> Result<Overload, Failure> {
    let slow = |ms| azure.command(Control::Latency { operation: "hub.twin.get".to_owned(), ms });
    slow(HUB_MS).await?;
    // Half as many as there are places: a place is free a moment after its answer has arrived.
    let quiet = round(app, PLACES / 2, ROUND).await?;
    let limit = 2.0 * rate(quiet.calls, quiet.seconds);
    let seen = offer(app, TIMES * limit).await?;
    let recovered = recovered(app, seen.end).await?;
    slow(0).await?;

    let Seen { answered, shed, .. } = seen;
    let offered = answered.calls + answered.errors + shed;
    let share = |count: u64| thousandths(rate(count, 1.0) / rate(offered.max(1), 1.0));
    let per_second = rate(answered.calls, answered.seconds);
    let of_limit = per_second / limit.max(1.0);
    let mut missed = Vec::new();
    if of_limit < ANSWERED_MIN {
        missed.push(format!(
            "{of_limit:.2} of what the gateway can answer was answered under {TIMES} times its load; {ANSWERED_MIN} is expected"
        ));
    }
    if shed == 0 {
        missed.push(format!("no call was turned away under {TIMES} times what the gateway can answer"));
    }
    if recovered > RECOVERED_MAX {
        missed.push(format!("a call was answered only {} ms after the load", recovered.as_millis()));
    }
    let of = |round: &Round, quantile| round.latencies_us.value_at_quantile(quantile);
    let figures = json!({
        "places": PLACES,
        "limit_per_second": whole(limit),
        "offered_per_second": whole(rate(offered, answered.seconds)),
        "seconds": LENGTH.as_secs(),
        "answered_per_second": whole(per_second),
        "answered_share": share(answered.calls),
        "shed_share": share(shed),
        "other": answered.errors,
        "answered_p50_us": of(&answered, 0.5),
        "answered_p99_us": of(&answered, 0.99),
        "quiet_p50_us": of(&quiet, 0.5),
        "quiet_p99_us": of(&quiet, 0.99),
        "recovered_ms": whole(recovered.as_secs_f64() * 1e3),
    });
    Ok(Overload { figures, missed, rounds: [quiet, answered] })
}

/// So many calls a second, each when it is due, however the ones before it fare.
async fn offer(app: &hub::Service, per_second: f64) -> Result<Seen, Failure> {
    let devices = (0..DEVICES).map(device).collect::<Result<Arc<[DeviceId]>, Failure>>()?;
    let (begin, next, mut calling) = (Instant::now(), Arc::new(AtomicU64::new(0)), JoinSet::new());
    for _ in 0..CALLERS {
        let (app, devices, next) = (app.attempts(1), Arc::clone(&devices), Arc::clone(&next));
        let mut seen = Seen { answered: empty_round()?, shed: 0, end: begin + LENGTH };
        calling.spawn(async move {
            loop {
                let no = next.fetch_add(1, Ordering::Relaxed);
                let after = Duration::from_secs_f64(rate(no, per_second));
                let at = usize::try_from(no).unwrap_or(0) % devices.len();
                let Some(device) = devices.get(at).filter(|_| after < LENGTH) else { return seen };
                let due = begin + after;
                tokio::time::sleep_until(due.into()).await;
                match app.twin(device).await {
                    Ok(_) => seen.answered.succeed(due.elapsed()),
                    Err(error) if is_shed(&error) => seen.shed += 1,
                    Err(error) => seen.answered.fail(error.to_string()),
                }
            }
        });
    }
    let mut all = Seen { answered: empty_round()?, shed: 0, end: begin + LENGTH };
    while let Some(seen) = calling.join_next().await {
        let seen = seen.map_err(|e| Failure::refused(format!("a caller broke off: {e}")))?;
        all.answered.add(&seen.answered);
        all.shed += seen.shed;
    }
    all.answered.seconds = LENGTH.as_secs_f64();
    Ok(all)
}

/// Turned away with 429 or 503, and told when to come again.
fn is_shed(error: &AzureError) -> bool {
    matches!(error, AzureError::Throttled { .. } | AzureError::Unavailable { .. })
        && error.retry_after().is_some()
}

/// Calls until a call is answered, and tells how long after the load that was.
async fn recovered(app: &hub::Service, end: Instant) -> Result<Duration, Failure> {
    while let Err(error) = app.attempts(1).twin(&device(0)?).await {
        if end.elapsed() > PATIENCE {
            return Err(Failure::refused(format!("the gateway does not recover: {error}")));
        }
        // In a loop without a pause the caller would be the load.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(end.elapsed())
}
