//! A TCP proxy between a client and a node, which a test can cut.

use std::net::SocketAddr;

use berth_host::net::{TcpListener, TcpStream};
use tokio::io::copy_bidirectional;
use tokio::task::{JoinHandle, JoinSet};

/// Cutting the link closes its connections and refuses new ones.
pub struct Link {
    pub address: SocketAddr,
    target: SocketAddr,
    forwarding: Option<JoinHandle<()>>,
}

impl Link {
    pub fn new(target: SocketAddr) -> Self {
        let (listener, address) = listen();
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
            let listener = TcpListener::bind(self.address).unwrap();
            self.forwarding = Some(tokio::spawn(forward(listener, self.target)));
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

pub fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

async fn forward(listener: TcpListener, target: SocketAddr) {
    // Aborting this task drops the set, which closes every connection.
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut inbound, _)) = listener.accept().await else { return };
        connections.spawn(async move {
            let Ok(mut outbound) = TcpStream::connect(&[target]).await else { return };
            let _ = copy_bidirectional(&mut inbound, &mut outbound).await;
        });
        while connections.try_join_next().is_some() {}
    }
}
