//! Sends a workload of encoded gRPC requests.

use std::time::Duration;

use berth_client::Channel;
use berth_commands::failure::{EXIT_REFUSED, EXIT_UNAVAILABLE, Failure};
use bytes::Bytes;
use tonic::Code;

use super::raw;
use super::round::{Meter, Round};
use super::work::{RequestScratch, Workload};

/// One in this many responses is decoded and checked.
pub(super) const CHECK_EVERY: u64 = 64;
/// Pause after a failed call, to avoid flooding a cluster that rejects calls.
const ERROR_PAUSE: Duration = Duration::from_millis(5);

/// Sends a workload over a set of connections.
pub(super) struct LoadGenerator {
    pub(super) channels: Vec<Channel>,
    in_flight: usize,
    pub(super) work: Workload,
}

/// The encoded form of one call.
#[derive(Debug)]
pub(super) struct CallSample {
    pub(super) request_bytes: usize,
    pub(super) response: Bytes,
}

impl LoadGenerator {
    /// `in_flight` is the number of concurrent calls per connection.
    pub(super) fn new(channels: Vec<Channel>, in_flight: usize, work: Workload) -> Self {
        Self { channels, in_flight, work }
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
        Round::run(self.channels.len() * self.in_flight, &|index, meter| {
            let channel = self.channels[index / self.in_flight].clone();
            Box::pin(run_caller(vec![channel], self.work.clone(), duration, meter))
        })
        .await
    }

    /// Runs a single caller that rotates through the connections.
    pub(super) async fn single_caller_round(&self, duration: Duration) -> Round {
        Round::run(1, &|_, meter| {
            Box::pin(run_caller(self.channels.clone(), self.work.clone(), duration, meter))
        })
        .await
    }
}

async fn run_caller(channels: Vec<Channel>, work: Workload, duration: Duration, mut meter: Meter) -> Meter {
    let mut scratch = RequestScratch::new();
    let mut rotation = channels.iter().cycle();
    meter.start();
    while meter.elapsed() < duration
        && let Some(channel) = rotation.next()
    {
        match raw::call(channel, &work.path, work.next_request(&mut scratch)).await {
            Ok(response) => {
                meter.record(Ok(()));
                if meter.round.calls % CHECK_EVERY == 1
                    && let Some(problem) = work.check(&response)
                {
                    meter.round.record_error(problem);
                }
            }
            Err(status) => {
                meter.record(Err(format!("{:?}: {}", status.code(), status.message())));
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }
    meter
}
