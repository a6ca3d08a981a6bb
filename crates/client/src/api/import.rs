//! Bulk import. The client pipelines numbered chunks, and the server acknowledges each once it is durable. A
//! broken stream resumes after the last acknowledged chunk.

mod stream;

use std::collections::VecDeque;
use std::sync::Arc;

use berth_core::Backoff;
use berth_proto::v1;
use berth_proto::v1::import_request::Message;
use futures_util::TryStreamExt;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::stream::Ack;
use crate::error::{AttemptError, ConnectFailures, Error, RetryClass};
use crate::transport::call::Client;
use crate::transport::dispatch::{Callback, Pending};
use crate::transport::node::Node;
use crate::transport::trust::TRUST;

/// Recommended maximum rows per chunk: enough to amortize a disk sync, and few enough for one log entry.
pub const CHUNK_ROWS_MAX: usize = 2_000;
/// Maximum unacknowledged chunks. The server does not read further ahead.
pub const CHUNKS_IN_FLIGHT_MAX: usize = 4;

/// Totals of an import.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ImportTotals {
    /// Chunks acknowledged.
    pub chunks: u64,
    /// Devices that are new.
    pub created: u64,
    /// Devices whose hub or status changed.
    pub moved: u64,
    /// Devices with changes only to their labels, scope or registration ID.
    pub touched: u64,
    /// Devices that already matched their rows.
    pub unchanged: u64,
    /// Devices skipped because they exist.
    pub skipped: u64,
    /// Rejected rows.
    pub refused: u64,
    /// True if the cluster stopped the import at a rejected row.
    pub stopped: bool,
}

impl ImportTotals {
    fn add(&mut self, ack: &v1::ImportResponse) {
        self.chunks += 1;
        self.created += ack.created;
        self.moved += ack.moved;
        self.touched += ack.touched;
        self.unchanged += ack.unchanged;
        self.skipped += ack.skipped;
        self.refused += ack.refused;
    }
}

impl Client {
    /// Imports `chunks` in order and calls `on_ack` for each acknowledgement. Generates an `import_id` if it
    /// is empty. Returns when all chunks are acknowledged, or when the cluster stops at a rejected row.
    ///
    /// The ID of a long import can expire. The import then continues with a new ID, unless an unacknowledged
    /// chunk may have been written with the old one.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if the import made no progress for the client's deadline. Pass the ID in the
    /// error to [`Client::resume_import`].
    pub async fn import(
        &self,
        start: v1::ImportStart,
        chunks: mpsc::Receiver<v1::ImportChunk>,
        mut on_ack: impl FnMut(&v1::ImportResponse),
    ) -> Result<ImportTotals, Error> {
        let on_ack = |(ack, _): &Ack| on_ack(ack);
        Callback::drive(on_ack, |on_ack| self.start_import(ImportState::default(), start, chunks, on_ack))
            .await
    }

    /// Resumes an interrupted import with its original ID. `chunks` must start at the first unacknowledged
    /// chunk.
    ///
    /// # Errors
    /// As [`Client::import`]. Also fails with [`RequestIdExpired`](berth_core::Rejection::RequestIdExpired)
    /// if the cluster no longer knows whether the first chunks were written. Writing them with a new ID could
    /// overwrite later changes.
    pub async fn resume_import(
        &self,
        start: v1::ImportStart,
        chunks: mpsc::Receiver<v1::ImportChunk>,
        mut on_ack: impl FnMut(&v1::ImportResponse),
    ) -> Result<ImportTotals, Error> {
        let state = ImportState { maybe_written: CHUNKS_IN_FLIGHT_MAX, ..ImportState::default() };
        let on_ack = |(ack, _): &Ack| on_ack(ack);
        Callback::drive(on_ack, |on_ack| self.start_import(state, start, chunks, on_ack)).await
    }

    /// Runs or resumes an import through `ImportAndCompare`, for the command line.
    #[doc(hidden)]
    pub async fn import_and_compare(
        &self,
        start: v1::ImportStart,
        comparison: v1::ImportAndCompareRequest,
        is_resumed: bool,
        chunks: mpsc::Receiver<v1::ImportChunk>,
        on_ack: impl FnMut(&Ack),
    ) -> Result<ImportTotals, Error> {
        let maybe_written = if is_resumed { CHUNKS_IN_FLIGHT_MAX } else { 0 };
        let state = ImportState { maybe_written, comparison: Some(comparison), ..ImportState::default() };
        Callback::drive(on_ack, |on_ack| self.start_import(state, start, chunks, on_ack)).await
    }

