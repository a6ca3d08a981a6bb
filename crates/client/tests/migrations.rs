//! Tests staging streams, migration commands, member pages and plans against mock nodes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

#[path = "resolver/status.rs"]
mod status;

use std::assert_matches;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_client::{ApiError, Client, Error, Options, v1};
use berth_proto::error::LeaderHint;
use berth_proto::v1::cluster_service_server::ClusterServiceServer;
use berth_proto::v1::migration_service_server::{MigrationService, MigrationServiceServer};
use berth_proto::v1::plan_migration_request::Message as PlanMessage;
use berth_proto::v1::stage_migration_request::Message;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::Service;

/// Enough chunks to exceed all buffers.
const CHUNKS: usize = 200;

/// A server that returns scripted errors, then succeeds.
#[derive(Clone, Default)]
struct MigrationNode {
    errors: Arc<Mutex<VecDeque<Status>>>,
    /// Request IDs received, in order. List calls record their page token, and plans their routes.
    ids: Arc<Mutex<Vec<String>>>,
    /// Chunks received on all streams.
    chunks: Arc<AtomicUsize>,
    /// Breaks each stream after this many chunks. 0 means never.
    breaks_after: usize,
    /// Ends each stream cleanly after this many chunks, as on a rejected device. 0 means never.
    ends_after: usize,
}

impl MigrationNode {
    fn with_errors(errors: impl IntoIterator<Item = ApiError>) -> Self {
        let errors = errors.into_iter().map(Status::from).collect();
        Self { errors: Arc::new(Mutex::new(errors)), ..Self::default() }
    }

    fn ids(&self) -> Vec<String> {
        self.ids.lock().unwrap().clone()
    }

    fn next(&self, id: String) -> Result<(), Status> {
        self.ids.lock().unwrap().push(id);
        self.errors.lock().unwrap().pop_front().map_or(Ok(()), Err)
    }

    async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mock = self.clone();
        let router = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
            match request.uri().path().starts_with("/berth.v1.ClusterService/") {
                true => ClusterServiceServer::new(status::MockStatus::default()).call(request),
                false => MigrationServiceServer::new(mock.clone()).call(request),
            }
        });
        let server =
            tonic::transport::Server::builder().serve_with_incoming(router, TcpListenerStream::new(listener));
        tokio::spawn(server);
        address.to_string()
    }

    /// Acknowledges chunks until the stream ends or reaches a configured limit.
    async fn receive_chunks(
        self,
        mut messages: Streaming<v1::StageMigrationRequest>,
        responses: mpsc::Sender<Result<v1::StageMigrationResponse, Status>>,
    ) {
        let mut received = 0;
        while let Ok(Some(v1::StageMigrationRequest { message: Some(Message::Chunk(_)) })) =
            messages.message().await
        {
            self.chunks.fetch_add(1, Ordering::Relaxed);
            received += 1;
            if received == self.breaks_after as u64 {
                let _ = responses.send(Err(Status::unavailable("the connection broke"))).await;
                return;
            }
            let response = v1::StageMigrationResponse { received, ..Default::default() };
            if responses.send(Ok(response)).await.is_err() || received == self.ends_after as u64 {
                return;
            }
        }
        let migration = Some(v1::Migration { name: "migrations/1".to_owned(), ..Default::default() });
        let _ = responses
            .send(Ok(v1::StageMigrationResponse { received, migration, ..Default::default() }))
            .await;
    }
}

#[tonic::async_trait]
impl MigrationService for MigrationNode {
    async fn plan_migration(
        &self,
        request: Request<Streaming<v1::PlanMigrationRequest>>,
    ) -> Result<Response<v1::PlanMigrationResponse>, Status> {
        let mut messages = request.into_inner();
        let first = messages.message().await?.and_then(|first| first.message);
        let Some(PlanMessage::Start(start)) = first else { panic!("the start comes first: {first:?}") };
        self.next(format!("{:?}", start.spec.map(|spec| spec.routes)))?;
        let mut population = 0;
        while let Some(v1::PlanMigrationRequest { message: Some(PlanMessage::Chunk(_)) }) =
            messages.message().await?
        {
            self.chunks.fetch_add(1, Ordering::Relaxed);
            population += 1;
        }
        let plan = Some(v1::MigrationPlan { population, ..Default::default() });
        Ok(Response::new(v1::PlanMigrationResponse { plan, ..Default::default() }))
    }

