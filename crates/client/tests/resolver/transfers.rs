//! A large message on a slow link is sent once.

use std::time::Duration;

use berth_client::{Client, Options, v1};
use berth_host::net::TcpStream;
use berth_sim::{apply, simulated};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf, split};

use crate::link::listen;
use crate::test_bed::ResolverBed;

const HEDGE_AFTER: Duration = Duration::from_secs(1);

/// Copies at most 100 KB a second.
async fn trickle(mut from: ReadHalf<TcpStream>, mut to: WriteHalf<TcpStream>) {
    let mut buffer = [0; 2_000];
    while let Ok(length @ 1..) = from.read(&mut buffer).await
        && to.write_all(&buffer[..length]).await.is_ok()
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Looks a device up 2,000 times in one batch, over a slow link. Returns the number of hedges.
async fn count_hedges(device: &str, hub: &str) -> u64 {
    let bed = ResolverBed::start(1).await;
    bed.directory.put(device, Some(hub));
    let node = bed.links[0].address;
    let (listener, endpoint) = listen();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (from_client, to_client) = split(client);
            let (from_node, to_node) = split(TcpStream::connect(&[node]).await.unwrap());
            tokio::spawn(trickle(from_client, to_node));
            tokio::spawn(trickle(from_node, to_client));
        }
    });
    let long = Duration::from_secs(60);
    let options =
        Options { deadline: long, attempt_timeout: long, hedge_after: HEDGE_AFTER, ..Options::default() };
    let client = Client::connect(&[endpoint.to_string()], options).unwrap();
    // Only a node that has answered before gets a second copy.
    client.status(v1::StatusRequest {}).await.unwrap();
    let resolver = berth_client::Resolver::new(client.clone(), Default::default()).unwrap();
    let request = v1::BatchLookupRequest { device_ids: vec![device.to_owned(); 2_000], ..Default::default() };
    client.batch_lookup(request).await.unwrap();
    resolver.stats().hedges
}

#[apply(simulated!)]
async fn response_that_has_begun_is_not_hedged() {
    assert_eq!(count_hedges("d", &"h".repeat(100)).await, 0);
}

#[apply(simulated!)]
async fn large_request_is_not_hedged() {
    assert_eq!(count_hedges(&"d".repeat(100), "h").await, 0);
}
