//! A process's handles to the [`Network`].

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use berth_host::simulated::{Connecting, Connection, Port};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::network::{Backlog, Network, Pipe, Segment};

/// The first port that a bind to port 0 can get.
const FIRST_FREE_PORT: u16 = 10_000;

#[derive(Debug)]
struct Listener {
    network: Arc<Mutex<Network>>,
    addr: SocketAddr,
}

#[derive(Debug)]
struct Socket {
    network: Arc<Mutex<Network>>,
    /// The index of the pipe that it reads.
    reads: usize,
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").finish_non_exhaustive()
    }
}

pub(crate) fn bind(network: &Arc<Mutex<Network>>, addr: SocketAddr) -> io::Result<Arc<dyn Port>> {
    let ports = &mut network.lock().ports;
    let candidates = if addr.port() == 0 { FIRST_FREE_PORT..=u16::MAX } else { addr.port()..=addr.port() };
    let free = candidates.map(|port| SocketAddr::new(addr.ip(), port)).find(|addr| !ports.contains_key(addr));
    let addr = free.ok_or(io::ErrorKind::AddrInUse)?;
    ports.insert(addr, Backlog::default());
    Ok(Arc::new(Listener { network: Arc::clone(network), addr }))
}

pub(crate) fn connect(network: &Arc<Mutex<Network>>, ip: IpAddr, to: SocketAddr) -> Connecting {
    let socket = Socket { network: Arc::clone(network), reads: network.lock().open(ip, to) };
    Box::pin(async move {
        let is_accepted =
            |cx: &mut Context<'_>| socket.poll(cx, |pipe| pipe.is_accepted, |pipe| pipe.is_accepted);
        match poll_fn(is_accepted).await {
            true => Ok(Box::new(socket) as Box<dyn Connection>),
            false => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    })
}

impl Port for Listener {
    fn addr(&self) -> SocketAddr {
        self.addr
    }

    fn listen(&self) {
        self.network.lock().ports.get_mut(&self.addr).unwrap().is_listening = true;
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<Box<dyn Connection>> {
        let mut network = self.network.lock();
        let backlog = network.ports.get_mut(&self.addr).unwrap();
        let Some(reads) = backlog.pipes.pop_front() else {
            backlog.acceptor = Some(cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(Box::new(Socket { network: Arc::clone(&self.network), reads }))
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut network = self.network.lock();
        for reads in network.ports.remove(&self.addr).unwrap().pipes {
            network.send(reads ^ 1, Segment::Close);
        }
    }
}

impl Socket {
    /// Calls `access` when the incoming pipe is ready or closed.
    fn poll<T>(
        &self,
        cx: &mut Context<'_>,
        is_ready: fn(&Pipe) -> bool,
        access: impl FnOnce(&mut Pipe) -> T,
    ) -> Poll<T> {
        let pipe = &mut self.network.lock().pipes[self.reads];
        if is_ready(pipe) || pipe.is_closed {
            return Poll::Ready(access(pipe));
        }
        pipe.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn send(&self, segment: Segment) {
        self.network.lock().send(self.reads ^ 1, segment);
    }
}

fn has_data(pipe: &Pipe) -> bool {
    !pipe.arrived.is_empty()
}

impl Connection for Socket {
    fn peer_addr(&self) -> SocketAddr {
        self.network.lock().pipes[self.reads].from
    }

    fn poll_peek(&self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<usize> {
        self.poll(cx, has_data, |pipe| io::Read::read(&mut &*pipe.arrived.make_contiguous(), buf).unwrap())
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(cx, has_data, |pipe| {
            let count = pipe.arrived.len().min(buf.remaining());
            buf.put_slice(&pipe.arrived.make_contiguous()[..count]);
            pipe.arrived.drain(..count);
            Ok(())
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut data = Vec::new();
        bufs.iter().for_each(|buf| data.extend_from_slice(buf));
        let count = data.len();
        self.send(Segment::Data(data));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(Segment::Close);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.send(Segment::Close);
    }
}
