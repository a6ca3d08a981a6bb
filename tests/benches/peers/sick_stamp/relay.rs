//! A TCP relay that makes the hubs behind it hang.

use std::net::SocketAddr;

use tokio::io::{self, copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub struct Relay {
    pub address: SocketAddr,
    hangs: watch::Sender<bool>,
    _listener: JoinSet<()>,
}

impl Relay {
    pub async fn start(upstream: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (hangs, receiver) = watch::channel(false);
        let accept = async move {
            loop {
                let (client, _) = listener.accept().await.unwrap();
                tokio::spawn(serve(client, upstream, receiver.clone()));
            }
        };
        Self { address, hangs, _listener: JoinSet::from_iter([accept]) }
    }

    /// From now on, old and new connections stay open and lose their bytes.
    pub fn hang(&self) {
        self.hangs.send_replace(true);
    }
}

async fn serve(
    mut client: TcpStream,
    upstream: SocketAddr,
    mut hangs: watch::Receiver<bool>,
) -> io::Result<()> {
    let forward = async {
        let mut server = TcpStream::connect(upstream).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        copy_bidirectional(&mut client, &mut server).await
    };
    tokio::select! {
        biased;
        _ = hangs.wait_for(|hangs| *hangs) => {}
        result = forward => return result.map(drop),
    }
    copy(&mut client, &mut sink()).await.map(drop)
}
