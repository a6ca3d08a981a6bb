//! The request type of the middleware stack.

use std::sync::Arc;

use http::Request;
use tokio::time::Instant;

use super::budget::Account;
use super::method::Method;
use super::send::Backlog;

/// A request and the context that all layers share.
#[derive(Debug)]
pub struct Call<B> {
    pub method: Method,
    /// Time at which the headers were read.
    pub arrived: Instant,
    /// The account of its connection.
    pub account: Arc<Account>,
    /// Unsent responses, if the call is a bidirectional stream.
    pub backlog: Option<Arc<Backlog>>,
    /// Estimated memory of the message, once a unary request has arrived.
    pub cost: usize,
    pub request: Request<B>,
}

impl<B> Call<B> {
    /// Classifies a request that has just arrived.
    pub fn new(request: Request<B>, account: Arc<Account>) -> Self {
        let method = Method::find(request.uri().path());
        let arrived = Instant::now();
        account.record_call(arrived);
        let backlog = (method.client_streams && !method.is_upload()).then(Arc::default);
        Self { method, arrived, account, backlog, cost: 0, request }
    }
}
