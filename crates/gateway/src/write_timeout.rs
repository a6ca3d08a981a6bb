//! Disconnects slow readers. A caller that stops reading would otherwise hold its permits and hub connection
//! forever: hyper stops polling the body, so the body's deadline never fires.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// Bytes that a blocked connection must accept within the timeout.
const PROGRESS_BYTES_MIN: usize = 64 * 1_024;

/// A socket whose writes fail if, once blocked, it accepts less than `PROGRESS_BYTES_MIN` within the timeout.
#[derive(Debug)]
pub(crate) struct WriteTimeout<T> {
    io: T,
    timeout: Duration,
    stall: Option<WriteStall>,
}

/// Progress since a write blocked.
#[derive(Debug)]
struct WriteStall {
    timer: Pin<Box<Sleep>>,
    bytes_written: usize,
}

impl<T> WriteTimeout<T> {
    pub(crate) fn new(io: T, timeout: Duration) -> Self {
        Self { io, timeout, stall: None }
    }

    fn track_write(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        match (&written, &mut self.stall) {
            (Poll::Ready(Ok(bytes)), Some(stall)) => {
                stall.bytes_written += bytes;
                if stall.bytes_written >= PROGRESS_BYTES_MIN {
                    self.stall = None;
                }
            }
            (Poll::Pending, stall) => {
                let new = || WriteStall { timer: Box::pin(sleep(self.timeout)), bytes_written: 0 };
                if stall.get_or_insert_with(new).timer.as_mut().poll(cx).is_ready() {
                    let message = "the caller is not reading the response";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
                }
            }
            _ => {}
        }
        written
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for WriteTimeout<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, buf);
        self.track_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.track_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    /// Called only once everything is written.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stall = None;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn enough_progress_resets_timeout() {
        let (server, mut client) = duplex(PROGRESS_BYTES_MIN);
        let mut socket = WriteTimeout::new(server, Duration::from_secs(600));
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let mut write = |socket: &mut WriteTimeout<_>| {
            let written = Pin::new(&mut *socket).poll_write(&mut cx, &[0; PROGRESS_BYTES_MIN]);
            (written.map(Result::unwrap), socket.stall.is_some())
        };
        assert_eq!(write(&mut socket), (Poll::Ready(PROGRESS_BYTES_MIN), false));
        assert_eq!(write(&mut socket), (Poll::Pending, true));
        client.read_exact(&mut [0; PROGRESS_BYTES_MIN - 1]).await.unwrap();
        assert_eq!(write(&mut socket), (Poll::Ready(PROGRESS_BYTES_MIN - 1), true));
        client.read_exact(&mut [0; 1]).await.unwrap();
        assert_eq!(write(&mut socket), (Poll::Ready(1), false));
    }
}
