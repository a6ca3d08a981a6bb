//! Without a quorum, a surviving replica does not hide DPS from the resolver's fallback.

use berth_azure::id::DeviceId;
use berth_client::v1::{NegativeKind, OperationKind};
use berth_client::{Call, Client, DpsAccess, Options, ResolveError, Resolver, ResolverOptions, Source};
use berth_tests::azure::{Azure, SCOPE, device};
use berth_tests::process::{Cluster, ClusterOptions, eventually};

use crate::backups::hold::run;
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;

const MAPPED: u64 = 0;
const DISABLED: u64 = 1;
/// Only DPS knows this device.
const NEW: u64 = 2;

struct Outage {
    azure: Azure,
    resolver: Resolver,
    _cluster: Cluster,
}

impl Outage {
    async fn with_operations(operations: u64) -> Self {
        let azure = Azure::start(&HUBS.map(str::to_owned), 3).await;
        let options = ClusterOptions { extra_config: azure.node_config(), ..Default::default() };
        let mut cluster = Cluster::start(binary(), 3, options);
        cluster.wait_all_ready().await;
        populate(&cluster, &azure, NEW).await;
        run(&cluster, &format!("device assign {} --status disabled --mapping-only", device(DISABLED)));
        let endpoints = [cluster.endpoints()[2].to_string()];
        let client = Client::connect(&endpoints, Options::default()).unwrap();
        let dps = vec![DpsAccess { scope: SCOPE.to_owned(), service: azure.dps() }];
        let resolver = Resolver::new(client, ResolverOptions { dps, ..Default::default() }).unwrap();
        let granted =
            eventually(|| async { (resolver.stats().dps_operations_left >= operations).then_some(()) });
        granted.await.expect("the cluster grants operations");
        // This lookup also brings the survivor up to date.
        cluster.cli(2).ok(&format!("lookup {}", device(MAPPED)));
        cluster.kill(0);
        cluster.kill(1);
        assert_eq!(resolver.resolve(&device(MAPPED)).await.unwrap().source, Source::Bounded);
        Self { azure, resolver, _cluster: cluster }
    }

    async fn negative(&self, device_id: &str) -> NegativeKind {
        match self.resolver.resolve(device_id).await {
            Err(ResolveError::NoHub(no_hub)) if !no_hub.confirmed => no_hub.kind,
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dps_answers_for_a_device_that_the_replica_lacks() {
    let outage = Outage::with_operations(2).await;
    let found = outage.resolver.resolve(&device(NEW)).await.unwrap();
    assert_eq!((found.hub.as_str(), found.source), (HUBS[0], Source::Dps));
    assert_eq!(outage.negative("mistyped").await, NegativeKind::Unknown);
    assert_eq!(outage.negative(&device(DISABLED)).await, NegativeKind::Disabled);
}

#[tokio::test(flavor = "multi_thread")]
async fn dps_answers_after_the_hub_of_the_replica_has_missed() {
    let Outage { azure, resolver, _cluster } = Outage::with_operations(1).await;
    azure.place_devices(vec![(device(MAPPED), HUBS[1].to_owned())]).await;
    let id = DeviceId::new(&device(MAPPED)).unwrap();
    let read = async |at: berth_client::Resolved| azure.hub(&at.hub).twin(&id).await.map(|_| at);
    let call = Call { kind: OperationKind::Read, ..Call::default() };
    let at = resolver.with_device(id.as_str(), call, read).await.unwrap();
    assert_eq!((at.hub.as_str(), at.source), (HUBS[1], Source::Dps));
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_ids_do_not_spend_the_whole_grant() {
    let outage = Outage::with_operations(11).await;
    let granted = outage.resolver.stats().dps_operations_left;
    for number in 0..25 {
        assert_eq!(outage.negative(&format!("mistyped-{number}")).await, NegativeKind::Unknown);
    }
    assert_eq!(outage.resolver.stats().dps_operations_left, granted - 10);
}