    #[inline(never)]
    fn start_import(
        &self,
        state: ImportState,
        start: v1::ImportStart,
        chunks: mpsc::Receiver<v1::ImportChunk>,
        on_ack: Callback<Ack>,
    ) -> Pending<'_, ImportTotals> {
        Box::pin(self.run_import(state, start, chunks, on_ack))
    }

    async fn run_import(
        &self,
        mut state: ImportState,
        mut start: v1::ImportStart,
        mut chunks: mpsc::Receiver<v1::ImportChunk>,
        on_ack: Callback<Ack>,
    ) -> Result<ImportTotals, Error> {
        if start.import_id.is_empty() {
            start.import_id = self.new_request_id();
        }
        let options = self.options();
        let mut backoff = Backoff::new(options.backoff_first, options.backoff_max);
        let mut stuck_since = Instant::now();
        let mut attempts = 0_u32;
        let mut earlier = None;
        let mut connect_failures = ConnectFailures::default();
        loop {
            let chunks_before = state.totals.chunks;
            if state.maybe_written == 0 {
                self.choose_cluster().await?;
            }
            let node = self.nodes.leader();
            let status = match state.run_stream(&node, &start, &mut chunks, &on_ack, self).await {
                Ok(()) => {
                    if !state.is_forwarded {
                        self.nodes.set_leader(&node);
                    }
                    return Ok(state.totals);
                }
                Err(StreamInterruption::LeaderFound) => continue,
                Err(StreamInterruption::Protocol(problem)) => return Err(Error::Protocol { problem }),
                Err(StreamInterruption::Status(status)) => *status,
            };
            if state.input_ended && state.unacked.is_empty() && state.totals.chunks > 0 {
                // Every chunk is acknowledged. Only the end of the stream was lost.
                return Ok(state.totals);
            }
            if state.totals.chunks > chunks_before {
                (stuck_since, attempts) = (Instant::now(), 0);
                backoff.reset();
                connect_failures = ConnectFailures::default();
            }
            attempts += 1;
            let attempt = AttemptError::from_status(&status, &node.address);
            tracing::debug!(address = %node.address, error = %attempt.reason, "import stream failed");
            if attempt.unreachable {
                node.back_off();
            } else if attempt.explains_outage() {
                node.leave_address(Instant::now());
            }
            self.nodes.forget_leader(&node);
            match attempt.retry {
                RetryClass::Final => return Err(attempt.into_error()),
                RetryClass::RequestId if state.maybe_written > 0 => return Err(attempt.into_error()),
                RetryClass::RequestId => {
                    self.sync_clock(&attempt);
                    start.import_id = self.new_request_id();
                }
                // The server may still apply the chunks that it has read.
                RetryClass::Unknown => state.maybe_written = state.maybe_written.max(state.unacked.len()),
                RetryClass::OtherNode | RetryClass::Later => {}
            }
            if state.unacked.is_empty() && !state.input_ended {
                // The server closes idle streams. No chunk is outstanding, so reconnect only when there is
                // more to send.
                state.wait_for_chunk(&mut chunks).await;
                (stuck_since, attempts) = (Instant::now(), 0);
                continue;
            }
            connect_failures.record(&attempt);
            if connect_failures.is_final(self.nodes.count())
                || attempts >= options.attempts_max
                || stuck_since.elapsed() >= self.deadline()
            {
                if state.maybe_written == 0 && state.totals.chunks == 0 {
                    let attempt = attempt.or_earlier(earlier);
                    if attempt.explains_outage() || attempt.is_tls_failure() {
                        return Err(attempt.into_error());
                    }
                    let (tried, last) = (self.addresses(), attempt.cause());
                    return Err(Error::Unavailable { attempts, tried, last });
                }
                let last = format!(
                    "{}; {} chunks are acknowledged and durable",
                    attempt.cause(),
                    state.totals.chunks
                );
                return Err(Error::OutcomeUnknown { request_id: start.import_id, last });
            }
            earlier = Some(AttemptError::from_status(&status, &node.address).or_earlier(earlier));
            match self.hinted_leader(&attempt.reason, self.deadline()).await {
                Some(leader) => self.nodes.set_leader(&leader),
                None => {
                    tokio::time::sleep(
                        backoff.next_jittered(berth_host::random(), attempt.reason.retry_after()),
                    )
                    .await
                }
            }
        }
    }
}

/// The reason that an import stream ended early.
enum StreamInterruption {
    Status(Box<tonic::Status>),
    Protocol(String),
    /// A follower forwarded the stream, and the leader is directly reachable. No chunk is in flight.
    LeaderFound,
}

/// State of an import across reconnects.
#[derive(Default)]
struct ImportState {
    /// Oldest first.
    unacked: VecDeque<v1::ImportChunk>,
    /// How many of the next chunks to be acknowledged may have been written by a broken stream.
    maybe_written: usize,
    /// The caller's chunk channel has ended.
    input_ended: bool,
    /// Whether a follower forwards the current stream.
    is_forwarded: bool,
    /// The options of `ImportAndCompare`, if the import uses that.
    comparison: Option<v1::ImportAndCompareRequest>,
    totals: ImportTotals,
}

