//! Open-loop load at a fixed rate.
//!
//! Latency is measured from each call's scheduled start, even if all callers were busy then. This avoids
//! coordinated omission. Results are grouped into numbered phases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use berth_client::Channel;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::load::{CHECK_EVERY, LoadGenerator};
use super::raw;
use super::round::Round;
use super::work::{RequestScratch, Workload};

/// A node's limit of concurrent streams per connection.
const IN_FLIGHT_MAX: u64 = 256;

pub(super) struct PacedLoad {
    state: Arc<PacedState>,
    callers: JoinSet<()>,
}

struct PacedState {
    work: Workload,
    started: Instant,
    per_second: f64,
    /// Sequence number of the next call.
    next: AtomicU64,
    /// Start time and index of each phase that was entered, in order.
    transitions: Mutex<Vec<(Instant, usize)>>,
    /// One entry per phase.
    rounds: Vec<Mutex<Round>>,
    stop: AtomicBool,
}

impl PacedLoad {
    /// Starts in phase 0, with a total of `per_second` calls over the generator's connections.
    pub(super) fn start(generator: &LoadGenerator, per_second: f64, phases: usize, seed: u64) -> Self {
        let started = Instant::now();
        let state = Arc::new(PacedState {
            work: generator.work.clone(),
            started,
            per_second: per_second.max(1.0),
            next: AtomicU64::new(0),
            transitions: Mutex::new(vec![(started, 0)]),
            rounds: (0..phases).map(|_| Mutex::default()).collect(),
            stop: AtomicBool::new(false),
        });
        let mut callers = JoinSet::new();
        for (index, channel) in (0u64..).zip(&generator.channels) {
            for caller in 0..IN_FLIGHT_MAX {
                let scratch = RequestScratch::seeded(seed.wrapping_add(index * IN_FLIGHT_MAX + caller));
                callers.spawn(run_caller(channel.clone(), Arc::clone(&state), scratch));
            }
        }
        Self { state, callers }
    }

    /// Attributes calls that are scheduled from now on to `phase`.
    pub(super) fn enter(&self, phase: usize) {
        self.state.transitions.lock().push((Instant::now(), phase));
    }

    /// Stops the load and returns one round per phase. The caller must set their `seconds`.
    pub(super) async fn stop(mut self) -> Vec<Round> {
        self.state.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.callers.join_next().await {
            if let (Err(error), Some(first)) = (ended, self.state.rounds.first()) {
                first.lock().record_error(error.to_string());
            }
        }
        self.state.rounds.iter().map(|round| std::mem::take(&mut *round.lock())).collect()
    }
}

async fn run_caller(channel: Channel, state: Arc<PacedState>, mut scratch: RequestScratch) {
    loop {
        let number = state.next.fetch_add(1, Ordering::Relaxed);
        let due = state.started + scheduled_offset(number, state.per_second);
        tokio::time::sleep_until(due.into()).await;
        if state.stop.load(Ordering::Relaxed) {
            return;
        }
        let response = raw::call(&channel, &state.work.path, state.work.next_request(&mut scratch)).await;
        let latency = due.elapsed();
        // A late response still belongs to the phase in which the call was scheduled.
        let Some(round) = state.rounds.get(phase_at(&state.transitions.lock(), due)) else { return };
        match response {
            Ok(response) => {
                let problem =
                    if number.is_multiple_of(CHECK_EVERY) { state.work.check(&response) } else { None };
                let mut round = round.lock();
                round.record_success(latency);
                if let Some(problem) = problem {
                    round.record_error(problem);
                }
            }
            Err(status) => round.lock().record_error(format!("{:?}: {}", status.code(), status.message())),
        }
    }
}

fn phase_at(transitions: &[(Instant, usize)], time: Instant) -> usize {
    transitions.iter().rev().find(|(since, _)| *since <= time).map_or(0, |(_, phase)| *phase)
}

/// Returns the offset of a call from the start of the load.
#[allow(clippy::cast_precision_loss)]
fn scheduled_offset(number: u64, per_second: f64) -> Duration {
    // A run has far fewer than 2^52 calls, so the conversion is exact.
    Duration::from_secs_f64(number as f64 / per_second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_scheduled_at_the_rate() {
        assert_eq!(scheduled_offset(0, 8_000.0), Duration::ZERO);
        assert_eq!(scheduled_offset(8_000, 8_000.0), Duration::from_secs(1));
        assert_eq!(scheduled_offset(1, 4.0), Duration::from_millis(250));
    }

    #[test]
    fn call_belongs_to_phase_of_scheduled_start() {
        let started = Instant::now();
        let after = |seconds| started + Duration::from_secs(seconds);
        let transitions = [(started, 0), (after(5), 2), (after(7), 0)];
        assert_eq!([0, 4, 5, 6, 7, 100].map(|time| phase_at(&transitions, after(time))), [0, 0, 2, 2, 0, 0]);
    }
}
