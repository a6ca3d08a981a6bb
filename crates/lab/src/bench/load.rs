//! Closed-loop load: each caller starts its next call when the previous one ends.

use std::time::{Duration, Instant};

use berth_client::Channel;
use berth_commands::failure::{EXIT_REFUSED, EXIT_UNAVAILABLE, Failure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tonic::Code;

use super::raw;
use super::work::{RequestScratch, Workload};

/// Upper bound of the latency histograms: one minute.
const LATENCY_US_MAX: u64 = 60_000_000;
/// Significant digits of latencies.
const DIGITS: u8 = 3;
/// One in this many responses is decoded and checked.
pub(super) const CHECK_EVERY: u64 = 64;
/// Pause after a failed call, to avoid flooding a cluster that rejects calls.
const ERROR_PAUSE: Duration = Duration::from_millis(5);

/// Sends a workload over a set of connections.
pub(super) struct LoadGenerator {
    pub(super) channels: Vec<Channel>,
    in_flight: usize,
    pub(super) work: Workload,
    pub(super) empty_histogram: Histogram<u64>,
}

/// Measurements of one period of load.
#[derive(Debug)]
pub(super) struct Round {
    /// Calls that returned a response.
    pub(super) calls: u64,
    pub(super) seconds: f64,
    pub(super) latencies_us: Histogram<u64>,
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
}

/// The encoded form of one call.
#[derive(Debug)]
pub(super) struct CallSample {
    pub(super) request_bytes: usize,
    pub(super) response: Bytes,
}

impl LoadGenerator {
    /// `in_flight` is the number of concurrent calls per connection.
    pub(super) fn new(channels: Vec<Channel>, in_flight: usize, work: Workload) -> Result<Self, Failure> {
        let empty_histogram = Histogram::new_with_max(LATENCY_US_MAX, DIGITS);
        let empty_histogram =
            empty_histogram.map_err(|e| Failure::refused(format!("cannot measure latencies: {e}")))?;
        Ok(Self { channels, in_flight, work, empty_histogram })
    }

    /// Makes one call and checks its response.
    pub(super) async fn sample(&self) -> Result<CallSample, Failure> {
        let message = self.work.next_request(&mut RequestScratch::new());
        let channel =
            self.channels.first().ok_or_else(|| Failure::usage("at least one connection is required"))?;
        let response =
            raw::call(channel, &self.work.path, message.clone()).await.map_err(|status| Failure {
                code: match status.code() {
                    Code::Unauthenticated | Code::PermissionDenied => EXIT_REFUSED,
                    _ => EXIT_UNAVAILABLE,
                },
                message: format!("the first call failed: {}", status.message()),
            })?;
        match self.work.check(&response) {
            Some(problem) => Err(Failure::refused(problem)),
            None => Ok(CallSample { request_bytes: message.len(), response }),
        }
    }

    /// Runs all callers for `duration`.
    pub(super) async fn round(&self, duration: Duration) -> Round {
        let callers = self.channels.iter().flat_map(|channel| vec![vec![channel.clone()]; self.in_flight]);
        self.run_callers(callers, duration).await
    }

    /// Runs a single caller that rotates through the connections.
    pub(super) async fn single_caller_round(&self, duration: Duration) -> Round {
        self.run_callers([self.channels.clone()], duration).await
    }

    async fn run_callers(
        &self,
        channels_per_caller: impl IntoIterator<Item = Vec<Channel>>,
        duration: Duration,
    ) -> Round {
        let end = Instant::now() + duration;
        let callers = channels_per_caller.into_iter().map(|channels| {
            run_caller(channels, self.work.clone(), end, Round::new(self.empty_histogram.clone()))
        });
        Round::join(&self.empty_histogram, callers).await
    }
}

async fn run_caller(channels: Vec<Channel>, work: Workload, end: Instant, mut round: Round) -> Round {
    let mut scratch = RequestScratch::new();
    let mut call_started = Instant::now();
    let mut rotation = channels.iter().cycle();
    while call_started < end
        && let Some(channel) = rotation.next()
    {
        let response = raw::call(channel, &work.path, work.next_request(&mut scratch)).await;
        let ended = Instant::now();
        match response {
            Ok(response) => {
                round.record_success(ended - call_started);
                if round.calls % CHECK_EVERY == 1
                    && let Some(problem) = work.check(&response)
                {
                    round.record_error(problem);
                }
            }
            Err(status) => {
                round.record_error(format!("{:?}: {}", status.code(), status.message()));
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
        call_started = ended;
    }
    round
}

impl Round {
    pub(super) fn new(latencies_us: Histogram<u64>) -> Self {
        Self { calls: 0, seconds: 0.0, latencies_us, errors: 0, first_error: None }
    }

    /// Runs each caller in its own task and adds up their results.
    pub(super) async fn join(
        empty_histogram: &Histogram<u64>,
        callers: impl Iterator<Item = impl Future<Output = Self> + Send + 'static>,
    ) -> Self {
        let started = Instant::now();
        let (mut callers, mut round) = (JoinSet::from_iter(callers), Self::new(empty_histogram.clone()));
        while let Some(part) = callers.join_next().await {
            match part {
                Ok(part) => round.add(&part),
                Err(error) => round.record_error(error.to_string()),
            }
        }
        round.seconds = started.elapsed().as_secs_f64();
        round
    }

    pub(super) fn add(&mut self, part: &Self) {
        self.calls += part.calls;
        self.errors += part.errors;
        if self.first_error.is_none() {
            self.first_error.clone_from(&part.first_error);
        }
        // Adding cannot fail, because both histograms have the same bounds.
        let _ = self.latencies_us.add(&part.latencies_us);
    }

    pub(super) fn record_success(&mut self, latency: Duration) {
        self.calls += 1;
        self.latencies_us.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(LATENCY_US_MAX));
    }

    pub(super) fn record_error(&mut self, problem: String) {
        self.errors += 1;
        self.first_error.get_or_insert(problem);
    }
}
