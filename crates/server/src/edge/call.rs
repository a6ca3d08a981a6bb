//! A request as the layers see it.

use std::sync::Arc;

use http::Request;
use tokio::time::Instant;
use tonic::transport::server::TcpConnectInfo;

use super::budget::Account;
use super::method::{Method, Methods};
use super::send::Backlog;

/// A request and the context that all layers share.
#[derive(Debug)]
pub struct Call<B> {
    /// Which method it calls.
    pub method: Method,
    /// When its headers were read.
    pub arrived: Instant,
    /// The account of its connection.
    pub account: Arc<Account>,
    /// Unsent responses, if the call is a bidirectional stream.
    pub backlog: Option<Arc<Backlog>>,
    /// The request itself.
    pub request: Request<B>,
}

impl<B> Call<B> {
    /// Classifies a request that has just arrived.
    pub fn new(mut request: Request<B>, account: Arc<Account>) -> Self {
        let method = Methods::of_this_build().find(request.uri().path());
        let arrived = Instant::now();
        account.record_call(arrived);
        // The client's address is the default actor of a change. Lookups record no actor.
        if !method.hot {
            let from = TcpConnectInfo { local_addr: None, remote_addr: Some(account.remote()) };
            request.extensions_mut().insert(from);
        }
        let backlog = (method.client_streams && !method.answers_once).then(Arc::default);
        Self { method, arrived, account, backlog, request }
    }
}
