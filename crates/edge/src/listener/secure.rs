//! Runs the TLS handshake of a new connection, and decides whether the connection may make calls.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_auth::tls::{CertificateIdentity, ClientIdentity, Protocol, Tls};
use berth_host::net::{TcpListener, TcpStream};
use berth_proto::error::ApiError;
use berth_proto::v1::ErrorReason;
use futures_util::FutureExt;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::oneshot;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::accept::AcceptedConnection;
use super::connection::{self, ConnectionKind, Lifetime};
use super::stream::MaybeTls;
use super::{Account, Handler, Method, REJECTION_KEY, ResponseFuture, errors};
use crate::audit::{AuditLog, CallInfo};

/// The first byte of a TLS connection. HTTP starts with a letter.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;
/// The response to a handshake on a port without TLS. A closed connection would look like a restart.
const NO_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\nThis port has no TLS.\n";
/// Time limit for a connection's first byte and its TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent handshakes per listener. A new one cancels the oldest, so stalled handshakes block no client.
const HANDSHAKES_MAX: usize = 1_024;
/// A TLS-only node closes a connection that has no credentials and no authorized call after this long.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(10);
/// A refused connection closes soon, so that the client reconnects with its corrected files.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(2);

/// The TLS policy of a listener. The default accepts only plain connections.
#[derive(Debug, Clone, Default)]
pub struct ListenerSecurity {
    pub tls: Option<Tls>,
    /// If false, a listener with a certificate also serves plain connections.
    pub requires_tls: bool,
    /// Records refused calls.
    pub audit: AuditLog,
    /// Serves the requests of clients that are not gRPC. Without it, the listener accepts only HTTP/2.
    pub web: Option<Arc<dyn WebHandler>>,
}

/// The HTTP/JSON API and the console, which share the client port with gRPC.
pub trait WebHandler: std::fmt::Debug + Send + Sync {
    /// Returns true unless the request may be gRPC.
    fn serves(&self, request: &http::Request<Incoming>) -> bool;

    /// Answers the request with gRPC calls to `handler`, so that they pass the connection's layers.
    fn serve(
        &self,
        request: http::Request<Incoming>,
        handler: Handler,
        account: Arc<Account>,
    ) -> ResponseFuture;
}

/// A listening socket and its TLS policy.
#[derive(Debug)]
pub struct Listener {
    pub socket: TcpListener,
    pub acceptor: Arc<Acceptor>,
}

/// Sets up the connections of one listener.
#[derive(Debug)]
pub struct Acceptor {
    pub security: ListenerSecurity,
    /// Oldest first. Dropping a sender cancels its handshake.
    handshakes: Mutex<VecDeque<oneshot::Sender<()>>>,
}

impl Listener {
    pub fn new(socket: TcpListener, security: ListenerSecurity) -> Self {
        Self { socket, acceptor: Arc::new(Acceptor { security, handshakes: Mutex::default() }) }
    }
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        Self::new(socket, ListenerSecurity::default())
    }
}