    async fn start_migration(
        &self,
        request: Request<v1::StartMigrationRequest>,
    ) -> Result<Response<v1::StartMigrationResponse>, Status> {
        self.next(request.into_inner().request_id)?;
        Ok(Response::new(v1::StartMigrationResponse::default()))
    }

    type StageMigrationStream = ReceiverStream<Result<v1::StageMigrationResponse, Status>>;

    async fn stage_migration(
        &self,
        request: Request<Streaming<v1::StageMigrationRequest>>,
    ) -> Result<Response<Self::StageMigrationStream>, Status> {
        let mut messages = request.into_inner();
        let first = messages.message().await?.and_then(|first| first.message);
        let Some(Message::Start(start)) = first else { panic!("the start comes first: {first:?}") };
        self.next(start.request_id)?;
        let (responses, stream) = mpsc::channel(4);
        tokio::spawn(self.clone().receive_chunks(messages, responses));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn list_members(
        &self,
        request: Request<v1::ListMembersRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        let token = request.into_inner().page_token;
        self.next(token.clone())?;
        let next_page_token = if token.is_empty() { "second".to_owned() } else { String::new() };
        Ok(Response::new(v1::ListMembersResponse { next_page_token, ..Default::default() }))
    }

    type WatchMigrationStream = ReceiverStream<Result<v1::WatchMigrationResponse, Status>>;

    async fn watch_migration(
        &self,
        _: Request<v1::WatchMigrationRequest>,
    ) -> Result<Response<Self::WatchMigrationStream>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn create_migration(
        &self,
        _: Request<v1::CreateMigrationRequest>,
    ) -> Result<Response<v1::CreateMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn get_migration(
        &self,
        _: Request<v1::GetMigrationRequest>,
    ) -> Result<Response<v1::GetMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn list_migrations(
        &self,
        _: Request<v1::ListMigrationsRequest>,
    ) -> Result<Response<v1::ListMigrationsResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn seal_migration(
        &self,
        _: Request<v1::SealMigrationRequest>,
    ) -> Result<Response<v1::SealMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn release_wave(
        &self,
        _: Request<v1::ReleaseWaveRequest>,
    ) -> Result<Response<v1::ReleaseWaveResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn pause_migration(
        &self,
        _: Request<v1::PauseMigrationRequest>,
    ) -> Result<Response<v1::PauseMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn resume_migration(
        &self,
        _: Request<v1::ResumeMigrationRequest>,
    ) -> Result<Response<v1::ResumeMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn cancel_migration(
        &self,
        _: Request<v1::CancelMigrationRequest>,
    ) -> Result<Response<v1::CancelMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn roll_back_migration(
        &self,
        _: Request<v1::RollBackMigrationRequest>,
    ) -> Result<Response<v1::RollBackMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn complete_migration(
        &self,
        _: Request<v1::CompleteMigrationRequest>,
    ) -> Result<Response<v1::CompleteMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn forget_migration(
        &self,
        _: Request<v1::ForgetMigrationRequest>,
    ) -> Result<Response<v1::ForgetMigrationResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn evacuate(
        &self,
        _: Request<v1::EvacuateRequest>,
    ) -> Result<Response<v1::EvacuateResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }
}

fn client(endpoints: &[&str]) -> Client {
    let options = Options {
        backoff_first: Duration::from_millis(1),
        backoff_max: Duration::from_millis(5),
        attempts_max: 6,
        ..Options::default()
    };
    Client::connect(endpoints, options).unwrap()
}

fn not_leader(address: &str) -> ApiError {
    let leader = LeaderHint { node_id: 2, name: "n2".to_owned(), address: address.to_owned() };
    ApiError::NotLeader { leader: Some(leader) }
}

