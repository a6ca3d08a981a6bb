//! Opens the connection, its sessions and its links.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::link::receiver::CreditMode;
use fe2o3_amqp::link::{ReceiverAttachError, SenderAttachError};
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::definitions::Fields;
use fe2o3_amqp::{Receiver, Sender, Session};
use futures_util::future::BoxFuture;
use tokio::io::{DuplexStream, copy, split};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::ClientError;
use crate::Io;

/// Timeout for opening the connection, attaching a link or putting a token.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for the last frames before the socket is dropped.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const BUFFER_BYTES: usize = 64 * 1_024;
const RECEIVED_BYTES_MAX: u64 = 1_024 * 1_024;
const CLIENT_VERSION: &str = concat!("berth/", env!("CARGO_PKG_VERSION"));

pub(super) struct Connection {
    handle: Arc<Mutex<ConnectionHandle<()>>>,
    /// Cancelled when the socket ends. Cancelling it ends the socket.
    pub(super) closed: CancellationToken,
}

impl Connection {
    pub(super) async fn open(
        stream: Box<dyn Io>,
        host: &str,
        closed: CancellationToken,
    ) -> Result<Self, ClientError> {
        let (library_end, socket_end) = tokio::io::duplex(BUFFER_BYTES);
        let socket = tokio::spawn(copy_until_closed(stream, socket_end, closed.clone()));
        let open = fe2o3_amqp::Connection::builder()
            .container_id(unique_name())
            .hostname(host)
            .sasl_hostname(host)
            .scheme("amqp")
            .sasl_profile(SaslProfile::Anonymous)
            .open_with_stream(library_end);
        let handle = tokio::time::timeout(EXCHANGE_TIMEOUT, Box::pin(open)).await.map_err(|_| timed_out())?;
        let handle = handle.map_err(|error| ClientError::failed("open the AMQP connection", error))?;
        let handle = Arc::new(Mutex::new(handle));
        // Once its handle is dropped, the library spins until the hub confirms the close. A silent hub would cost a
        // whole core until the socket ends, and would stop a simulated clock for ever.
        let kept = Arc::clone(&handle);
        tokio::spawn(async move {
            let _ = socket.await;
            drop(kept);
        });
        Ok(Self { handle, closed })
    }

    /// Runs a request that the hub must answer promptly. A timeout closes the connection.
    pub(super) async fn exchange<T>(
        &self,
        request: BoxFuture<'_, Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let lost = async {
            self.closed.cancelled().await;
            // The hub's last frames may still explain the cause.
            tokio::time::sleep(CLOSE_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            result = request => result,
            () = lost => Err(ClientError::Failed("the connection was lost".to_owned())),
            () = tokio::time::sleep(EXCHANGE_TIMEOUT) => {
                self.closed.cancel();
                Err(timed_out())
            }
        }
    }

    /// Begins a session. Tokens, sends and feedback each use their own, because a link error can end it.
    pub(super) async fn begin(&self) -> Result<SessionHandle<()>, ClientError> {
        let mut handle = self.handle.lock().await;
        Session::begin(&mut handle).await.map_err(|error| ClientError::failed("begin a session", error))
    }
}

pub(super) async fn attach_sender(
    session: &mut SessionHandle<()>,
    path: &str,
) -> Result<Sender, ClientError> {
    let link = Sender::builder().name(unique_name()).target(path).properties(link_properties());
    link.attach(session).await.map_err(|error| match error {
        SenderAttachError::RemoteClosedWithError(error) => ClientError::link_closed(error.into()),
        error => ClientError::failed(&format!("attach to {path}"), error),
    })
}

/// Attaches a receiver that has no credit yet.
pub(super) async fn attach_receiver(
    session: &mut SessionHandle<()>,
    path: &str,
) -> Result<Receiver, ClientError> {
    let link = Receiver::builder()
        .name(unique_name())
        .source(path)
        .properties(link_properties())
        .max_message_size(RECEIVED_BYTES_MAX)
        .credit_mode(CreditMode::Manual)
        .auto_accept(false);
    link.attach(session).await.map_err(|error| match error {
        ReceiverAttachError::RemoteClosedWithError(error) => ClientError::link_closed(error.into()),
        error => ClientError::failed(&format!("attach to {path}"), error),
    })
}

/// Returns a random container ID or link name. A hub may detach a link if another has the same name.
fn unique_name() -> String {
    format!("berth-{:016x}", RandomState::new().hash_one(()))
}

fn link_properties() -> Fields {
    let mut properties = Fields::new();
    properties.insert("com.microsoft:client-version".into(), CLIENT_VERSION.into());
    properties
}

fn timed_out() -> ClientError {
    ClientError::Failed(format!("no response within {} s", EXCHANGE_TIMEOUT.as_secs()))
}

/// Owns the socket, which the library would keep until the peer confirms a close. Also merges small writes.
async fn copy_until_closed(socket: Box<dyn Io>, library: DuplexStream, closed: CancellationToken) {
    let ((mut from_hub, mut to_hub), (mut from_library, mut to_library)) = (split(socket), split(library));
    let abandoned = async {
        closed.cancelled().await;
        tokio::time::sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        _ = copy(&mut from_hub, &mut to_library) => {}
        _ = copy(&mut from_library, &mut to_hub) => {}
        () = abandoned => {}
    }
    closed.cancel();
}