impl Acceptor {
    /// Waits for the client's first byte, and runs the handshake if it starts one. Returns `None` on failure.
    pub async fn establish(
        &self,
        accepted: AcceptedConnection,
        protocol: Protocol,
    ) -> Option<(AcceptedConnection<MaybeTls>, ClientIdentity)> {
        let AcceptedConnection { stream, mut stopping, account, intake } = accepted;
        let result = tokio::select! {
            result = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake(stream, protocol)) => result,
            () = stopping.wait() => return None,
        };
        let (stream, identity) = result
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .inspect_err(|error| tracing::debug!(peer = %account.remote(), %error, "handshake failed"))
            .ok()?;
        Some((AcceptedConnection { stream, stopping, account, intake }, identity))
    }

    async fn handshake(
        &self,
        mut stream: TcpStream,
        protocol: Protocol,
    ) -> io::Result<(MaybeTls, ClientIdentity)> {
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first != [TLS_HANDSHAKE_RECORD] {
            return Ok((MaybeTls::Plain(stream), Ok(None)));
        }
        let Some(tls) = &self.security.tls else {
            stream.write_all(NO_TLS).await?;
            stream.shutdown().await?;
            // Closing a socket with unread data resets it, and the client could lose the response.
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
            return Err(io::Error::other("TLS is not configured"));
        };
        tokio::select! {
            result = tls.accept(stream, protocol) => result.map(|(stream, identity)| (MaybeTls::Tls(stream), identity)),
            _ = self.register_handshake() => Err(io::Error::other("too many concurrent handshakes")),
        }
    }

    /// Returns a future that completes if newer handshakes displace this one.
    fn register_handshake(&self) -> oneshot::Receiver<()> {
        let (sender, cancelled) = oneshot::channel();
        let mut handshakes = self.handshakes.lock();
        handshakes.retain(|sender| !sender.is_closed());
        if handshakes.len() == HANDSHAKES_MAX {
            handshakes.pop_front();
        }
        handshakes.push_back(sender);
        cancelled
    }

    /// Serves a connection to the client or peer port. If it violates the policy, no call reaches `handler`.
    pub(super) async fn serve(
        self: Arc<Self>,
        accepted: AcceptedConnection,
        handler: Handler,
        kind: ConnectionKind,
    ) {
        let Some((accepted, identity)) = self.establish(accepted, Protocol::Grpc).await else { return };
        let is_tls = matches!(accepted.stream, MaybeTls::Tls(_));
        let (handler, lifetime) = match self.check(is_tls, identity, kind) {
            Ok(identity) => {
                let lifetime = Lifetime {
                    unauthorized: (self.security.requires_tls && identity.is_none())
                        .then_some(ANONYMOUS_TIMEOUT),
                    not_after: identity.as_ref().map(|identity| identity.not_after),
                    expired: Arc::default(),
                };
                if is_tls {
                    accepted.account.set_tls(identity);
                }
                if is_tls && kind == ConnectionKind::Peers {
                    accepted.account.pin();
                }
                (self.refuse_after(&lifetime, handler, kind), lifetime)
            }
            Err(status) => (
                self.refuse(status, kind),
                Lifetime { unauthorized: Some(REFUSED_TIMEOUT), ..Lifetime::default() },
            ),
        };
        let web = self.security.web.clone().filter(|_| kind == ConnectionKind::Clients);
        connection::serve(accepted, handler, kind, lifetime, web).await;
    }

    fn check(
        &self,
        is_tls: bool,
        identity: ClientIdentity,
        kind: ConnectionKind,
    ) -> Result<Option<CertificateIdentity>, Status> {
        let refusal =
            |reason, message: &str| Err(ApiError::with_reason(Code::Unauthenticated, reason, message).into());
        if !is_tls && self.security.requires_tls {
            return refusal(ErrorReason::TlsRequired, "this node takes TLS only; set --tls");
        }
        let needs_node = is_tls && kind == ConnectionKind::Peers;
        let peer_port = "the peer port requires a node certificate, and clients must use the client port";
        let problem = match identity {
            Err(error) => error.to_string(),
            Ok(None) if needs_node => peer_port.to_owned(),
            Ok(Some(identity)) if needs_node && !identity.is_node => {
                format!("this certificate does not name a node ({identity}); {peer_port}")
            }
            Ok(identity) => return Ok(identity),
        };
        refusal(ErrorReason::Unauthenticated, &problem)
    }

    /// Refuses new calls once the client's certificate has expired, and closes the connection. It sends GOAWAY earlier,
    /// but a client can ignore that.
    fn refuse_after(&self, lifetime: &Lifetime, handler: Handler, kind: ConnectionKind) -> Handler {
        let Some(not_after) = lifetime.not_after else { return handler };
        let expired = Arc::clone(&lifetime.expired);
        let message = "the client certificate has expired; renew it and reconnect";
        let error = ApiError::with_reason(Code::Unauthenticated, ErrorReason::Unauthenticated, message);
        let refuse = self.refuse(error.into(), kind);
        Arc::new(move |request, account| {
            if berth_host::since_epoch().as_secs() <= not_after.unsigned_abs() {
                return handler(request, account);
            }
            expired.notify_one();
            refuse(request, account)
        })
    }

    /// Returns a handler that answers every call with `status`.
    fn refuse(&self, mut status: Status, kind: ConnectionKind) -> Handler {
        if kind == ConnectionKind::Peers {
            status.metadata_mut().insert(REJECTION_KEY, MetadataValue::from_static("unauthenticated"));
        }
        let audit = self.security.audit.clone();
        Arc::new(move |request, account| {
            let method = Method::find(request.uri().path());
            audit.refusal(CallInfo::new(None, account.remote(), method.name(), request.headers()), &status);
            std::future::ready(Ok(errors::response(status.clone()))).boxed()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unfinished_handshakes_displace_the_oldest() {
        let acceptor = Acceptor { security: ListenerSecurity::default(), handshakes: Mutex::default() };
        let mut oldest = acceptor.register_handshake();
        (0..HANDSHAKES_MAX).for_each(|_| drop(acceptor.register_handshake()));
        let _stalled: Vec<_> = (1..HANDSHAKES_MAX).map(|_| acceptor.register_handshake()).collect();
        assert!((&mut oldest).now_or_never().is_none());
        let _newest = acceptor.register_handshake();
        assert!(oldest.now_or_never().is_some());
    }
}
