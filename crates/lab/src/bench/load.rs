//! Rounds of load: so many calls in flight, each caller's next call begins when its last one ended.

use std::time::{Duration, Instant};

use berth_commands::failure::{EXIT_UNAVAILABLE, Failure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::raw;
use super::work::{Hand, Work};

/// Longest latency that is told apart: a minute, in microseconds.
const LATENCY_US_MAX: u64 = 60_000_000;
/// Significant digits of latencies.
const DIGITS: u8 = 3;
/// Of so many answers each caller reads one and checks it.
pub(super) const CHECK_EVERY: u64 = 64;
/// Wait after a failed call, so that a cluster that refuses is not hammered.
const ERROR_PAUSE: Duration = Duration::from_millis(5);

/// Where load goes.
pub(super) struct Target {
    pub(super) lanes: Vec<Channel>,
    in_flight: usize,
    pub(super) work: Work,
    /// An empty histogram, of which every caller takes a copy.
    pub(super) no_latencies: Histogram<u64>,
}

/// What a round saw.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) calls: u64,
    pub(super) seconds: f64,
    pub(super) latencies_us: Histogram<u64>,
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
}

/// What one call looks like on the wire.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) request_bytes: usize,
    pub(super) response: Bytes,
}

impl Target {
    /// So many calls in flight on each of these connections.
    pub(super) fn new(lanes: Vec<Channel>, in_flight: usize, work: Work) -> Result<Self, Failure> {
        let no_latencies = Histogram::new_with_max(LATENCY_US_MAX, DIGITS);
        let no_latencies =
            no_latencies.map_err(|e| Failure::refused(format!("cannot measure latencies: {e}")))?;
        Ok(Self { lanes, in_flight, work, no_latencies })
    }

    /// Makes one call and checks its answer.
    pub(super) async fn sample(&self) -> Result<Sample, Failure> {
        let message = self.work.next(&mut Hand::new());
        let lane = self.lanes.first().ok_or_else(|| Failure::usage("no connection is asked for"))?;
        let answer = raw::call(lane, &self.work.path, message.clone()).await.map_err(|status| Failure {
            code: EXIT_UNAVAILABLE,
            message: format!("the first call failed: {}", status.message()),
        })?;
        match self.work.check(&answer) {
            Some(problem) => Err(Failure::refused(problem)),
            None => Ok(Sample { request_bytes: message.len(), response: answer }),
        }
    }

    /// Keeps the load up for so long.
    pub(super) async fn round(&self, length: Duration) -> Round {
        let callers = self.lanes.iter().flat_map(|lane| vec![vec![lane.clone()]; self.in_flight]);
        self.round_of(callers, length).await
    }

    /// One caller for so long, who takes the connections in turns.
    pub(super) async fn round_of_one(&self, length: Duration) -> Round {
        self.round_of([self.lanes.clone()], length).await
    }

    async fn round_of(
        &self,
        lanes_of_callers: impl IntoIterator<Item = Vec<Channel>>,
        length: Duration,
    ) -> Round {
        let begin = Instant::now();
        let end = begin + length;
        let mut callers = JoinSet::new();
        for lanes in lanes_of_callers {
            let round = Round::new(self.no_latencies.clone());
            callers.spawn(caller(lanes, self.work.clone(), end, round));
        }
        let mut round = Round::new(self.no_latencies.clone());
        while let Some(part) = callers.join_next().await {
            match part {
                Ok(part) => round.add(&part),
                Err(error) => round.fail(error.to_string()),
            }
        }
        round.seconds = begin.elapsed().as_secs_f64();
        round
    }
}

async fn caller(lanes: Vec<Channel>, work: Work, end: Instant, mut round: Round) -> Round {
    let mut hand = Hand::new();
    let mut began = Instant::now();
    let mut in_turn = lanes.iter().cycle();
    while began < end
        && let Some(lane) = in_turn.next()
    {
        let answer = raw::call(lane, &work.path, work.next(&mut hand)).await;
        let ended = Instant::now();
        match answer {
            Ok(answer) => {
                round.succeed(ended - began);
                if round.calls % CHECK_EVERY == 1
                    && let Some(problem) = work.check(&answer)
                {
                    round.fail(problem);
                }
            }
            Err(status) => {
                round.fail(format!("{:?}: {}", status.code(), status.message()));
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
        began = ended;
    }
    round
}

impl Round {
    pub(super) fn new(latencies_us: Histogram<u64>) -> Self {
        Self { calls: 0, seconds: 0.0, latencies_us, errors: 0, first_error: None }
    }

    pub(super) fn add(&mut self, part: &Self) {
        self.calls += part.calls;
        self.errors += part.errors;
        if self.first_error.is_none() {
            self.first_error.clone_from(&part.first_error);
        }
        // Both have the same bounds.
        let _ = self.latencies_us.add(&part.latencies_us);
    }

    /// A call was answered after so long.
    pub(super) fn succeed(&mut self, after: Duration) {
        self.calls += 1;
        self.latencies_us.saturating_record(u64::try_from(after.as_micros()).unwrap_or(LATENCY_US_MAX));
    }

    pub(super) fn fail(&mut self, problem: String) {
        self.errors += 1;
        self.first_error.get_or_insert(problem);
    }
}
