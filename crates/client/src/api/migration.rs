//! Migration calls.

use std::sync::Arc;
use std::time::Duration;

use berth_auth::ACTOR_BINARY_HEADER;
use berth_proto::convert::ACTOR_KEY;
use berth_proto::method::HasHeader;
use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_proto::v1::plan_migration_request::Message as PlanMessage;
use berth_proto::v1::stage_migration_request::Message;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use crate::api::pages::MemberPages;
use crate::error::{AttemptError, Error, RetryClass};
use crate::transport::call::{CallKind, Client};
use crate::transport::dispatch::{Callback, Pending, calls};
use crate::transport::node::Node;
use crate::transport::request::{Request, Write};

/// Recommended maximum IDs per staging chunk. One response lists at most this many rejected devices.
pub const STAGE_CHUNK_IDS_MAX: usize = 2_000;
/// Maximum staging chunks buffered for sending.
const STAGE_CHUNKS_AHEAD_MAX: usize = 4;
/// Maximum encoded chunk size. It fits the server's limit of 10,000 IDs of maximum length.
const STAGE_CHUNK_BYTES_MAX: usize = 4 << 20;

/// Planning may transfer or scan millions of devices.
const PLAN_TIMEOUT: Duration = Duration::from_secs(600);

calls! {
    /// Creates a migration in the PLANNED phase.
    pub create_migration(CreateMigrationRequest) -> CreateMigrationResponse;
    /// Reads a migration.
    pub migration(GetMigrationRequest) -> GetMigrationResponse;
    /// Lists a page of migrations by number. Each page is read at its own revision.
    pub migrations(ListMigrationsRequest) -> ListMigrationsResponse;
    /// Marks the member list as complete.
    pub seal_migration(SealMigrationRequest) -> SealMigrationResponse;
    /// Releases the first wave.
    pub start_migration(StartMigrationRequest) -> StartMigrationResponse;
    /// Releases the next wave.
    pub release_wave(ReleaseWaveRequest) -> ReleaseWaveResponse;
    /// Pauses a migration. No new moves start until it resumes.
    pub pause_migration(PauseMigrationRequest) -> PauseMigrationResponse;
    /// Resumes a paused migration.
    pub resume_migration(ResumeMigrationRequest) -> ResumeMigrationResponse;
    /// Cancels a migration before any member has moved.
    pub cancel_migration(CancelMigrationRequest) -> CancelMigrationResponse;
    /// Starts a rollback. Returns before the members are back at their sources.
    pub roll_back_migration(RollBackMigrationRequest) -> RollBackMigrationResponse;
    /// Starts a rollback with options, such as lookups that follow the devices.
    pub start_rollback(StartRollbackRequest) -> StartRollbackResponse;
    /// Predicts the effects of a rollback.
    pub plan_rollback(PlanRollbackRequest) -> PlanRollbackResponse;
    /// Replaces the nudge of an open migration.
    pub set_nudge(SetNudgeRequest) -> SetNudgeResponse;
    /// Completes a migration. It can no longer be rolled back.
    pub complete_migration(CompleteMigrationRequest) -> CompleteMigrationResponse;
    /// Deletes the record of a migration that has ended.
    pub forget_migration(ForgetMigrationRequest) -> ForgetMigrationResponse;
    /// Moves all devices off a hub or stamp.
    pub evacuate(EvacuateRequest) -> EvacuateResponse;
}

impl Client {
    /// Lists the members of a migration page by page, all pages at one revision, on one node.
    pub fn members(&self, request: v1::ListMembersRequest) -> MemberPages {
        MemberPages::new(self, request)
    }

    /// Stages a migration. Sends `chunks` in order, calls `on_response` for every response, and returns the
    /// last one. `chunks` must be empty if the migration selects its members instead of listing them.
    ///
    /// A broken stream fails with UNAVAILABLE and is not resumed. Send all chunks again: the server
    /// recognizes devices that are already members.
    pub async fn stage_migration(
        &self,
        start: v1::StageMigrationStart,
        chunks: mpsc::Receiver<v1::StageMigrationChunk>,
        on_response: impl FnMut(&v1::StageMigrationResponse),
    ) -> Result<v1::StageMigrationResponse, Error> {
        Callback::drive(on_response, |callback| self.start_staging(start, chunks, callback)).await
    }