impl ImportState {
    /// Runs one stream, starting at the oldest unacknowledged chunk.
    async fn run_stream(
        &mut self,
        node: &Arc<Node>,
        start: &v1::ImportStart,
        chunks: &mut mpsc::Receiver<v1::ImportChunk>,
        on_ack: &Callback<Ack>,
        client: &Client,
    ) -> Result<(), StreamInterruption> {
        client.check_cluster_within(node, Some(TRUST), client.deadline()).await.map_err(interruption)?;
        // The start and all unacknowledged chunks fit, so that sending never waits.
        let (requests, queue) = mpsc::channel(CHUNKS_IN_FLIGHT_MAX + 1);
        let mut requests = Some(requests);
        let messages = self.unacked.iter().cloned().map(Message::Chunk);
        for message in std::iter::once(Message::Start(start.clone())).chain(messages) {
            if let Some(sender) = requests.as_ref() {
                // Cannot fail: the channel has capacity and its receiver is alive.
                let _ = sender.try_send(v1::ImportRequest { message: Some(message) });
            }
        }
        let opening = self.open(client, node, queue);
        let opened = tokio::time::timeout(client.options().attempt_timeout, opening).await;
        let opened =
            opened.unwrap_or_else(|_| Err(tonic::Status::deadline_exceeded("the stream did not open")));
        let opened = opened.map_err(interruption)?;
        self.is_forwarded = client.observe_forwarding(node, opened.metadata());
        let mut responses = opened.into_inner();
        loop {
            let switching =
                self.is_forwarded && !self.input_ended && client.nodes.has_leader_other_than(node);
            if switching && self.unacked.is_empty() {
                return Err(StreamInterruption::LeaderFound);
            }
            let can_send = self.unacked.len() < CHUNKS_IN_FLIGHT_MAX && !self.input_ended && !switching;
            if self.input_ended {
                // Close the request side. The server ends the stream after the last acknowledgement.
                requests = None;
            }
            tokio::select! {
                chunk = chunks.recv(), if can_send => match chunk {
                    None => self.input_ended = true,
                    Some(chunk) => {
                        if let Some(sender) = requests.as_ref() {
                            let message = Some(Message::Chunk(chunk.clone()));
                            // A broken stream is reported on the response side.
                            let _ = sender.try_send(v1::ImportRequest { message });
                        }
                        self.unacked.push_back(chunk);
                    }
                },
                response = responses.try_next() => match response {
                    // The credential expired during the stream. The next stream presents the renewed one.
                    Err(status) if status.code() == tonic::Code::Unauthenticated => {
                        return Err(interruption(tonic::Status::unavailable(status.message())));
                    }
                    Err(status) => return Err(interruption(status)),
                    Ok(Some((ack, comparison))) => {
                        if let Err(reason) = client.accept_response(ack.header.as_ref(), node) {
                            return Err(interruption(reason.into()));
                        }
                        self.record_ack(&ack)?;
                        let has_refused = ack.refused > 0;
                        on_ack.call((ack, comparison)).await;
                        if has_refused && start.on_error() != v1::OnError::Continue {
                            self.totals.stopped = true;
                            return Ok(());
                        }
                    }
                    Ok(None) if self.input_ended && self.unacked.is_empty() => return Ok(()),
                    Ok(None) => return Err(interruption(tonic::Status::unavailable("the stream ended early"))),
                },
            }
        }
    }

    async fn wait_for_chunk(&mut self, chunks: &mut mpsc::Receiver<v1::ImportChunk>) {
        match chunks.recv().await {
            Some(chunk) => self.unacked.push_back(chunk),
            None => self.input_ended = true,
        }
    }

    /// Acknowledgements must arrive in order.
    fn record_ack(&mut self, ack: &v1::ImportResponse) -> Result<(), StreamInterruption> {
        match self.unacked.pop_front() {
            Some(chunk) if chunk.chunk_no == ack.chunk_no => {
                self.totals.add(ack);
                self.maybe_written = self.maybe_written.saturating_sub(1);
                Ok(())
            }
            Some(chunk) => {
                let problem = format!(
                    "received an acknowledgement for chunk {}, expected chunk {}",
                    ack.chunk_no, chunk.chunk_no
                );
                Err(StreamInterruption::Protocol(problem))
            }
            None => Err(StreamInterruption::Protocol(format!(
                "chunk {} is acknowledged but was not sent",
                ack.chunk_no
            ))),
        }
    }
}

fn interruption(status: tonic::Status) -> StreamInterruption {
    StreamInterruption::Status(Box::new(status))
}
