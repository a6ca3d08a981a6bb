//! Tests leader hints, retries, request IDs and resumed imports against mock nodes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

#[path = "resolver/status.rs"]
mod status;

use std::assert_matches;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_client::{ApiError, Client, Error, Options, linearizable, v1};
use berth_proto::error::LeaderHint;
use berth_proto::v1::cluster_service_server::ClusterServiceServer;
use berth_proto::v1::device_service_server::{DeviceService, DeviceServiceServer};
use berth_proto::v1::lookup_service_server::{LookupService, LookupServiceServer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};
use tower::Service;

#[derive(Clone)]
enum MockReply {
    Success,
    Reject(Box<ApiError>),
    /// Simulates a connection that breaks after the request was sent.
    Disconnect,
}

/// A server that replies from a script, then with `Success`.
#[derive(Clone, Default)]
struct CallNode {
    status: status::MockStatus,
    script: Arc<Mutex<VecDeque<MockReply>>>,
    /// Latency of each write.
    write_delay_ms: Arc<AtomicU64>,
    /// Request IDs of writes, in order.
    ids: Arc<Mutex<Vec<String>>>,
    /// Chunk numbers received, per import stream.
    chunks: Arc<Mutex<Vec<Vec<u64>>>>,
    /// Per stream, the number of chunks acknowledged before it breaks. Further streams do not break.
    breaks_after: Arc<Mutex<VecDeque<usize>>>,
    /// Closes each import stream as idle after this many chunks. 0 means never.
    closes_after: Arc<AtomicUsize>,
    /// The import ID of each stream.
    import_ids: Arc<Mutex<Vec<String>>>,
    /// Rejects the first import ID as expired, starting at this stream index and chunk number.
    expires_at: Arc<Mutex<Option<(usize, u64)>>>,
}

impl CallNode {
    fn with_script(script: impl IntoIterator<Item = MockReply>) -> Self {
        Self { script: Arc::new(Mutex::new(script.into_iter().collect())), ..Self::default() }
    }

    fn ids(&self) -> Vec<String> {
        self.ids.lock().unwrap().clone()
    }

    fn next<T>(&self, response: T) -> Result<Response<T>, Status> {
        match self.script.lock().unwrap().pop_front().unwrap_or(MockReply::Success) {
            MockReply::Success => Ok(Response::new(response)),
            MockReply::Reject(error) => Err((*error).into()),
            MockReply::Disconnect => Err(Status::unavailable("the connection broke")),
        }
    }

    async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address: SocketAddr = listener.local_addr().unwrap();
        let mock = self.clone();
        let router = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
            match request.uri().path().split('/').nth(1) {
                Some("berth.v1.DeviceService") => DeviceServiceServer::new(mock.clone()).call(request),
                Some("berth.v1.ClusterService") => {
                    ClusterServiceServer::new(mock.status.clone()).call(request)
                }
                _ => LookupServiceServer::new(mock.clone()).call(request),
            }
        });
        let server =
            tonic::transport::Server::builder().serve_with_incoming(router, TcpListenerStream::new(listener));
        tokio::spawn(server);
        address.to_string()
    }
}

fn header(revision: u64) -> Option<v1::ResponseHeader> {
    let token = format!("at-{revision}").into_bytes().into();
    Some(v1::ResponseHeader { token, revision, ..Default::default() })
}

#[tonic::async_trait]
impl DeviceService for CallNode {
    async fn assign(
        &self,
        request: Request<v1::AssignRequest>,
    ) -> Result<Response<v1::AssignResponse>, Status> {
        self.ids.lock().unwrap().push(request.into_inner().request_id);
        tokio::time::sleep(Duration::from_millis(self.write_delay_ms.load(Ordering::Relaxed))).await;
        self.next(v1::AssignResponse { header: header(9), epoch: 9, created: true, ..Default::default() })
    }

