//! Serves a [`Resolver`] over HTTP on loopback, so that apps in any language share its failover, batching, fallbacks
//! and retry rules.
//!
//! The agent keeps no state for a call. Each response carries the call's history as an opaque `attempt`.
//!
//! It can therefore restart in the middle of a call, and the clients in `deploy/clients` hold no retry rule.
#![deny(clippy::disallowed_methods)]

mod documents;
mod errors;
mod failure;
mod routes;
mod watch;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_client::Resolver;
use berth_edge::accept_loop;
use berth_edge::failure_log::LineLimit;
use berth_frontend::buffers::{Buffers, with_small_reads};
use berth_frontend::certificates::{self, CertificateCollector};
use berth_frontend::connections::{Connections, Slot};
use berth_frontend::resolution::{self, ResolverCollector};
use berth_host::net::{TcpListener, TcpStream};
use futures_util::future::BoxFuture;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tokio::task::JoinSet;

/// Each connection runs one request at a time, so this also limits the calls in progress.
const CONNECTIONS_MAX: usize = 4_096;
/// Timeout for request headers, which is also the idle timeout.
const HEADER_TIMEOUT: Duration = Duration::from_secs(240);
/// Size of a connection's buffer. It fits the longest URL that hyper accepts.
const BUFFER_BYTES_MAX: usize = 66 * 1_024;

struct Agent {
    calls: Arc<Buffers>,
    /// Watches stay open, so they must not use the budget of lookups.
    watches: Arc<Buffers>,
    resolver: Resolver,
    is_ready: AtomicBool,
    metrics: Registry,
    failures: LineLimit,
}

/// Serves until `stop` completes, and then saves the cache file. Every route is safe to repeat, so open connections
/// are closed at once.
pub fn serve(listener: TcpListener, resolver: Resolver, stop: BoxFuture<'_, ()>) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        berth_edge::open_files::raise_limit();
        let resolver = resolver.with_reserve(routes::RESPONSE_TIME_MAX);
        let metrics = registry(Some(resolver.clone()));
        let calls = Buffers::new("bytes of the agent's requests and unread responses", 128 << 20);
        let watches = Buffers::new("bytes of the agent's watches", 256 << 20);
        let agent = Arc::new(Agent {
            calls,
            watches,
            resolver,
            is_ready: AtomicBool::new(false),
            metrics,
            failures: LineLimit::default(),
        });
        let connections = Connections::new(CONNECTIONS_MAX);
        let mut admit = |stream: TcpStream, peer: SocketAddr, tasks: &mut JoinSet<()>| {
            if let Some(slot) = connections.admit() {
                tasks.spawn(serve_connection(Arc::clone(&agent), stream, peer, slot));
            } else if let Some(omitted) = agent.failures.admit("refusal") {
                let omitted = (omitted > 0).then_some(omitted);
                tracing::warn!(omitted, "refused a connection, because {CONNECTIONS_MAX} are in use");
            }
        };
        let become_ready = async {
            resolution::wait_until_ready(&agent.resolver).await;
            agent.is_ready.store(true, Ordering::Relaxed);
            tracing::info!("the agent serves");
            std::future::pending().await
        };
        tokio::select! {
            _ = accept_loop::run(listener, stop, &mut admit) => {}
            () = become_ready => {}
            never = certificates::watch_client(agent.resolver.client()) => never,
        }
        resolution::save_cache(&agent.resolver).await;
    })
}

async fn serve_connection(agent: Arc<Agent>, stream: TcpStream, peer: SocketAddr, slot: Slot) {
    // Without this option, only the latency is worse.
    let _ = stream.set_nodelay(true);
    let stream = TokioIo::new(slot.usage.track(with_small_reads(stream)));
    let usage = slot.usage.clone();
    let service = hyper::service::service_fn(move |request| {
        let agent = Arc::clone(&agent);
        let usage = usage.clone();
        async move {
            let call = usage.begin_call().await;
            Ok::<_, !>(call.until_end_of(routes::serve(agent, peer.ip().to_string(), request).await))
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(BUFFER_BYTES_MAX);
    tokio::select! {
        biased;
        () = slot.replaced() => {}
        _ = http.serve_connection(stream, service) => {}
    }
}

fn registry(resolver: Option<Resolver>) -> Registry {
    let mut registry = Registry::default();
    registry.register(
        "berth_build",
        "Build information",
        Info::new([("version", env!("CARGO_PKG_VERSION"))]),
    );
    let client = resolver.as_ref().and_then(|resolver| resolver.client().tls().cloned());
    registry.register_collector(Box::new(CertificateCollector {
        gateway: None,
        client,
        is_example: resolver.is_none(),
    }));
    registry.register_collector(Box::new(ResolverCollector::new("agent", resolver)));
    registry
}

fn metrics_text(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = prometheus_client::encoding::text::encode(&mut text, registry);
    text
}

/// Returns OpenMetrics text with a sample of every agent metric, for the reference page.
#[doc(hidden)]
pub fn example_metrics() -> String {
    metrics_text(&registry(None))
}