    #[inline(never)]
    fn start_staging(
        &self,
        start: v1::StageMigrationStart,
        chunks: mpsc::Receiver<v1::StageMigrationChunk>,
        on_response: Callback<v1::StageMigrationResponse>,
    ) -> Pending<'_, v1::StageMigrationResponse> {
        Box::pin(self.run_staging(start, chunks, on_response))
    }

    async fn run_staging(
        &self,
        start: v1::StageMigrationStart,
        mut chunks: mpsc::Receiver<v1::StageMigrationChunk>,
        on_response: Callback<v1::StageMigrationResponse>,
    ) -> Result<v1::StageMigrationResponse, Error> {
        let (stream, node) = self.write_at(staging_write(start)).await?;
        let StagingStream { requests, mut responses } = stream.downcast()?;
        let mut requests = Some(requests);
        let mut last = None;
        loop {
            // Reserve capacity before taking a chunk, so that cancelling this branch cannot lose one.
            let ready = async {
                match &requests {
                    Some(requests) => requests.reserve().await.ok(),
                    None => std::future::pending().await,
                }
            };
            let next = async {
                let Some(permit) = ready.await else { return false };
                match chunks.recv().await {
                    Some(chunk) => {
                        permit.send(v1::StageMigrationRequest { message: Some(Message::Chunk(chunk)) });
                        true
                    }
                    None => false,
                }
            };
            let response = tokio::select! {
                was_sent = next => {
                    if !was_sent {
                        // The input has ended, or the server stopped reading. Its responses give the reason.
                        requests = None;
                    }
                    continue;
                }
                response = responses.message() => response,
            };
            match response {
                Ok(Some(response)) => {
                    self.observe_message(response.header.as_ref(), &node)?;
                    on_response.call(response.clone()).await;
                    last = Some(response);
                }
                Ok(None) => break,
                Err(status) => return Err(self.handle_stream_error(&status, &node)),
            }
        }
        last.ok_or_else(|| {
            let problem = format!("the staging stream to {} ended without a response", node.address);
            Error::Protocol { problem }
        })
    }

    /// Plans a migration without writing anything. Any node can serve the call, and it fails over.
    ///
    /// Each attempt calls `chunks` for the listed devices. It must yield none if the migration selects its
    /// members.
    pub async fn plan_migration(
        &self,
        start: v1::PlanMigrationStart,
        chunks: impl Fn() -> mpsc::Receiver<v1::StageMigrationChunk>,
    ) -> Result<v1::PlanMigrationResponse, Error> {
        self.choose_cluster().await?;
        let client = self.with_deadline(PLAN_TIMEOUT);
        let mut attempts = 0;
        loop {
            let node = self.nodes.any();
            attempts += 1;
            match client.send(CallKind::OnceAt(&node), plan_request(start.clone(), chunks())).await {
                Ok((response, _)) => {
                    self.observe_message(response.header(), &node)?;
                    return response.downcast();
                }
                Err(error)
                    if attempts >= self.nodes.address_count()
                        || !(error.is_unavailable() || error.is_tls_failure()) =>
                {
                    return Err(error);
                }
                Err(_) => {}
            }
        }
    }

    /// Updates the node's health after a stream failure and converts the status.
    fn handle_stream_error(&self, status: &tonic::Status, node: &Arc<Node>) -> Error {
        let attempt = AttemptError::from_status(status, &node.address);
        if attempt.unreachable {
            node.back_off();
        }
        // If the credential expired during the stream, a new stream can present the renewed one.
        if attempt.retry == RetryClass::Final && attempt.code != Code::Unauthenticated {
            return attempt.into_error();
        }
        self.nodes.forget_leader(node);
        Error::Refused { code: Code::Unavailable, reason: Box::new(attempt.reason) }
    }
}

fn plan_request(start: v1::PlanMigrationStart, chunks: mpsc::Receiver<v1::StageMigrationChunk>) -> Request {
    let messages = tokio_stream::once(PlanMessage::Start(start))
        .chain(ReceiverStream::new(chunks).map(PlanMessage::Chunk))
        .map(|message| v1::PlanMigrationRequest { message: Some(message) });
    let open = move |channel, metadata: tonic::Request<()>| async move {
        let mut service =
            MigrationServiceClient::new(channel).max_encoding_message_size(STAGE_CHUNK_BYTES_MAX);
        service.plan_migration(metadata.map(|()| messages)).await
    };
    Request::stream_once("PlanMigrationStart", open).retry_if_superseded()
}

/// A staging stream that the leader has accepted.
struct StagingStream {
    requests: mpsc::Sender<v1::StageMigrationRequest>,
    responses: Streaming<v1::StageMigrationResponse>,
}

impl HasHeader for StagingStream {}

fn staging_write(start: v1::StageMigrationStart) -> Write {
    Write {
        request_id: start.request_id.clone(),
        validate_only: start.validate_only,
        with_id: Box::new(move |id| {
            let start = v1::StageMigrationStart { request_id: id.to_owned(), ..start.clone() };
            Request::stream("StageMigrationStart", move |channel, metadata| {
                open_staging(channel, metadata.map(|()| start.clone()))
            })
        }),
    }
}

/// Sends only the start message, so that a redirect to the leader happens before any chunk is consumed.
async fn open_staging(
    channel: crate::Channel,
    start: tonic::Request<v1::StageMigrationStart>,
) -> Result<tonic::Response<StagingStream>, tonic::Status> {
    let (requests, queue) = mpsc::channel(STAGE_CHUNKS_AHEAD_MAX);
    let (metadata, _, start) = start.into_parts();
    let message = Some(Message::Start(start));
    // Cannot fail: the channel is empty and its receiver is alive.
    let _ = requests.try_send(v1::StageMigrationRequest { message });
    let mut stream = tonic::Request::new(ReceiverStream::new(queue));
    if let Some(actor) = metadata.get(ACTOR_KEY) {
        stream.metadata_mut().insert(ACTOR_KEY, actor.clone());
    }
    if let Some(actor) = metadata.get_bin(ACTOR_BINARY_HEADER) {
        stream.metadata_mut().insert_bin(ACTOR_BINARY_HEADER, actor.clone());
    }
    let mut service = MigrationServiceClient::new(channel).max_encoding_message_size(STAGE_CHUNK_BYTES_MAX);
    let responses = service.stage_migration(stream).await?;
    Ok(responses.map(|responses| StagingStream { requests, responses }))
}
