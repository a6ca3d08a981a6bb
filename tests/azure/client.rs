//! The client library with the whole cluster down: it asks the provisioning service itself, within what was granted.

use std::time::Duration;

use berth_client::{
    Client, DpsAccess, LastKnownOptions, Options, ResolveError, Resolver, ResolverOptions, Source,
};

use crate::world::{HUBS, SCOPE, World};

#[tokio::test(flavor = "multi_thread")]
async fn with_the_cluster_down_the_provisioning_service_is_asked_within_its_grant() {
    let world = World::raised("", 1).await;
    world.agree("d-", HUBS[0], 2).await;
    let options = Options { deadline: Duration::from_secs(2), ..Options::default() };
    let client = Client::connect(&[world.node.addresses().client.to_string()], options).unwrap();
    let options = ResolverOptions {
        patience: Duration::from_millis(300),
        last_known: LastKnownOptions { devices_max: 0, ..LastKnownOptions::default() },
        dps: vec![DpsAccess { scope: SCOPE.to_owned(), service: world.dps.clone() }],
        ..ResolverOptions::default()
    };
    let resolver = Resolver::new(client, options).unwrap();
    // A first answer may take longer than the patience. The provisioning service is not asked in its place yet.
    let nodes = resolver.with_last_resort(Source::Bounded);
    let answered = async {
        while !nodes.resolve("d-000000").await.is_ok_and(|found| found.source == Source::Linearizable) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), answered).await.expect("the cluster gives a fresh answer");
    while resolver.stats().dps_operations_left < 2 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    world.node.shutdown().await;

    let left = resolver.stats().dps_operations_left;
    for _ in 0..20 {
        let found = resolver.resolve("d-000000").await.unwrap();
        assert_eq!((found.hub.as_str(), found.source, found.epoch), (HUBS[0], Source::Dps, 0));
    }
    assert_eq!(resolver.stats().dps_operations_left, left - 1, "twenty callers, one question");
    let nobody = resolver.resolve("d-000009").await.unwrap_err();
    assert!(matches!(&nobody, ResolveError::Failed(error) if error.is_unavailable()), "{nobody}");
    for n in 10..40 {
        let _ = tokio::time::timeout(Duration::from_millis(50), resolver.resolve(&format!("d-{n:06}"))).await;
    }
    assert_eq!(resolver.stats().dps_operations_left, 0);
    let spent = resolver.resolve("d-000001").await.unwrap_err();
    assert!(matches!(&spent, ResolveError::Failed(error) if error.is_unavailable()), "{spent}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dps_fallback_does_not_return_the_device_host() {
    let link = "hub-a.device.azure-devices.net";
    let world = World::configured("", |config| config.dps[0].hubs[0].host = link.to_owned()).await;
    world.agree("d-", link, 1).await;
    let client = Client::connect(&[world.node.addresses().client.to_string()], Options::default()).unwrap();
    let dps = vec![DpsAccess { scope: SCOPE.to_owned(), service: world.dps.clone() }];
    let resolver = Resolver::new(client, ResolverOptions { dps, ..ResolverOptions::default() }).unwrap();
    let granted = berth_tests::process::eventually(|| async {
        (resolver.stats().dps_operations_left > 0).then_some(())
    });
    granted.await.expect("the cluster grants operations");
    world.node.shutdown().await;
    let found = resolver.resolve("d-000000").await.unwrap();
    assert_eq!((found.hub.as_str(), found.source), (HUBS[0], Source::Dps));
}
