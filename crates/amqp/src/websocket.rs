//! AMQP over WebSockets, on an existing HTTP/1.1 listener.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{SinkExt, StreamExt};
use http::header::{SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderValue, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use crate::address::has_path;
use crate::{Condition, Io, Refusal};

/// The Python SDK uses the second path.
const PATHS: [&str; 2] = ["/$iothub/websocket", "/$servicebus/websocket"];
const SUBPROTOCOLS: [&str; 2] = ["AMQPWSB10", "amqp"];
const CHUNK_BYTES: usize = 16 * 1024;
/// Limit for one incoming WebSocket message, and for unsent output.
const BUFFER_BYTES_MAX: usize = 256 * 1024;

/// Resolves to the byte stream after the listener has sent the 101 response.
pub type Upgrade = BoxFuture<'static, io::Result<Box<dyn Io>>>;

/// Returns true if the request asks for an upgrade at an AMQP path.
pub fn is_upgrade<B>(request: &Request<B>) -> bool {
    request.headers().contains_key(UPGRADE)
        && PATHS.iter().any(|path| has_path(&request.uri().path().replace("%24", "$"), path))
}

/// Validates the handshake and returns the 101 response. The hyper connection must allow upgrades.
pub fn accept<B>(request: &mut Request<B>) -> Result<(Response<()>, Upgrade), Refusal> {
    let invalid =
        |cause: &str| Refusal::new(Condition::InvalidField, format!("invalid WebSocket request: {cause}"));
    let mut response =
        create_response_with_body(request, || ()).map_err(|error| invalid(&error.to_string()))?;
    let subprotocol =
        subprotocol(request).ok_or_else(|| invalid("set Sec-WebSocket-Protocol to AMQPWSB10"))?;
    response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(subprotocol));
    Ok((response, Box::pin(upgrade(hyper::upgrade::on(request)))))
}

fn subprotocol<B>(request: &Request<B>) -> Option<&'static str> {
    let headers = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL);
    let mut offers = headers.iter().filter_map(|value| value.to_str().ok()).flat_map(|list| list.split(','));
    offers.find_map(|offer| SUBPROTOCOLS.into_iter().find(|known| *known == offer.trim()))
}

async fn upgrade(pending: hyper::upgrade::OnUpgrade) -> io::Result<Box<dyn Io>> {
    let io: Box<dyn Io> = Box::new(TokioIo::new(pending.await.map_err(io::Error::other)?));
    let config = WebSocketConfig::default()
        .read_buffer_size(CHUNK_BYTES)
        .write_buffer_size(CHUNK_BYTES)
        .max_write_buffer_size(BUFFER_BYTES_MAX)
        .max_frame_size(Some(BUFFER_BYTES_MAX))
        .max_message_size(Some(BUFFER_BYTES_MAX));
    Ok(stream(WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await))
}

/// Presents the binary messages of a WebSocket as a byte stream.
pub(crate) fn stream(socket: WebSocketStream<Box<dyn Io>>) -> Box<dyn Io> {
    Box::new(ByteStream { socket, unread: Bytes::new() })
}

struct ByteStream {
    socket: WebSocketStream<Box<dyn Io>>,
    unread: Bytes,
}

/// Marks an oversized message as the peer's fault.
fn read_error(error: tokio_tungstenite::tungstenite::Error) -> io::Error {
    match error {
        tokio_tungstenite::tungstenite::Error::Capacity(_) => {
            io::Error::new(io::ErrorKind::InvalidData, error)
        }
        _ => io::Error::other(error),
    }
}

impl AsyncRead for ByteStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.socket.poll_next_unpin(cx)).transpose().map_err(read_error)? {
                Some(Message::Binary(bytes)) => self.unread = bytes,
                Some(Message::Text(_)) => {
                    return Poll::Ready(Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "AMQP needs binary messages",
                    )));
                }
                Some(Message::Close(_)) | None => break,
                Some(_) => {}
            }
        }
        let length = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ByteStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_ready_unpin(cx)).map_err(io::Error::other)?;
        let chunk = &buf[..buf.len().min(CHUNK_BYTES)];
        self.socket.start_send_unpin(Message::binary(chunk.to_vec())).map_err(io::Error::other)?;
        Poll::Ready(Ok(chunk.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_flush_unpin(cx).map_err(io::Error::other)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_close_unpin(cx).map_err(io::Error::other)
    }
}
