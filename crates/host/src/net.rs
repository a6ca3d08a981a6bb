//! TCP sockets. A release build has only the variants that wrap tokio's sockets.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;
#[cfg(debug_assertions)]
use std::{future::poll_fn, sync::Arc};

use futures_util::future::{Either, select, select_ok};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[cfg(debug_assertions)]
use crate::simulated::{Connection, Port};

/// Length of the kernel's accept queue.
const BACKLOG: u32 = 1_024;
/// How long the first address of a name is tried alone. All others then start together, so that each has time for a
/// slow round trip within a peer's 500 ms.
const HEAD_START: Duration = Duration::from_millis(100);
/// Limits the sockets of one connection attempt.
const ADDRESSES_MAX: usize = 128;

/// Matches on a socket. A release build omits the second arm.
macro_rules! either {
    ($socket:expr, $system:pat => $on_system:expr, $simulated:pat => $on_simulated:expr) => {
        match $socket {
            Self::System($system) => $on_system,
            #[cfg(debug_assertions)]
            Self::Simulated($simulated) => $on_simulated,
        }
    };
    ($socket:expr, $inner:ident => $both:expr) => {
        either!($socket, $inner => $both, $inner => $both)
    };
}

/// A port that is bound, but does not listen yet.
#[derive(Debug)]
pub enum TcpSocket {
    System(tokio::net::TcpSocket),
    #[cfg(debug_assertions)]
    Simulated(Arc<dyn Port>),
}

impl TcpSocket {
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        simulate!(host => host.bind(addr).map(Self::Simulated));
        let open = if addr.is_ipv4() { tokio::net::TcpSocket::new_v4 } else { tokio::net::TcpSocket::new_v6 };
        let socket = open()?;
        // Lets a restarted process bind while old connections are in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind(addr)?;
        Ok(Self::System(socket))
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, socket => socket.local_addr(), port => Ok(port.addr()))
    }

    pub fn listen(self) -> io::Result<TcpListener> {
        either!(self, socket => socket.listen(BACKLOG).map(TcpListener::System), port => {
            port.listen();
            Ok(TcpListener::Simulated(port))
        })
    }
}

#[derive(Debug)]
pub enum TcpListener {
    System(tokio::net::TcpListener),
    #[cfg(debug_assertions)]
    Simulated(Arc<dyn Port>),
}

impl TcpListener {
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        TcpSocket::bind(addr)?.listen()
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, listener => listener.local_addr(), port => Ok(port.addr()))
    }

    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        either!(self, listener => listener.accept().await.map(|(tcp, peer)| (TcpStream::System(tcp), peer)), port => {
            let connection = poll_fn(|cx| port.poll_accept(cx)).await;
            let peer = connection.peer_addr();
            Ok((TcpStream::Simulated(connection), peer))
        })
    }

    /// Moves the listener from the runtime that created it.
    pub fn into_current_runtime(self) -> io::Result<Self> {
        self.try_clone()
    }

    /// Returns another listener on the same port. It belongs to the current runtime.
    pub fn try_clone(&self) -> io::Result<Self> {
        either!(self, listener => {
            let copy = SockRef::from(listener).try_clone()?;
            tokio::net::TcpListener::from_std(copy.into()).map(Self::System)
        }, port => Ok(Self::Simulated(Arc::clone(port))))
    }
}

#[derive(Debug)]
pub enum TcpStream {
    System(tokio::net::TcpStream),
    #[cfg(debug_assertions)]
    Simulated(Box<dyn Connection>),
}

impl TcpStream {
    /// Connects to any address that accepts, and prefers the first. The caller sets the timeout.
    pub async fn connect(addresses: &[SocketAddr]) -> io::Result<Self> {
        match addresses {
            [] => Err(io::Error::other("no address is available")),
            [only] => Self::connect_to(*only).await,
            [first, others @ ..] => {
                let others = others.iter().take(ADDRESSES_MAX - 1).copied().map(Self::connect_to);
                let others = Vec::from_iter(others.map(Box::pin));
                let any_other = async { Ok(select_ok(others).await?.0) };
                race(Self::connect_to(*first), HEAD_START, any_other).await
            }
        }
    }

    async fn connect_to(addr: SocketAddr) -> io::Result<Self> {
        #[cfg(debug_assertions)]
        if let Some(connecting) = crate::simulated::current().map(|host| host.connect(addr)) {
            return connecting.await.map(Self::Simulated);
        }
        tokio::net::TcpStream::connect(addr).await.map(Self::System)
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.peer_addr(), connection => Ok(connection.peer_addr()))
    }

    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        either!(self, stream => stream.set_nodelay(nodelay), _ => Ok(()))
    }

    pub fn set_keepalive(&self, keepalive: &TcpKeepalive) -> io::Result<()> {
        either!(self, stream => SockRef::from(stream).set_tcp_keepalive(keepalive), _ => Ok(()))
    }

    pub async fn peek(&self, buf: &mut [u8]) -> io::Result<usize> {
        either!(self, stream => stream.peek(buf).await, connection => Ok(poll_fn(|cx| connection.poll_peek(cx, buf)).await))
    }
}

/// Returns the first success. `second` starts when `first` fails, or after `head_start`. If both fail, returns the
/// error of `first`.
pub async fn race<T>(
    first: impl Future<Output = io::Result<T>>,
    head_start: Duration,
    second: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let mut first = pin!(first);
    let mut second = pin!(second);
    let error = match tokio::time::timeout(head_start, &mut first).await {
        Ok(Ok(won)) => return Ok(won),
        Ok(Err(error)) => error,
        Err(_) => match select(&mut first, &mut second).await {
            Either::Left((Ok(won), _)) | Either::Right((Ok(won), _)) => return Ok(won),
            Either::Left((Err(error), _)) => error,
            Either::Right((Err(_), _)) => return first.await,
        },
    };
    second.await.map_err(|_| error)
}

impl AsyncRead for TcpStream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), io => Pin::new(io).poll_read(cx, buf))
    }
}

impl AsyncWrite for TcpStream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), io => Pin::new(io).poll_write(cx, buf))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), io => Pin::new(io).poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), io => Pin::new(io).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), io => Pin::new(io).poll_shutdown(cx))
    }
}
