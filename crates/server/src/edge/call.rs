//! The request type of the middleware stack.

use std::sync::Arc;

use http::Request;
use tokio::time::Instant;
use tonic::transport::server::TcpConnectInfo;

use super::budget::Account;
use super::method::{Method, MethodTable};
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
    pub request: Request<B>,
}

impl<B> Call<B> {
    /// Classifies a request that has just arrived.
    pub fn new(mut request: Request<B>, account: Arc<Account>) -> Self {
        let method = MethodTable::global().find(request.uri().path());
        let arrived = Instant::now();
        account.record_call(arrived);
        // The client's address is the default actor of a change. Lookups record no actor.
        if !method.hot {
            let connect_info = TcpConnectInfo { local_addr: None, remote_addr: Some(account.remote()) };
            request.extensions_mut().insert(connect_info);
        }
        let backlog = (method.client_streams && !method.is_upload).then(Arc::default);
        Self { method, arrived, account, backlog, request }
    }
}
