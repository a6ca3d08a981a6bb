//! Combines the socket writes of one poll of an HTTP/2 connection.
//!
//! HTTP/2 flushes after each data frame of 256 bytes or more, which would cost two writes per batch response.
//! The responses of one barrier or log entry also become ready one after the other, and each wakes the connection.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::budget::{Account, Charge, WaitsFor};

/// Maximum unsent bytes. A larger write goes directly to the socket.
const BUFFER_BYTES_MAX: usize = 32 * 1024;
/// Maximum consecutive polls that wait for further responses.
const DEFERRALS_MAX: u32 = 64;

/// A socket that ignores flushes. Call [`Self::poll_send`] on a clone whenever the connection is pending.
pub(super) struct CoalescingSocket<S>(Arc<Mutex<BufferedSocket<S>>>);

struct BufferedSocket<S> {
    stream: S,
    unsent: BytesMut,
    account: Arc<Account>,
    /// Held while the buffer waits for the client.
    charge: Option<Charge>,
    /// True if the buffer has grown since the last poll.
    has_grown: bool,
    deferrals: u32,
}

impl<S: AsyncWrite + Unpin> CoalescingSocket<S> {
    pub(super) fn new(stream: S, account: Arc<Account>) -> Self {
        Self(Arc::new(Mutex::new(BufferedSocket {
            stream,
            unsent: BytesMut::new(),
            account,
            charge: None,
            has_grown: false,
            deferrals: 0,
        })))
    }

    /// Sends the buffer. If the connection has further calls in progress, their tasks may run first.
    pub(super) fn poll_send(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        if std::mem::take(&mut socket.has_grown)
            && socket.deferrals < DEFERRALS_MAX
            && socket.account.is_working()
        {
            socket.deferrals += 1;
            // The first poll of a yield asks the runtime for a wake-up after the other ready tasks.
            if pin!(tokio::task::yield_now()).poll(cx).is_pending() {
                return Poll::Pending;
            }
        }
        socket.poll_flush(cx)
    }
}

impl<S> Clone for CoalescingSocket<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> BufferedSocket<S> {
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match Pin::new(&mut self.stream).poll_write(cx, &self.unsent)? {
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(count) => self.unsent.advance(count),
                Poll::Pending => {
                    self.charge
                        .get_or_insert_with(|| self.account.charge(BUFFER_BYTES_MAX, WaitsFor::Client));
                    return Poll::Pending;
                }
            }
        }
        // An idle connection holds no buffer.
        (self.unsent, self.charge, self.deferrals) = (BytesMut::new(), None, 0);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingSocket<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let (mut socket, bytes) = (self.0.lock(), bufs.iter().map(|buf| buf.len()).sum::<usize>());
        if socket.charge.is_some() || socket.unsent.len() + bytes > BUFFER_BYTES_MAX {
            ready!(socket.poll_drain(cx))?;
        }
        if bytes > BUFFER_BYTES_MAX {
            return Pin::new(&mut socket.stream).poll_write_vectored(cx, bufs);
        }
        bufs.iter().for_each(|buf| socket.unsent.extend_from_slice(buf));
        socket.has_grown = true;
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        ready!(socket.poll_flush(cx))?;
        Pin::new(&mut socket.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::listener::Budget;

    #[tokio::test]
    async fn unread_bytes_are_bounded_charged_and_sent_in_order() {
        let (budget, (near, mut far)) = (Budget::new(1 << 20), tokio::io::duplex(1_000));
        let mut socket = CoalescingSocket::new(near, budget.account(([127, 0, 0, 1], 1).into()));
        let mut sent = Vec::new();
        for byte in 0..=u8::MAX {
            let Some(count) = socket.write(&[byte; 700]).now_or_never() else { break };
            sent.extend(std::iter::repeat_n(byte, count.unwrap()));
        }
        assert_eq!((sent.len(), budget.used()), (BUFFER_BYTES_MAX / 700 * 700, BUFFER_BYTES_MAX));

        let (large, mut received) = (vec![7; 2 * BUFFER_BYTES_MAX], Vec::new());
        let writing = async {
            socket.write_all(&large).await?;
            socket.write_all(b"end").await?;
            socket.shutdown().await
        };
        tokio::try_join!(writing, far.read_to_end(&mut received)).unwrap();
        assert!(received == [&sent[..], &large, b"end"].concat());
        assert_eq!(budget.used(), 0);
    }
}
