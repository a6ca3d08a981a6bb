//! A TLS stream that fails once the other side's certificate is no longer trusted.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Tls;
use super::loaded::HTTP2;
use super::verify::Expected;

/// An established TLS connection. After a reload, its next read or write verifies the other side again.
#[derive(Debug)]
pub struct TlsStream<IO> {
    inner: Box<tokio_rustls::TlsStream<IO>>,
    watch: Option<TrustWatch>,
}

/// The parameters of the last successful verification.
#[derive(Debug)]
pub(super) struct TrustWatch {
    pub(super) tls: Tls,
    pub(super) generation: u64,
    pub(super) expected: Expected,
    /// Later checks use this time too. Servers handle expiry with a graceful shutdown.
    pub(super) verified_at: UnixTime,
}

impl<IO> TlsStream<IO> {
    pub(super) fn new(inner: tokio_rustls::TlsStream<IO>, watch: Option<TrustWatch>) -> Self {
        Self { inner: Box::new(inner), watch }
    }

    /// Returns true if the handshake selected HTTP/2.
    pub fn is_http2(&self) -> bool {
        self.inner.get_ref().1.alpn_protocol() == Some(HTTP2)
    }

    /// Returns the certificates that the other side presented. They may be untrusted.
    pub fn peer_chain(&self) -> &[CertificateDer<'static>] {
        self.inner.get_ref().1.peer_certificates().unwrap_or_default()
    }

    fn check_trust(&mut self) -> io::Result<()> {
        let Some(watch) = &mut self.watch else { return Ok(()) };
        let generation = watch.tls.generation();
        if generation != watch.generation {
            let chain = self.inner.get_ref().1.peer_certificates().unwrap_or_default();
            watch.tls.verify(chain, &watch.expected, watch.verified_at)?;
            watch.generation = generation;
        }
        Ok(())
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsStream<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_trust()?;
        Pin::new(&mut self.inner).poll_read(cx, buf).map_err(berth_io::tls::reword)
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsStream<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check_trust()?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_trust()?;
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
