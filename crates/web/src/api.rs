//! The HTTP/JSON API. Each module registers the routes of one topic.

mod call;
mod devices;
mod fleet;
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
use router::{Answer, Route, Router};

use crate::respond;
use crate::rpc::Rpc;

static ROUTER: LazyLock<Router> = LazyLock::new(|| Router::new(routes()));
static OPENAPI: LazyLock<Vec<u8>> = LazyLock::new(|| to_json(&openapi()));

fn routes() -> Vec<Route> {
    let topics = [
        lookups::routes(),
        devices::routes(),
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

fn get(path: &'static str) -> (Method, &'static str) {
    (Method::GET, path)
}

fn post(path: &'static str) -> (Method, &'static str) {
    (Method::POST, path)
}

fn put(path: &'static str) -> (Method, &'static str) {
    (Method::PUT, path)
}

fn delete(path: &'static str) -> (Method, &'static str) {
    (Method::DELETE, path)
}
