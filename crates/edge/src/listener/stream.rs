//! An accepted connection, with or without TLS.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use berth_auth::tls::TlsStream;
use berth_host::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Debug)]
pub enum MaybeTls {
    Plain(TcpStream),
    Tls(TlsStream<TcpStream>),
}

macro_rules! delegate {
    ($this:ident.$method:ident($($argument:ident),*)) => {
        match $this.get_mut() {
            MaybeTls::Plain(stream) => Pin::new(stream).$method($($argument),*),
            MaybeTls::Tls(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl MaybeTls {
    /// Returns true if the client speaks HTTP/2. Call it before the first read.
    pub async fn is_http2(&self) -> bool {
        let mut start = [0; 3];
        match self {
            Self::Plain(stream) => stream.peek(&mut start).await.is_ok() && &start == b"PRI",
            Self::Tls(stream) => stream.is_http2(),
        }
    }
}

impl AsyncRead for MaybeTls {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_read(cx, buf))
    }
}

impl AsyncWrite for MaybeTls {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_shutdown(cx))
    }
}
