//! `berth console`: serves the web console on loopback, for browsers that have no credentials for the cluster.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use berth_client::{Channel, Credentials, v1};
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;
use berth_commands::signals::Signals;
use berth_edge::accept_loop;
use berth_host::net::TcpListener;
use berth_proto::method::WATCH;
use berth_web::{AllowedHosts, Transport};
use bytes::Bytes;
use clap::Args;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use crate::backup::refused;

const CONNECTIONS_MAX: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Flags of `berth console`.
#[derive(Debug, Args)]
#[command(
    after_help = "Anyone on this machine who knows the printed address acts with this command's credentials."
)]
pub(crate) struct ConsoleArgs {
    /// Port on 127.0.0.1; 0 selects a free one
    #[arg(long, default_value_t = 0)]
    port: u16,
}

pub(crate) async fn run(common: &GlobalArgs, args: ConsoleArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let caller = common.client()?.who_am_i(v1::WhoAmIRequest {}).await?;
    let cluster = RemoteCluster(Arc::new(Connection {
        endpoints: common.endpoints.clone(),
        credentials: common.credentials()?,
        next: AtomicUsize::new(0),
        channel: Mutex::new(None),
    }));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port).into());
    let listener =
        listener.map_err(|e| refused(format!("cannot listen on port {}: {e}; change --port", args.port)))?;
    // The random path keeps out other users of this machine.
    let secret: [u8; 16] = ring::rand::generate(&ring::rand::SystemRandom::new()).map_err(refused)?.expose();
    let prefix = format!("/{:032x}", u128::from_be_bytes(secret));
    let mut signals = Signals::new().map_err(refused)?;
    let address = format!("http://{}{prefix}/console/", listener.local_addr()?);
    screen.print_note(&format!("Serving the console as {}. Press Ctrl-C to stop.", caller.name));
    match screen.format {
        berth_commands::screen::Format::Table => screen.print_text(&address)?,
        _ => screen.print_object(&serde_json::json!({ "url": address }))?,
    }
    screen.flush()?;

    let mut admit = move |stream, _, tasks: &mut JoinSet<()>| {
        if tasks.len() < CONNECTIONS_MAX {
            let (prefix, cluster) = (prefix.clone(), cluster.clone());
            let service =
                hyper::service::service_fn(move |request| serve(request, prefix.clone(), cluster.clone()));
            let mut http = hyper::server::conn::http1::Builder::new();
            tasks.spawn(
                http.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service).map(drop),
            );
        }
    };
    accept_loop::run(listener, signals.next().map(drop).boxed(), &mut admit).await;
    Ok(EXIT_DONE)
}

async fn serve(
    mut request: Request<Incoming>,
    prefix: String,
    cluster: RemoteCluster,
) -> Result<Response<Body>, !> {
    let path = request.uri().path_and_query().and_then(|path| path.as_str().strip_prefix(&prefix));
    let Some(uri) = path.filter(|path| path.starts_with('/')).and_then(|path| path.parse().ok()) else {
        let hint = Bytes::from_static(b"Open the full address that `berth console` printed.\n");
        let mut response = Response::new(Body::new(Full::new(hint)));
        *response.status_mut() = StatusCode::NOT_FOUND;
        return Ok(response);
    };
    *request.uri_mut() = uri;
    // These headers would reach the cluster, where a token outranks the operator's certificate.
    request.headers_mut().remove(http::header::AUTHORIZATION);
    request.headers_mut().remove(berth_auth::TOKEN_HEADER);
    Ok(berth_web::serve(request.map(Body::new), Arc::new(cluster), &AllowedHosts::default()).await)
}

/// Sends calls to one node, and moves to the next endpoint after a connection error.
#[derive(Clone)]
struct RemoteCluster(Arc<Connection>);

struct Connection {
    endpoints: Vec<String>,
    credentials: Credentials,
    next: AtomicUsize,
    channel: Mutex<Option<Channel>>,
}

impl Connection {
    async fn connect(&self) -> Result<Channel, String> {
        let mut problem = String::new();
        for _ in &self.endpoints {
            let endpoint = &self.endpoints[self.next.fetch_add(1, Ordering::Relaxed) % self.endpoints.len()];
            match Channel::connect(endpoint, self.credentials.clone(), CONNECT_TIMEOUT).await {
                Ok(connected) => return Ok(connected),
                Err(error) => problem = error.to_string(),
            }
        }
        Err(problem)
    }

    async fn channel(&self) -> Result<Channel, String> {
        match &mut *self.channel.lock().await {
            Some(channel) => Ok(channel.clone()),
            none => Ok(none.insert(self.connect().await?).clone()),
        }
    }

    async fn call(&self, request: Request<Bytes>) -> Result<Response<Body>, Status> {
        // A few stalled streams would fill the flow-control window of the shared connection, and block every page.
        let is_endless = request.uri().path() == WATCH && !request.headers().contains_key("grpc-timeout");
        let channel = if is_endless { self.connect().await } else { self.channel().await };
        let channel = channel.map_err(Status::unavailable)?;
        let response = channel.oneshot(request.map(|messages| Body::new(Full::new(messages)))).await;
        if response.is_err() {
            *self.channel.lock().await = None;
        }
        response.map_err(|error| {
            Status::unknown(format!(
                "the connection to the node failed ({error}); a change may have been applied"
            ))
        })
    }
}

impl Transport for RemoteCluster {
    fn call(&self, request: Request<Bytes>) -> BoxFuture<'static, Response<Body>> {
        let connection = Arc::clone(&self.0);
        Box::pin(async move { connection.call(request).await.unwrap_or_else(Status::into_http) })
    }
}
