//! A client listener with a mock lookup service.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_proto::v1::lookup_request::Device;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::lookup_service_server::{LookupService, LookupServiceServer};
use berth_proto::v1::{
    BatchLookupRequest, BatchLookupResponse, LookupRequest, LookupResponse, LookupRouteRequest,
    LookupRouteResponse, LookupStreamRequest, LookupStreamResponse, ReportRequest, ReportResponse,
};
use futures_util::{Stream, StreamExt};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

use berth_edge::listener::{ClientEdge, Limits, Listener, ListenerSecurity, Services, listen};
use berth_server::health::Health;
use berth_server::metrics::Metrics;
use berth_server::web::Web;

pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub const LIMITS: Limits = Limits {
    lookups: 64,
    streams: 2,
    writes: 4,
    bulk: 2,
    admin: 2,
    connections: 16,
    connections_per_address: 16,
    buffer_bytes: 16 << 20,
};

/// The device ID selects the behaviour: `wait` blocks for a permit, `panic` panics, and any other ID
/// succeeds.
#[derive(Clone)]
pub struct MockLookups(pub Arc<Semaphore>);

pub struct TestListener {
    pub addr: SocketAddr,
    pub metrics: Arc<Metrics>,
    /// Each permit unblocks one waiting call.
    pub release: Arc<Semaphore>,
    stop: Option<oneshot::Sender<()>>,
    pub server: JoinHandle<()>,
}

impl TestListener {
    pub fn start(limits: Limits) -> Self {
        let listener = listen(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let addr = listener.local_addr().unwrap();
        let metrics = Metrics::new(SystemTime::UNIX_EPOCH);
        let release = Arc::new(Semaphore::new(0));
        let lookups = LookupServiceServer::new(MockLookups(Arc::clone(&release)));
        let services = Services::default().with(|| Some(lookups)).with(|| Some(Health::new().service()));
        let (stop, stopped) = oneshot::channel();
        let counted = Arc::clone(&metrics);
        let server = tokio::spawn(async move {
            let authenticator = berth_edge::access::Authenticator::new(None).unwrap();
            let access =
                berth_edge::listener::AccessControl::new(authenticator, None, false, Default::default());
            let stopped = async {
                let _ = stopped.await;
            };
            let security = ListenerSecurity { web: Some(Arc::new(Web::default())), ..Default::default() };
            let listener = Listener::new(listener, security);
            ClientEdge::new(&limits, &counted.registry, services, access, None)
                .serve(listener, Box::pin(stopped))
                .await;
        });
        Self { addr, metrics, release, stop: Some(stop), server }
    }

    pub fn stop(&mut self) {
        let _ = self.stop.take().unwrap().send(());
    }

    pub async fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.addr))
            .unwrap()
            .tcp_nodelay(true)
            .connect()
            .await
            .unwrap()
    }

    pub async fn client(&self) -> LookupServiceClient<Channel> {
        LookupServiceClient::new(self.channel().await)
    }

    /// Counts the completed calls to `path`, optionally only those with one status code.
    pub fn call_count(&self, path: &str, code: Option<&str>) -> u64 {
        let prefix = format!("rpc_server_call_duration_seconds_count{{rpc_method=\"{}\"", &path[1..]);
        let text = self.metrics.text().unwrap();
        text.lines()
            .filter_map(|line| line.strip_prefix(&prefix)?.rsplit_once(' '))
            .filter(|(labels, _)| code.is_none_or(|code| labels.contains(code)))
            .map(|(_, count)| count.parse::<u64>().unwrap())
            .sum()
    }

    /// Waits until the metrics contain `line`.
    pub async fn wait_for(&self, line: &str) {
        let polling = async {
            while !self.metrics.text().unwrap().lines().any(|actual| actual == line) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        if tokio::time::timeout(WAIT_TIMEOUT, polling).await.is_err() {
            panic!("timed out waiting for `{line}`; metrics:\n{}", self.metrics.text().unwrap());
        }
    }
}

pub fn device(id: &str) -> LookupRequest {
    LookupRequest { device: Some(Device::DeviceId(id.to_owned())), consistency: None, ..Default::default() }
}

#[tonic::async_trait]
impl LookupService for MockLookups {
    async fn lookup(&self, request: Request<LookupRequest>) -> Result<Response<LookupResponse>, Status> {
        match &request.get_ref().device {
            Some(Device::DeviceId(id)) if id == "wait" => self.0.acquire().await.unwrap().forget(),
            Some(Device::DeviceId(id)) if id == "panic" => panic!("injected panic"),
            _ => {}
        }
        Ok(Response::new(LookupResponse::default()))
    }

    async fn batch_lookup(
        &self,
        _: Request<BatchLookupRequest>,
    ) -> Result<Response<BatchLookupResponse>, Status> {
        self.0.acquire().await.unwrap().forget();
        Ok(Response::new(BatchLookupResponse::default()))
    }

    type LookupStreamStream = Pin<Box<dyn Stream<Item = Result<LookupStreamResponse, Status>> + Send>>;

    async fn lookup_stream(
        &self,
        request: Request<Streaming<LookupStreamRequest>>,
    ) -> Result<Response<Self::LookupStreamStream>, Status> {
        let responses = request.into_inner().map(|request| {
            let tag = request?.tag;
            assert_ne!(tag, 666, "injected panic");
            Ok(LookupStreamResponse { tag, result: None })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lookup_route(
        &self,
        _: Request<LookupRouteRequest>,
    ) -> Result<Response<LookupRouteResponse>, Status> {
        Err(Status::data_loss("a page is damaged"))
    }

    async fn report(&self, _: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        Ok(Response::new(ReportResponse::default()))
    }
}
