//! A client that prefers its endpoints. Node 0 is near, and the other nodes are discovered.

use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{Client, Options, bounded, linearizable, local, v1};
use berth_sim::{apply, simulated};

use crate::link::Link;
use crate::test_bed::{ResolverBed, fast_options};

const FROZEN_MS: u64 = 600_000;

/// Returns a client that is given `near`, and has discovered all nodes of `bed`.
async fn connect(bed: &ResolverBed, near: &[String], hedge_after: Duration) -> Client {
    bed.directory.put("d-1", Some("hub-1"));
    for node in &bed.nodes {
        *node.status.members.lock().unwrap() = bed.addresses();
    }
    let options = Options { hedge_after, attempt_timeout: Duration::from_secs(5), ..fast_options() };
    let client = Client::connect(near, options).unwrap();
    client.clone().prefer_endpoints();
    client.discover().await.unwrap();
    client
}

async fn without_hedges(bed: &ResolverBed) -> Client {
    connect(bed, &bed.addresses()[..1], Duration::from_secs(600)).await
}

fn far_calls(bed: &ResolverBed) -> u64 {
    bed.calls() - bed.nodes[0].calls()
}

async fn assert_stays_near(bed: &ResolverBed, client: &Client, consistency: Option<v1::Consistency>) {
    let before = far_calls(bed);
    for _ in 0..6 {
        client.lookup("d-1", consistency.clone()).await.unwrap();
    }
    assert_eq!(far_calls(bed), before, "{consistency:?}");
}

async fn wait_for_return(bed: &ResolverBed, client: &Client) {
    let before = bed.nodes[0].calls();
    while bed.nodes[0].calls() == before {
        client.lookup("d-1", linearizable()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[apply(simulated!)]
async fn steady_lookups_stay_at_the_endpoint() {
    let bed = ResolverBed::start(3).await;
    let client = without_hedges(&bed).await;
    for consistency in [linearizable(), bounded(Duration::from_secs(5)), local()] {
        assert_stays_near(&bed, &client, consistency).await;
    }
}

#[apply(simulated!)]
async fn linearizable_lookup_that_waits_for_other_regions_is_not_hedged_there() {
    let bed = ResolverBed::start(3).await;
    let client = connect(&bed, &bed.addresses()[..1], Duration::from_millis(1)).await;
    bed.nodes[0].delay_ms.store(20, Ordering::SeqCst);
    client.lookup("d-1", linearizable()).await.unwrap();
    assert_eq!(far_calls(&bed), 0);
}

#[apply(simulated!)]
async fn retry_goes_to_the_other_endpoint() {
    let mut bed = ResolverBed::start(4).await;
    let client = connect(&bed, &bed.addresses()[..2], Duration::from_secs(600)).await;
    bed.links[0].cut().await;
    for _ in 0..6 {
        client.lookup("d-1", local()).await.unwrap();
    }
    assert_eq!(bed.nodes[1].calls(), 6);
}

#[apply(simulated!)]
async fn lookups_leave_a_dead_endpoint_and_return() {
    let mut bed = ResolverBed::start(3).await;
    let client = without_hedges(&bed).await;
    bed.links[0].cut().await;
    for consistency in [local(), linearizable()] {
        client.lookup("d-1", consistency).await.unwrap();
    }
    bed.links[0].restore();
    wait_for_return(&bed, &client).await;
    assert_stays_near(&bed, &client, linearizable()).await;
    assert_stays_near(&bed, &client, local()).await;
}

#[apply(simulated!)]
async fn hedges_get_past_a_frozen_endpoint_and_its_advertised_address() {
    for consistency in [local(), linearizable()] {
        let bed = ResolverBed::start(2).await;
        let proxy = Link::new(bed.links[0].address);
        let client = connect(&bed, &[proxy.address.to_string()], Duration::from_millis(10)).await;
        bed.nodes[0].delay_ms.store(FROZEN_MS, Ordering::SeqCst);
        client.lookup("d-1", consistency).await.unwrap();
    }
}

#[apply(simulated!)]
async fn isolated_endpoint_loses_only_the_reads_that_it_refuses() {
    let bed = ResolverBed::start(3).await;
    let client = without_hedges(&bed).await;
    bed.nodes[0].is_partitioned.store(true, Ordering::SeqCst);
    bed.nodes[0].fall_behind();
    for consistency in [linearizable(), bounded(Duration::ZERO), linearizable()] {
        client.lookup("d-1", consistency).await.unwrap();
        assert_stays_near(&bed, &client, local()).await;
        assert_stays_near(&bed, &client, bounded(Duration::from_secs(600))).await;
    }
}

#[apply(simulated!)]
async fn local_reads_leave_a_stale_endpoint_for_a_fresh_one() {
    let bed = ResolverBed::start(3).await;
    let client = connect(&bed, &bed.addresses()[..2], Duration::from_secs(600)).await;
    bed.nodes[0].fall_behind_since(Duration::from_secs(10));
    for _ in 0..6 {
        client.lookup("d-1", local()).await.unwrap();
    }
    assert_eq!([bed.nodes[0].calls(), bed.nodes[1].calls()], [1, 5]);
}

#[apply(simulated!)]
async fn local_reads_stay_at_the_only_endpoint_while_it_is_stale() {
    let bed = ResolverBed::start(3).await;
    let client = without_hedges(&bed).await;
    bed.nodes[0].fall_behind_since(Duration::from_secs(10));
    assert_stays_near(&bed, &client, local()).await;
}

#[apply(simulated!)]
async fn local_reads_in_a_cut_off_region_wait_for_no_other_node() {
    let bed = ResolverBed::start(3).await;
    let client = without_hedges(&bed).await;
    bed.nodes[0].is_partitioned.store(true, Ordering::SeqCst);
    bed.nodes[1..].iter().for_each(|node| node.delay_ms.store(FROZEN_MS, Ordering::SeqCst));
    tokio::select! {
        result = client.lookup("d-1", linearizable()) => panic!("{result:?}"),
        () = async {
            while far_calls(&bed) == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            assert_stays_near(&bed, &client, local()).await;
        } => {}
    }
}
