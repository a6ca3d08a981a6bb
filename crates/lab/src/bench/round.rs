//! The load generator. In a round, each caller starts its next call when the previous one ends.
//!
//! A caller is a boxed loop around a [`Meter`], so the generator has no generic code and no allocation per call.

use std::time::{Duration, Instant};

use berth_commands::progress::rate;
use futures_util::future::BoxFuture;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;

/// Upper bound of the latency histograms: one minute.
const LATENCY_US_MAX: u64 = 60_000_000;
/// Significant digits of latencies.
const DIGITS: u8 = 3;

/// Measurements of one period of load.
#[derive(Debug)]
pub struct Round {
    /// Calls that returned a response.
    pub(super) calls: u64,
    pub(super) seconds: f64,
    /// Always present, because the bounds are valid constants.
    latencies_us: Option<Histogram<u64>>,
    pub(super) errors: u64,
    pub first_error: Option<String>,
}

/// Times the calls of one caller. Each call begins when the previous one is recorded.
#[derive(Debug)]
pub struct Meter {
    pub(super) round: Round,
    round_started: Instant,
    call_started: Instant,
}

impl Meter {
    /// Returns the time from the start of the round to the start of the current call.
    pub fn elapsed(&self) -> Duration {
        self.call_started - self.round_started
    }

    /// Starts the first call. This excludes the time that the caller waited for its turn or its connection.
    pub fn start(&mut self) {
        self.call_started = Instant::now();
    }

    /// Ends the current call.
    pub fn record(&mut self, result: Result<(), String>) {
        let now = Instant::now();
        match result {
            Ok(()) => self.round.record_success(now - self.call_started),
            Err(problem) => self.round.record_error(problem),
        }
        self.call_started = now;
    }
}

impl Default for Round {
    fn default() -> Self {
        let latencies_us = Histogram::new_with_max(LATENCY_US_MAX, DIGITS).ok();
        Self { calls: 0, seconds: 0.0, latencies_us, errors: 0, first_error: None }
    }
}

impl Round {
    /// Starts a task for each caller at once. The future adds up their results, and counts a panic as an error.
    pub fn run(
        callers: usize,
        caller: &dyn Fn(usize, Meter) -> BoxFuture<'static, Meter>,
    ) -> BoxFuture<'static, Self> {
        let (started, mut tasks) = (Instant::now(), JoinSet::new());
        for index in 0..callers {
            let meter = Meter { round: Self::default(), round_started: started, call_started: started };
            tasks.spawn(caller(index, meter));
        }
        Box::pin(async move {
            let mut round = Self::default();
            while let Some(meter) = tasks.join_next().await {
                match meter {
                    Ok(meter) => round.add(&meter.round),
                    Err(error) => round.record_error(error.to_string()),
                }
            }
            round.seconds = started.elapsed().as_secs_f64();
            round
        })
    }

    /// Returns the calls per second.
    pub fn rate(&self) -> f64 {
        rate(self.calls, self.seconds)
    }

    /// Returns a latency quantile in microseconds, or 0 without calls.
    pub fn latency_us(&self, quantile: f64) -> u64 {
        self.latencies_us.as_ref().map_or(0, |latencies| latencies.value_at_quantile(quantile))
    }

    pub(super) fn add(&mut self, part: &Self) {
        self.calls += part.calls;
        self.errors += part.errors;
        if self.first_error.is_none() {
            self.first_error.clone_from(&part.first_error);
        }
        if let (Some(all), Some(part)) = (&mut self.latencies_us, &part.latencies_us) {
            // Adding cannot fail, because both histograms have the same bounds.
            let _ = all.add(part);
        }
    }

    pub(super) fn record_success(&mut self, latency: Duration) {
        self.calls += 1;
        if let Some(latencies) = &mut self.latencies_us {
            latencies.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(LATENCY_US_MAX));
        }
    }

    pub(super) fn record_error(&mut self, problem: String) {
        self.errors += 1;
        self.first_error.get_or_insert(problem);
    }
}

/// Returns a latency quantile over all rounds in microseconds, or 0 if there are none.
pub(super) fn latency(rounds: &[Round], quantile: f64) -> u64 {
    let mut merged = Round::default();
    rounds.iter().for_each(|round| merged.add(round));
    merged.latency_us(quantile)
}

/// Returns 0 if `values` is empty.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match (sorted.len() % 2, sorted.get(middle.wrapping_sub(1)), sorted.get(middle)) {
        (0, Some(below), Some(above)) => f64::midpoint(*below, *above),
        (_, _, Some(middle)) => *middle,
        _ => 0.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_handles_odd_even_and_empty_input() {
        assert!((median(&[3.0, 1.0, 2.0]) - 2.0).abs() < f64::EPSILON);
        assert!((median(&[4.0, 1.0, 2.0, 3.0]) - 2.5).abs() < f64::EPSILON);
        assert!(median(&[]).abs() < f64::EPSILON);
    }

    #[tokio::test]
    async fn round_adds_up_calls_errors_and_panics() {
        let round = Round::run(3, &|index, mut meter| {
            Box::pin(async move {
                assert!(index < 2, "the last caller panics");
                meter.start();
                tokio::time::sleep(Duration::from_millis(2)).await;
                meter.record(Ok(()));
                meter.record(Err("refused".to_owned()));
                meter
            })
        })
        .await;
        assert_eq!((round.calls, round.errors), (2, 3));
        assert!(round.latency_us(0.5) >= 2_000 && round.rate() > 0.0, "{round:?}");
    }
}
