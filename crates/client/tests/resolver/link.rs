//! A TCP proxy between a client and a node, which a test can cut.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

/// Cutting the link closes its connections and refuses new ones.
pub struct Link {
    pub address: SocketAddr,
    target: SocketAddr,
    forwarding: Option<JoinHandle<()>>,
}

impl Link {
    pub async fn new(target: SocketAddr) -> Self {
        // Use a unique loopback address, so that no other test takes the port while the link is cut.
        static HOSTS: AtomicU16 = AtomicU16::new(1);
        let [high, low] = HOSTS.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let listener = TcpListener::bind(SocketAddr::from(([127, 1, high, low], 0))).await.unwrap();
        let address = listener.local_addr().unwrap();
        Self { address, target, forwarding: Some(tokio::spawn(forward(listener, target))) }
    }

    pub fn is_cut(&self) -> bool {
        self.forwarding.is_none()
    }

    /// Returns when the port is free and all connections are closed.
    pub async fn cut(&mut self) {
        if let Some(forwarding) = self.forwarding.take() {
            forwarding.abort();
            let _ = forwarding.await;
        }
    }

    pub fn restore(&mut self) {
        if self.is_cut() {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            socket.bind(self.address).unwrap();
            self.forwarding = Some(tokio::spawn(forward(socket.listen(1_024).unwrap(), self.target)));
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some(forwarding) = &self.forwarding {
            forwarding.abort();
        }
    }
}

async fn forward(listener: TcpListener, target: SocketAddr) {
    // Aborting this task drops the set, which closes every connection.
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut inbound, _)) = listener.accept().await else { return };
        connections.spawn(async move {
            let Ok(mut outbound) = TcpStream::connect(target).await else { return };
            let _ = (inbound.set_nodelay(true), outbound.set_nodelay(true));
            let _ = copy_bidirectional(&mut inbound, &mut outbound).await;
        });
        while connections.try_join_next().is_some() {}
    }
}