    async fn batch_assign(
        &self,
        _: Request<v1::BatchAssignRequest>,
    ) -> Result<Response<v1::BatchAssignResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn get(&self, _: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListResponse>, Status> {
        let is_first = request.into_inner().page_token.is_empty();
        let next_page_token = if is_first { "second".to_owned() } else { String::new() };
        self.next(v1::ListResponse { header: header(3), next_page_token, ..Default::default() })
    }

    async fn remove(&self, _: Request<v1::RemoveRequest>) -> Result<Response<v1::RemoveResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    type ImportStream = ReceiverStream<Result<v1::ImportResponse, Status>>;

    async fn import(
        &self,
        request: Request<Streaming<v1::ImportRequest>>,
    ) -> Result<Response<Self::ImportStream>, Status> {
        let mut messages = request.into_inner();
        let (responses, stream) = mpsc::channel(8);
        let breaks_after = self.breaks_after.lock().unwrap().pop_front();
        let stream_index = {
            let mut chunks = self.chunks.lock().unwrap();
            chunks.push(Vec::new());
            chunks.len() - 1
        };
        let chunks = Arc::clone(&self.chunks);
        let closes_after = self.closes_after.load(Ordering::Relaxed);
        let (import_ids, expires_at) = (Arc::clone(&self.import_ids), *self.expires_at.lock().unwrap());
        tokio::spawn(async move {
            let mut count = 0;
            while let Ok(Some(message)) = messages.message().await {
                let chunk = match message.message {
                    Some(v1::import_request::Message::Chunk(chunk)) => chunk,
                    Some(v1::import_request::Message::Start(start)) => {
                        import_ids.lock().unwrap().push(start.import_id);
                        continue;
                    }
                    None => continue,
                };
                let is_first_id = {
                    let ids = import_ids.lock().unwrap();
                    ids.first() == ids.last()
                };
                if is_first_id
                    && expires_at.is_some_and(|(stream, chunk_no)| {
                        stream_index >= stream && chunk.chunk_no >= chunk_no
                    })
                {
                    let expired = berth_core::Rejection::RequestIdExpired {
                        request_id: "0190".to_owned(),
                        made: berth_core::Timestamp(1),
                        kept_since: berth_core::Timestamp(2),
                    };
                    let _ = responses.send(Err(ApiError::Rejected(expired).into())).await;
                    return;
                }
                chunks.lock().unwrap()[stream_index].push(chunk.chunk_no);
                count += 1;
                if breaks_after.is_some_and(|after| count > after) {
                    let _ = responses.send(Err(Status::unavailable("the connection broke"))).await;
                    return;
                }
                let created = chunk.rows.len() as u64;
                let ack = v1::ImportResponse { chunk_no: chunk.chunk_no, created, ..Default::default() };
                if responses.send(Ok(ack)).await.is_err() {
                    return;
                }
                if count == closes_after {
                    let idle = ApiError::DeadlineExceeded { waiting_for: "nothing moved".to_owned() };
                    let _ = responses.send(Err(idle.into())).await;
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    type ExportStream = ReceiverStream<Result<v1::ExportResponse, Status>>;

    async fn export(&self, _: Request<v1::ExportRequest>) -> Result<Response<Self::ExportStream>, Status> {
        let (responses, stream) = mpsc::channel(1);
        // Omit the final message that marks the export as complete.
        responses.send(Ok(v1::ExportResponse::default())).await.unwrap();
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[tonic::async_trait]
impl LookupService for CallNode {
    async fn lookup(&self, _: Request<v1::LookupRequest>) -> Result<Response<v1::LookupResponse>, Status> {
        let found = v1::LookupResult { hub: "h.x".to_owned(), ..Default::default() };
        let result = Some(v1::lookup_response::Result::Found(found));
        self.next(v1::LookupResponse { header: header(5), result })
    }

    async fn batch_lookup(
        &self,
        _: Request<v1::BatchLookupRequest>,
    ) -> Result<Response<v1::BatchLookupResponse>, Status> {
        Ok(Response::new(v1::BatchLookupResponse::default()))
    }

    type LookupStreamStream = ReceiverStream<Result<v1::LookupStreamResponse, Status>>;

    async fn lookup_stream(
        &self,
        request: Request<Streaming<v1::LookupStreamRequest>>,
    ) -> Result<Response<Self::LookupStreamStream>, Status> {
        let mut messages = request.into_inner();
        let (responses, stream) = mpsc::channel(4);
        tokio::spawn(async move {
            while let Ok(Some(message)) = messages.message().await {
                let response = v1::lookup_stream_response::Result::Answer(v1::LookupResponse::default());
                let response = v1::LookupStreamResponse { tag: message.tag, result: Some(response) };
                if responses.send(Ok(response)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn lookup_route(
        &self,
        _: Request<v1::LookupRouteRequest>,
    ) -> Result<Response<v1::LookupRouteResponse>, Status> {
        Err(Status::unimplemented("not mocked"))
    }

    async fn report(&self, _: Request<v1::ReportRequest>) -> Result<Response<v1::ReportResponse>, Status> {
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

fn assign() -> v1::AssignRequest {
    let assignment = v1::DeviceAssignment { device_id: "a".to_owned(), ..Default::default() };
    v1::AssignRequest { assignment: Some(assignment), ..Default::default() }
}

fn not_leader(address: &str) -> MockReply {
    let leader = LeaderHint { node_id: 2, name: "n2".to_owned(), address: address.to_owned() };
    MockReply::Reject(Box::new(ApiError::NotLeader { leader: Some(leader) }))
}

#[tokio::test]
async fn write_follows_hint_and_remembers_leader() {
    let leader = CallNode::default();
    let leader_address = leader.serve().await;
    let follower = CallNode::with_script(vec![not_leader(&leader_address); 8]);
    let client = client(&[&follower.serve().await]);
    client.assign(assign()).await.unwrap();
    client.assign(assign()).await.unwrap();
    assert_eq!(follower.ids().len(), 1, "the second write knows the leader");
    assert_eq!(leader.ids().len(), 2);
    assert_eq!(leader.ids()[0], follower.ids()[0], "a redirected write keeps its request ID");
    assert_eq!(client.token().unwrap(), b"at-9");
}

#[tokio::test]
async fn write_ignores_hint_to_another_cluster() {
    let foreign = CallNode::default();
    foreign.status.cluster.store(1, Ordering::SeqCst);
    let follower = CallNode::with_script(vec![not_leader(&foreign.serve().await); 2]);
    client(&[&follower.serve().await]).assign(assign()).await.unwrap();
    assert_eq!((follower.ids().len(), foreign.ids().len()), (3, 0));
}

#[tokio::test]
async fn write_avoids_an_address_that_has_passed_to_another_cluster() {
    let leader = CallNode::default();
    let follower = CallNode::with_script([not_leader(&leader.serve().await)]);
    let client = client(&[&follower.serve().await]);
    client.assign(assign()).await.unwrap();
    leader.status.cluster.store(1, Ordering::SeqCst);
    // The client trusts an address for one second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    client.assign(assign()).await.unwrap();
    assert_eq!((follower.ids().len(), leader.ids().len()), (2, 1));
}

#[tokio::test]
async fn short_deadline_keeps_known_leader() {
    let leader = CallNode::default();
    let leader_address = leader.serve().await;
    let follower = CallNode::with_script(vec![not_leader(&leader_address); 8]);
    let client = client(&[&follower.serve().await]);
    client.assign(assign()).await.unwrap();
    leader.write_delay_ms.store(100, Ordering::Relaxed);
    client.with_deadline(Duration::from_millis(10)).assign(assign()).await.unwrap_err();
    client.assign(assign()).await.unwrap();
    assert_eq!(follower.ids().len(), 1, "the leader is still known");
}

#[tokio::test]
async fn write_fails_over_from_partitioned_leader() {
    let (old, new) = (CallNode::default(), CallNode::default());
    let (old_address, new_address) = (old.serve().await, new.serve().await);
    new.script.lock().unwrap().push_back(not_leader(&old_address));
    let client = client(&[&old_address, &new_address]);
    while old.ids().is_empty() {
        client.assign(assign()).await.unwrap();
    }
    let no_quorum = ApiError::NoQuorum { cause: "peers are unreachable".to_owned() };
    old.script.lock().unwrap().extend(vec![MockReply::Reject(Box::new(no_quorum)); 100]);
    client.assign(assign()).await.unwrap();
    let refused = old.ids().len();
    assert!(refused <= 3, "{refused}");
    client.assign(assign()).await.unwrap();
    assert_eq!(old.ids().len(), refused, "the new leader is known");
}

#[tokio::test]
async fn hint_to_dead_leader_costs_no_attempt() {
    // No other test listens on this host.
    let gone = TcpListener::bind("127.1.0.1:0").await.unwrap();
    let dead = gone.local_addr().unwrap().to_string();
    drop(gone);
    let follower = CallNode::with_script(vec![not_leader(&dead); 5]);
    client(&[&follower.serve().await]).assign(assign()).await.unwrap();
    assert_eq!(follower.ids().len(), 6);
}

#[tokio::test]
async fn write_survives_election() {
    let no_quorum = ApiError::NoQuorum { cause: "no leader is known".to_owned() };
    let node = CallNode::with_script(vec![MockReply::Reject(Box::new(no_quorum)); 60]);
    let options = Options { backoff_max: Duration::from_millis(5), ..Options::default() };
    let client = Client::connect(&[&node.serve().await], options).unwrap();
    client.assign(assign()).await.unwrap();
    assert_eq!(node.ids().len(), 61);
}

#[tokio::test]
async fn circular_leader_hints_stop_at_attempt_limit() {
    let (a, b) = (CallNode::default(), CallNode::default());
    let (address_a, address_b) = (a.serve().await, b.serve().await);
    a.script.lock().unwrap().extend(vec![not_leader(&address_b); 100]);
    b.script.lock().unwrap().extend(vec![not_leader(&address_a); 100]);
    let error = client(&[&address_a, &address_b]).assign(assign()).await.unwrap_err();
    assert_matches!(error.api_error(), Some(ApiError::NotLeader { .. }), "{error}");
    assert!(error.is_unavailable());
    assert_eq!(a.ids().len() + b.ids().len(), 6);
}

#[tokio::test]
async fn unknown_outcome_retries_with_same_request_id() {
    let node = CallNode::with_script([MockReply::Disconnect, MockReply::Disconnect]);
    let client = client(&[&node.serve().await]);
    client.assign(assign()).await.unwrap();
    let ids = node.ids();
    assert_eq!(ids.len(), 3);
    assert!(ids.iter().all(|id| *id == ids[0] && !id.is_empty()));

    node.script.lock().unwrap().extend(vec![MockReply::Disconnect; 6]);
    let error = client.assign(assign()).await.unwrap_err();
    let Error::OutcomeUnknown { request_id, .. } = &error else { panic!("{error}") };
    assert_eq!(Some(request_id), node.ids().last());
    assert!(error.to_string().contains(request_id.as_str()));
}

/// A node with a full disk rejects the retry without checking whether the first attempt was applied.
#[tokio::test]
async fn outcome_stays_unknown_after_disk_full_rejection() {
    let full = || MockReply::Reject(Box::new(ApiError::DiskFull { free_bytes: 1, needed_bytes: 2 }));
    let node = CallNode::with_script([MockReply::Disconnect, full()]);
    let client = client(&[&node.serve().await]);
    let error = client.assign(assign()).await.unwrap_err();
    let Error::OutcomeUnknown { request_id, .. } = &error else { panic!("{error}") };
    assert_eq!(Some(request_id), node.ids().first());
    node.script.lock().unwrap().push_back(full());
    let error = client.assign(assign()).await.unwrap_err();
    assert_matches!(error, Error::Refused { .. }, "no earlier attempt had an unknown outcome: {error}");
}

#[tokio::test]
async fn read_skips_corrupt_node() {
    let damaged = MockReply::Reject(Box::new(ApiError::DataLoss { correlation_id: "a".to_owned() }));
    let nodes = [CallNode::with_script([damaged.clone()]), CallNode::default()];
    let client = client(&[&nodes[0].serve().await, &nodes[1].serve().await]);
    for _ in 0..4 {
        client.lookup("d", linearizable()).await.unwrap();
    }
}

/// Serves connections that end with `GOAWAY ENHANCE_YOUR_CALM` when their first request arrives.
async fn serve_goaway() -> String {
    const HEADERS: u8 = 1;
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const GOAWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 11];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(&SETTINGS).await?;
                // The client's preface.
                stream.read_exact(&mut [0; 24]).await?;
                let mut header = [0; 9];
                while header[3] != HEADERS {
                    stream.read_exact(&mut header).await?;
                    let length = u16::from_be_bytes([header[1], header[2]]);
                    stream.read_exact(&mut vec![0; length.into()]).await?;
                }
                stream.write_all(&GOAWAY).await?;
                stream.read_to_end(&mut Vec::new()).await
            });
        }
    });
    address
}

#[tokio::test]
async fn read_skips_node_that_closes_with_enhance_your_calm() {
    let client = client(&[&serve_goaway().await, &CallNode::default().serve().await]);
    for _ in 0..4 {
        client.lookup("d", linearizable()).await.unwrap();
    }
}

#[tokio::test]
async fn write_that_meets_enhance_your_calm_has_unknown_outcome() {
    let error = client(&[&serve_goaway().await]).assign(assign()).await.unwrap_err();
    assert_matches!(error, Error::OutcomeUnknown { .. });
}

fn expired(kept_since: u64) -> MockReply {
    let rejection = berth_core::Rejection::RequestIdExpired {
        request_id: "00000000-0000-7000-8000-000000000000".to_owned(),
        made: berth_core::Timestamp(1),
        kept_since: berth_core::Timestamp(kept_since),
    };
    MockReply::Reject(Box::new(ApiError::Rejected(rejection)))
}

#[tokio::test]
async fn expired_request_id_is_replaced() {
    let future_ms = 4_000_000_000_000;
    let node = CallNode::with_script([expired(future_ms)]);
    let client = client(&[&node.serve().await]);
    client.assign(assign()).await.unwrap();
    let ids = node.ids();
    assert_ne!(ids[0], ids[1]);
    let time = u64::from_str_radix(&ids[1].replace('-', "")[..12], 16).unwrap();
    assert!(time > future_ms, "the new ID uses the cluster's time");

    // After an unknown outcome, a new ID could apply the write twice.
    node.script.lock().unwrap().extend([MockReply::Disconnect, expired(future_ms)]);
    let error = client.assign(assign()).await.unwrap_err();
    assert_matches!(error, Error::OutcomeUnknown { .. });
    // The client never replaces an ID that the caller chose.
    node.script.lock().unwrap().push_back(expired(future_ms));
    let chosen = v1::AssignRequest { request_id: ids[0].clone(), ..assign() };
    let error = client.assign(chosen).await.unwrap_err();
    assert_matches!(error, Error::Refused { .. });
}

#[tokio::test]
async fn final_rejection_is_not_retried() {
    let unknown = ApiError::Rejected(berth_core::Rejection::DeviceUnknown { device: "a".to_owned() });
    let node = CallNode::with_script([MockReply::Reject(Box::new(unknown))]);
    let error = client(&[&node.serve().await]).assign(assign()).await.unwrap_err();
    assert!(error.is_not_found(), "{error}");
    assert_eq!(node.ids().len(), 1);
}

#[tokio::test]
async fn read_skips_unreachable_and_lagging_nodes() {
    let behind = ApiError::ReplicaBehind { asked: "7".to_owned(), actual: "5".to_owned() };
    let slow = CallNode::with_script(vec![MockReply::Reject(Box::new(behind)); 100]);
    let good = CallNode::default();
    let client = client(&["127.0.0.1:1", &slow.serve().await, &good.serve().await]);
    for _ in 0..6 {
        let response = client.lookup("a", linearizable()).await.unwrap();
        assert_matches!(response.result, Some(v1::lookup_response::Result::Found(_)));
    }
    assert_eq!(client.token().unwrap(), b"at-5");
}

#[tokio::test]
async fn unavailable_error_lists_addresses() {
    let error = client(&["127.0.0.1:1"]).lookup("a", None).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    assert!(error.to_string().contains("127.0.0.1:1"), "{error}");
    let error = client(&["127.0.0.1:1"]).assign(assign()).await.unwrap_err();
    assert_matches!(
        error,
        Error::Unavailable { .. },
        "a write that was never sent has a known outcome: {error}"
    );
}

#[tokio::test]
async fn import_resumes_after_last_acknowledged_chunk() {
    let node = CallNode::default();
    node.breaks_after.lock().unwrap().extend([3, 0, 5]);
    let client = client(&[&node.serve().await]);
    let chunks = ten_chunks();
    let mut acks = Vec::new();
    let totals =
        client.import(v1::ImportStart::default(), chunks, |ack| acks.push(ack.chunk_no)).await.unwrap();
    assert_eq!(acks, (1..=10).collect::<Vec<u64>>());
    assert_eq!((totals.created, totals.chunks, totals.stopped), (30, 10, false));
    let streams = node.chunks.lock().unwrap().clone();
    assert_eq!(streams.len(), 4);
    assert_eq!(streams[1].first(), Some(&4), "chunks 1 to 3 were acknowledged");
}

/// Yields ten chunks of three rows.
fn ten_chunks() -> mpsc::Receiver<v1::ImportChunk> {
    let (sender, chunks) = mpsc::channel(2);
    tokio::spawn(async move {
        for chunk_no in 1..=10 {
            let rows = vec![v1::DeviceAssignment::default(); 3];
            if sender.send(v1::ImportChunk { chunk_no, rows, ..Default::default() }).await.is_err() {
                return;
            }
        }
    });
    chunks
}

#[tokio::test]
async fn import_with_slow_source_survives_idle_closes() {
    let node = CallNode::default();
    node.closes_after.store(1, Ordering::Relaxed);
    let options = Options { attempts_max: 1, ..Options::default() };
    let client = Client::connect(&[node.serve().await], options).unwrap();
    let (sender, chunks) = mpsc::channel(1);
    let acked = Arc::new(tokio::sync::Semaphore::new(1));
    let waits = Arc::clone(&acked);
    tokio::spawn(async move {
        for chunk_no in 1..=10 {
            waits.acquire().await.unwrap().forget();
            tokio::time::sleep(Duration::from_millis(20)).await;
            let chunk = v1::ImportChunk { chunk_no, ..Default::default() };
            sender.send(chunk).await.unwrap();
        }
    });
    // With `attempts_max: 1`, the import would fail if an idle close counted as a failed attempt.
    let totals = client.import(v1::ImportStart::default(), chunks, |_| acked.add_permits(1)).await.unwrap();
    assert_eq!(totals.chunks, 10);
}

#[tokio::test]
async fn import_continues_with_new_id_after_expiry() {
    let node = CallNode::default();
    *node.expires_at.lock().unwrap() = Some((0, 4));
    let client = client(&[&node.serve().await]);
    let totals = client.import(v1::ImportStart::default(), ten_chunks(), |_| ()).await.unwrap();
    assert_eq!((totals.created, totals.chunks), (30, 10));
    let ids = node.import_ids.lock().unwrap().clone();
    assert!(ids.len() == 2 && ids[0] != ids[1], "{ids:?}");
    assert_eq!(node.chunks.lock().unwrap()[1].first(), Some(&4), "chunks 1 to 3 were acknowledged");
}

#[tokio::test]
async fn import_with_unknown_outcome_keeps_expired_id() {
    let node = CallNode::default();
    *node.expires_at.lock().unwrap() = Some((1, 1));
    node.breaks_after.lock().unwrap().push_back(0);
    let client = client(&[&node.serve().await]);
    let error = client.import(v1::ImportStart::default(), ten_chunks(), |_| ()).await.unwrap_err();
    assert_matches!(
        error.api_error(),
        Some(ApiError::Rejected(berth_core::Rejection::RequestIdExpired { .. })),
        "{error}"
    );
}

#[tokio::test]
async fn resumed_import_fails_on_expired_id() {
    let node = CallNode::default();
    *node.expires_at.lock().unwrap() = Some((0, 1));
    let client = client(&[&node.serve().await]);
    let start = v1::ImportStart { import_id: client.new_request_id(), ..Default::default() };
    let error = client.resume_import(start, ten_chunks(), |_| ()).await.unwrap_err();
    assert_matches!(
        error.api_error(),
        Some(ApiError::Rejected(berth_core::Rejection::RequestIdExpired { .. })),
        "{error}"
    );
    assert_eq!(node.import_ids.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn list_paginates_and_truncated_export_fails() {
    let node = CallNode::default();
    let client = client(&[&node.serve().await]);
    let mut pages = client.list(v1::ListRequest::default());
    assert_eq!(pages.next().await.unwrap().unwrap().next_page_token, "second");
    assert!(pages.next().await.unwrap().is_some());
    assert!(pages.next().await.unwrap().is_none());

    let mut parts = client.export(v1::ExportRequest::default()).await.unwrap();
    assert!(parts.next().await.unwrap().is_some());
    let error = parts.next().await.unwrap_err();
    assert_matches!(error, Error::Protocol { .. });
}

#[tokio::test]
async fn lookup_stream_responds_to_every_tag() {
    let node = CallNode::default();
    let client = client(&[&node.serve().await]);
    let mut stream = client.lookup_stream().await.unwrap();
    for tag in 0..10 {
        assert!(stream.send(tag, v1::LookupRequest::default()).await);
    }
    stream.finish();
    let mut tags = Vec::new();
    while let Some(response) = stream.next().await.unwrap() {
        tags.push(response.tag);
    }
    tags.sort_unstable();
    assert_eq!(tags, (0..10).collect::<Vec<u64>>());
}
