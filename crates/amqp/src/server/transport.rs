//! Framing and buffered I/O.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use serde_amqp::serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Sleep, sleep, timeout};

use super::Io;
use super::error::{ConnectionError, Result};

pub(super) const FRAME_BYTES_MAX: usize = 64 * 1024;
pub(super) const AMQP_FRAME: u8 = 0;
pub(super) const SASL_FRAME: u8 = 1;
const HEADER_BYTES: usize = 8;
const READ_BYTES: usize = 16 * 1024;
/// The server stops reading while it has this much unsent output.
const BACKLOG_BYTES: usize = 64 * 1024;
const LINGER: Duration = Duration::from_secs(1);

pub(super) struct Frame {
    pub kind: u8,
    pub channel: u16,
    pub body: BytesMut,
}

/// Unsent frames.
#[derive(Default)]
pub(super) struct Output(BytesMut);

impl Output {
    pub fn send(&mut self, channel: u16, performative: &impl Serialize) -> Result {
        self.frame(AMQP_FRAME, channel, performative, &[])
    }

    pub fn frame(&mut self, kind: u8, channel: u16, performative: &impl Serialize, payload: &[u8]) -> Result {
        let body = serde_amqp::to_vec(performative).map_err(io::Error::other)?;
        self.header(kind, channel, body.len() + payload.len());
        self.raw(&body);
        self.raw(payload);
        Ok(())
    }

    pub fn heartbeat(&mut self) {
        if self.0.is_empty() {
            self.header(AMQP_FRAME, 0, 0);
        }
    }

    pub fn raw(&mut self, bytes: &[u8]) {
        self.0.put_slice(bytes);
    }

    pub fn is_full(&self) -> bool {
        self.0.len() >= BACKLOG_BYTES
    }

    fn header(&mut self, kind: u8, channel: u16, body_bytes: usize) {
        self.0.put_u32((HEADER_BYTES + body_bytes) as u32);
        self.0.put_slice(&[2, kind]);
        self.0.put_u16(channel);
    }
}

pub(super) struct Transport {
    io: Box<dyn Io>,
    input: BytesMut,
    pub output: Output,
    needs_flush: bool,
    write_timeout: Duration,
    /// Runs while a write is blocked.
    write_timer: Option<Pin<Box<Sleep>>>,
}

impl Transport {
    pub fn new(io: Box<dyn Io>, write_timeout: Duration) -> Self {
        Self {
            io,
            input: BytesMut::new(),
            output: Output::default(),
            needs_flush: false,
            write_timeout,
            write_timer: None,
        }
    }

    pub async fn protocol_header(&mut self) -> Result<BytesMut> {
        self.flush().await?;
        while self.input.len() < HEADER_BYTES {
            poll_fn(|cx| self.poll_fill(cx)).await?;
        }
        Ok(self.input.split_to(HEADER_BYTES))
    }

    /// Writes the output and, if `read` is set, waits for a frame. Returns `None` after any other progress.
    ///
    /// This method is cancel safe. It returns buffered frames first, so that their responses share one write.
    pub async fn exchange(&mut self, read: bool) -> Result<Option<Frame>> {
        poll_fn(|cx| {
            let was_full = self.output.is_full();
            if read
                && !was_full
                && let Some(frame) = self.parse()?
            {
                return Poll::Ready(Ok(Some(frame)));
            }
            let _ = self.poll_flush(cx)?;
            if self.output.is_full() || !(read || was_full) {
                return Poll::Pending;
            }
            if !was_full {
                ready!(self.poll_fill(cx))?;
            }
            Poll::Ready(Ok(None))
        })
        .await
    }

    pub async fn flush(&mut self) -> Result {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Ends the stream. It discards input briefly, because a TCP reset could destroy the last responses.
    pub async fn close(mut self) {
        let close = async {
            self.flush().await?;
            self.io.shutdown().await?;
            tokio::io::copy(&mut self.io, &mut tokio::io::sink()).await.map_err(ConnectionError::Io)
        };
        let _ = timeout(LINGER, close).await;
    }

    fn parse(&mut self) -> Result<Option<Frame>> {
        let Some(mut header) = self.input.get(..HEADER_BYTES) else { return Ok(None) };
        let (size, offset) = (header.get_u32() as usize, usize::from(header.get_u8()) * 4);
        let (kind, channel) = (header.get_u8(), header.get_u16());
        ConnectionError::check(size, FRAME_BYTES_MAX, "bytes per frame")?;
        if !(HEADER_BYTES..=size).contains(&offset) {
            return Err(ConnectionError::Protocol("a frame header is invalid"));
        }
        Ok((self.input.len() >= size).then(|| Frame {
            kind,
            channel,
            body: self.input.split_to(size).split_off(offset),
        }))
    }

    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result> {
        self.input.reserve(READ_BYTES);
        match ready!(pin!(self.io.read_buf(&mut self.input)).poll(cx))? {
            0 => Poll::Ready(Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())),
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result> {
        if self.poll_write(cx)?.is_ready() {
            self.write_timer = None;
            return Poll::Ready(Ok(()));
        }
        let timer = self.write_timer.get_or_insert_with(|| Box::pin(sleep(self.write_timeout)));
        timer.as_mut().poll(cx).map(|()| Err(ConnectionError::WriteTimeout))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.0.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.output.0))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.0.advance(written),
            }
            self.needs_flush = true;
            self.write_timer = None;
        }
        if self.needs_flush {
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}
