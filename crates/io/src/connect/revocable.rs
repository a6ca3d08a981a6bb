//! A connection that a later event can end.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use berth_host::net::TcpStream;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse};
use tokio::io::{AsyncRead, ReadBuf, ReadHalf};

use super::Stream;

/// Fails a read when `revoked` completes. HTTP/2 always has a read pending, so it then closes the connection.
pub(super) fn revocable(
    stream: TcpStream,
    revoked: impl Future<Output = io::Error> + Send + 'static,
) -> impl Stream {
    let (inner, writer) = tokio::io::split(stream);
    tokio::io::join(Reader { inner, revoked: revoked.boxed().fuse() }, writer)
}

struct Reader {
    inner: ReadHalf<TcpStream>,
    revoked: Fuse<BoxFuture<'static, io::Error>>,
}

impl AsyncRead for Reader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context, buf: &mut ReadBuf) -> Poll<io::Result<()>> {
        match self.revoked.poll_unpin(cx) {
            Poll::Ready(error) => Poll::Ready(Err(error)),
            Poll::Pending => Pin::new(&mut self.inner).poll_read(cx, buf),
        }
    }
}
