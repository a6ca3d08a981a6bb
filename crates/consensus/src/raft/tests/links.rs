//! A dialer that can cut individual links and delay responses.

use std::collections::HashSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::{Dial, PeerIo};

/// Buffer size for delayed responses.
const BUFFER_BYTES: usize = 64 * 1_024;

/// The cut links, as (caller name, target address), and the response delay.
#[derive(Clone, Default)]
pub struct LinkFaults(Arc<Mutex<HashSet<(String, String)>>>, Arc<Mutex<Duration>>);

impl LinkFaults {
    pub fn cut(&self, from: &str, to: &str) {
        self.0.lock().insert((from.to_owned(), to.to_owned()));
    }

    pub fn heal(&self) {
        self.0.lock().clear();
    }

    /// Delays responses on all links.
    pub fn delay_responses(&self, delay: Duration) {
        *self.1.lock() = delay;
    }

    pub fn dial(&self, from: &str) -> Arc<dyn Dial> {
        Arc::new(FaultyDial { faults: self.clone(), from: from.to_owned() })
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        self.0.lock().contains(&(from.to_owned(), to.to_owned()))
    }
}

struct FaultyDial {
    faults: LinkFaults,
    from: String,
}

impl Dial for FaultyDial {
    fn dial(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn PeerIo>>> {
        let (faults, from) = (self.faults.clone(), self.from.clone());
        Box::pin(async move {
            if faults.is_cut(&from, &addr) {
                return Err(io::ErrorKind::HostUnreachable.into());
            }
            let stream = TcpStream::connect(&addr).await?;
            stream.set_nodelay(true)?;
            let (responses, requests) = stream.into_split();
            let (delayed, delay_input) = tokio::io::duplex(BUFFER_BYTES);
            tokio::spawn(relay_delayed(responses, delay_input, faults.clone()));
            let stream = Box::new(tokio::io::join(delayed, requests));
            Ok(Box::new(FaultyIo { stream, faults, from, addr }) as Box<dyn PeerIo>)
        })
    }
}

/// Copies response bytes after the configured delay.
async fn relay_delayed(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    faults: LinkFaults,
) {
    let (chunks, mut due) = mpsc::unbounded_channel();
    let reading = async move {
        let mut chunk = vec![0; BUFFER_BYTES];
        while let Ok(count @ 1..) = from.read(&mut chunk).await {
            let _ = chunks.send((Instant::now() + *faults.1.lock(), chunk[..count].to_vec()));
        }
    };
    let writing = async move {
        while let Some((at, chunk)) = due.recv().await {
            sleep_until(at).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
        let _ = to.shutdown().await;
    };
    // Stop reading when the writer ends. At end of input, let the writer drain its queue.
    tokio::select! {
        () = writing => {}
        () = async { reading.await; std::future::pending().await } => {}
    }
}

/// A connection that fails on its next use after its link is cut.
struct FaultyIo {
    stream: Box<dyn PeerIo>,
    faults: LinkFaults,
    from: String,
    addr: String,
}

impl FaultyIo {
    fn check(&self) -> io::Result<()> {
        if self.faults.is_cut(&self.from, &self.addr) {
            Err(io::ErrorKind::ConnectionReset.into())
        } else {
            Ok(())
        }
    }
}

impl AsyncRead for FaultyIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for FaultyIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
