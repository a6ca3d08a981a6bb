//! Load at a fixed rate, however long the answers take: each call is due at its time, and its latency counts from then,
//! also where all callers were busy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::load::{CHECK_EVERY, Round, Target};
use super::raw;
use super::work::{Hand, Work};

/// Calls in flight on one connection: what a node takes.
const IN_FLIGHT_MAX: u64 = 256;

/// Callers that keep a rate up until they are stopped.
pub(super) struct Paced {
    shared: Arc<Shared>,
    callers: JoinSet<()>,
}

struct Shared {
    work: Work,
    begin: Instant,
    per_second: f64,
    /// Number of the next call.
    next: AtomicU64,
    /// From when on calls that are due count for which stretch, in order.
    entered: Mutex<Vec<(Instant, usize)>>,
    /// What was seen in each stretch.
    seen: Vec<Mutex<Round>>,
    stop: AtomicBool,
}

impl Paced {
    /// Begins with so many calls a second over all connections of `target`, which count for the first of so many stretches.
    pub(super) fn start(target: &Target, per_second: f64, stretches: usize, seed: u64) -> Self {
        let begin = Instant::now();
        let shared = Arc::new(Shared {
            work: target.work.clone(),
            begin,
            per_second: per_second.max(1.0),
            next: AtomicU64::new(0),
            entered: Mutex::new(vec![(begin, 0)]),
            seen: (0..stretches).map(|_| Mutex::new(Round::new(target.no_latencies.clone()))).collect(),
            stop: AtomicBool::new(false),
        });
        let mut callers = JoinSet::new();
        for (lane, channel) in (0u64..).zip(&target.lanes) {
            for caller in 0..IN_FLIGHT_MAX {
                let hand = Hand::seeded(seed.wrapping_add(lane * IN_FLIGHT_MAX + caller));
                callers.spawn(call(channel.clone(), Arc::clone(&shared), hand));
            }
        }
        Self { shared, callers }
    }

    /// Calls that are due from now on count for this stretch.
    pub(super) fn enter(&self, stretch: usize) {
        self.shared.entered.lock().push((Instant::now(), stretch));
    }

    /// Ends it; what was seen in each stretch, without its length.
    pub(super) async fn stop(mut self) -> Vec<Round> {
        self.shared.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.callers.join_next().await {
            if let (Err(error), Some(first)) = (ended, self.shared.seen.first()) {
                first.lock().fail(error.to_string());
            }
        }
        let empty = |round: &Mutex<Round>| {
            let mut round = round.lock();
            let none = Round::new(hdrhistogram::Histogram::new_from(&round.latencies_us));
            std::mem::replace(&mut *round, none)
        };
        self.shared.seen.iter().map(empty).collect()
    }
}

/// Makes one call after the other, each when it is due.
async fn call(channel: Channel, shared: Arc<Shared>, mut hand: Hand) {
    loop {
        let no = shared.next.fetch_add(1, Ordering::Relaxed);
        let due = shared.begin + due_after(no, shared.per_second);
        tokio::time::sleep_until(due.into()).await;
        if shared.stop.load(Ordering::Relaxed) {
            return;
        }
        let answer = raw::call(&channel, &shared.work.path, shared.work.next(&mut hand)).await;
        let after = due.elapsed();
        // Where the answers lag behind, a call still counts for what went on when it was due.
        let Some(seen) = shared.seen.get(stretch_at(&shared.entered.lock(), due)) else { return };
        match answer {
            Ok(answer) => {
                let problem = if no.is_multiple_of(CHECK_EVERY) { shared.work.check(&answer) } else { None };
                let mut seen = seen.lock();
                seen.succeed(after);
                if let Some(problem) = problem {
                    seen.fail(problem);
                }
            }
            Err(status) => seen.lock().fail(format!("{:?}: {}", status.code(), status.message())),
        }
    }
}

/// The stretch that was the latest at a time.
fn stretch_at(entered: &[(Instant, usize)], at: Instant) -> usize {
    entered.iter().rev().find(|(since, _)| *since <= at).map_or(0, |(_, stretch)| *stretch)
}

/// When a call is due after the first one.
#[allow(clippy::cast_precision_loss)]
fn due_after(no: u64, per_second: f64) -> Duration {
    // Calls in a run are far fewer than 2^52.
    Duration::from_secs_f64(no as f64 / per_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_due_at_the_rate() {
        assert_eq!(due_after(0, 8_000.0), Duration::ZERO);
        assert_eq!(due_after(8_000, 8_000.0), Duration::from_secs(1));
        assert_eq!(due_after(1, 4.0), Duration::from_millis(250));
    }

    #[test]
    fn calls_count_for_what_went_on_when_they_were_due() {
        let begin = Instant::now();
        let after = |seconds| begin + Duration::from_secs(seconds);
        let entered = [(begin, 0), (after(5), 2), (after(7), 0)];
        assert_eq!([0, 4, 5, 6, 7, 100].map(|at| stretch_at(&entered, after(at))), [0, 0, 2, 2, 0, 0]);
    }
}