/// Returns a channel of chunks and a count of the chunks sent into it.
fn many_chunks() -> (mpsc::Receiver<v1::StageMigrationChunk>, Arc<AtomicUsize>) {
    let (sender, chunks) = mpsc::channel(1);
    let produced = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&produced);
    tokio::spawn(async move {
        for _ in 0..CHUNKS {
            // About as large as a full chunk of the longest IDs.
            let packed_device_ids = vec![7; 250_000].into();
            if sender.send(v1::StageMigrationChunk { packed_device_ids }).await.is_err() {
                return;
            }
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    (chunks, produced)
}

fn start() -> v1::StageMigrationStart {
    v1::StageMigrationStart { name: "migrations/1".to_owned(), ..Default::default() }
}

#[tokio::test]
async fn staging_finds_leader_before_sending_chunks() {
    let leader = MigrationNode::default();
    let follower = MigrationNode::with_errors([not_leader(&leader.serve().await)]);
    let client = client(&[&follower.serve().await]);
    let mut received = Vec::new();
    let (chunks, _) = many_chunks();
    let last =
        client.stage_migration(start(), chunks, |response| received.push(response.received)).await.unwrap();
    assert_eq!((last.received, last.migration.unwrap().name.as_str()), (CHUNKS as u64, "migrations/1"));
    assert_eq!(received.len(), CHUNKS + 1, "the callback gets every response, including the last");
    assert_eq!((follower.chunks.load(Ordering::Relaxed), leader.chunks.load(Ordering::Relaxed)), (0, CHUNKS));
    assert_eq!(follower.ids(), leader.ids(), "a redirected staging keeps its request ID");
}

#[tokio::test]
async fn staging_stops_reading_when_server_stops() {
    let node = MigrationNode { ends_after: 3, ..MigrationNode::default() };
    let client = client(&[&node.serve().await]);
    let (chunks, produced) = many_chunks();
    let last = client.stage_migration(start(), chunks, |_| ()).await.unwrap();
    assert_eq!((last.received, last.migration), (3, None));
    let produced = produced.load(Ordering::Relaxed);
    assert!(produced < CHUNKS, "all {produced} chunks were read");
}

#[tokio::test]
async fn broken_staging_is_unavailable_and_not_resumed() {
    let node = MigrationNode { breaks_after: 3, ..MigrationNode::default() };
    let client = client(&[&node.serve().await]);
    let (chunks, _) = many_chunks();
    let error = client.stage_migration(start(), chunks, |_| ()).await.unwrap_err();
    assert_matches!(error, Error::Refused { code: Code::Unavailable, .. });
    assert!(error.is_unavailable() && error.to_string().contains("the connection broke"), "{error}");
    assert_eq!(node.ids().len(), 1);
}

#[tokio::test]
async fn rejected_staging_returns_reason() {
    let unknown =
        berth_core::Rejection::Unknown { kind: berth_core::ObjectKind::Migration, name: "1".to_owned() };
    let node = MigrationNode::with_errors([ApiError::Rejected(unknown)]);
    let client = client(&[&node.serve().await]);
    let (_, no_chunks) = mpsc::channel(1);
    let error = client.stage_migration(start(), no_chunks, |_| ()).await.unwrap_err();
    assert!(error.is_not_found() && error.to_string().contains("migration `1`"), "{error}");
}

#[tokio::test]
async fn command_retries_with_same_request_id() {
    let node = MigrationNode::default();
    node.errors.lock().unwrap().push_back(Status::unavailable("the connection broke"));
    let client = client(&[&node.serve().await]);
    client.start_migration(v1::StartMigrationRequest::default()).await.unwrap();
    let ids = node.ids();
    assert_eq!(ids.len(), 2);
    assert!(ids[0] == ids[1] && !ids[0].is_empty(), "{ids:?}");
}

#[tokio::test]
async fn member_pages_come_from_one_node() {
    let (a, b) = (MigrationNode::default(), MigrationNode::default());
    let client = client(&[&a.serve().await, &b.serve().await]);
    let mut pages = client.members(v1::ListMembersRequest::default());
    while pages.next().await.unwrap().is_some() {}
    let mut requests = [a.ids(), b.ids()];
    requests.sort();
    assert_eq!(requests, [vec![], vec![String::new(), "second".to_owned()]]);
}

#[tokio::test]
async fn plan_fails_over_with_all_chunks() {
    let start = v1::PlanMigrationStart { spec: Some(v1::MigrationSpec::default()), ..Default::default() };
    let not_serving = ApiError::NotServing { state: "it is stopping".to_owned() };
    let (stopped, healthy) = (MigrationNode::with_errors(vec![not_serving; 9]), MigrationNode::default());
    let client = client(&[&stopped.serve().await, &healthy.serve().await]);
    let response = client.plan_migration(start.clone(), || many_chunks().0).await.unwrap();
    assert_eq!(response.plan.unwrap().population, CHUNKS as u64, "one node received every chunk");

    let unknown = berth_core::Rejection::Unknown { kind: berth_core::ObjectKind::Hub, name: "h".to_owned() };
    let node = MigrationNode::with_errors([ApiError::Rejected(unknown)]);
    let client = self::client(&[&node.serve().await]);
    let error = client.plan_migration(start, || many_chunks().0).await.unwrap_err();
    assert!(error.is_not_found() && error.to_string().contains("hub `h`"), "{error}");
    assert_eq!(node.ids().len(), 1, "a rejected plan is not retried");
}
