//! The limit on connections.

use berth_host::net::TcpStream;
use berth_sim::{apply, simulated};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{GatewayTest, device};
use crate::bed::HUBS;

/// Opens a connection, and makes one call.
async fn used_connection(test: &GatewayTest) -> TcpStream {
    let mut socket = TcpStream::connect(&[test.gateway.addresses().calls]).await.unwrap();
    socket.write_all(b"HEAD /twins/a HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(socket.read_u8().await.unwrap());
    }
    socket
}

#[apply(simulated!)]
async fn new_connection_replaces_the_one_that_has_been_idle_longest() {
    let test = GatewayTest::with_settings(|settings| settings.limits.connections = Some(2)).await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let (mut oldest, mut newer) = (used_connection(&test).await, used_connection(&test).await);
    test.app.twin(&device("a-000000")).await.unwrap();
    assert!(oldest.read_u8().await.is_err());
    newer.write_all(b"HEAD /twins/a HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    assert_eq!(newer.read_u8().await.unwrap(), b'H');
    test.stop().await;
}
