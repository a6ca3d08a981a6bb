//! The HTTP/JSON API. Each module registers the routes of one topic.

mod call;
mod devices;
mod fleet;
mod history;
mod lookups;
mod migration_actions;
mod migrations;
mod openapi;
mod reconcile;
mod reply;
mod router;

use std::sync::LazyLock;

use http::{Method, Request, StatusCode};
use tonic::body::Body;

pub use openapi::openapi;
pub(crate) use reply::{query_with_token, to_json};
use router::{Answer, Endpoint, Route, Router};

use crate::respond;
use crate::rpc::Rpc;

static ROUTER: LazyLock<Router> = LazyLock::new(|| Router::new(routes()));
static OPENAPI: LazyLock<Vec<u8>> = LazyLock::new(|| to_json(&openapi()));

fn routes() -> Vec<Route> {
    let topics = [
        lookups::routes(),
        devices::routes(),
        history::routes(),
        migrations::routes(),
        migration_actions::routes(),
        fleet::routes(),
        reconcile::routes(),
    ];
    topics.into_iter().flatten().collect()
}

pub(crate) async fn serve(request: Request<Body>, rpc: Rpc) -> Answer {
    if request.uri().path() == "/v1/openapi.json" && request.method().is_safe() {
        return Ok(respond(StatusCode::OK, "application/json", OPENAPI.as_slice()));
    }
    ROUTER.serve(request, rpc).await
}

/// Returns the call that a request intends, unless it is a GET or has no route.
pub(crate) fn intended_call(request: &Request<Body>) -> Option<&'static str> {
    if request.method().is_safe() { None } else { ROUTER.intended_call(request) }
}

fn get(path: &'static str) -> Endpoint {
    (Method::GET, path, None)
}

fn post(path: &'static str, call: &'static str) -> Endpoint {
    (Method::POST, path, Some(call))
}

fn put(path: &'static str, call: &'static str) -> Endpoint {
    (Method::PUT, path, Some(call))
}

fn delete(path: &'static str, call: &'static str) -> Endpoint {
    (Method::DELETE, path, Some(call))
}
