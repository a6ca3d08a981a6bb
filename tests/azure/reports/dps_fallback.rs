//! The resolver's DPS fallback while the whole cluster is down.

use std::assert_matches;
use std::time::Duration;

use berth_client::{
    Client, DpsAccess, LastKnownOptions, Options, ResolveError, Resolver, ResolverOptions, Source,
};
use berth_sim::{apply, simulated};

use crate::bed::{AzureBed, HUBS, SCOPE, emulator};

#[apply(simulated!)]
async fn dps_fallback_stays_within_its_grant() {
    let bed = AzureBed::real_time(emulator(), 1).await;
    bed.seed_and_assign("d-", HUBS[0], 2).await;
    let options = Options { deadline: Duration::from_secs(2), ..Options::default() };
    let client = Client::connect(&[bed.node.endpoint()], options).unwrap();
    let options = ResolverOptions {
        patience: Duration::from_millis(300),
        last_known: LastKnownOptions { devices_max: 0, ..LastKnownOptions::default() },
        dps: vec![DpsAccess { scope: SCOPE.to_owned(), service: bed.dps.clone() }],
        ..ResolverOptions::default()
    };
    let resolver = Resolver::new(client, options).unwrap();
    // The first lookup may exceed `patience`. Disable the DPS fallback until the cluster has responded.
    let cluster_only = resolver.with_last_resort(Source::Bounded);
    let warm_up = async {
        while !cluster_only
            .resolve("d-000000")
            .await
            .is_ok_and(|resolved| resolved.source == Source::Linearizable)
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), warm_up)
        .await
        .expect("no linearizable response from the cluster");
    while resolver.stats().dps_operations_left < 2 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    bed.node.shutdown().await;

    let left = resolver.stats().dps_operations_left;
    for _ in 0..20 {
        let resolved = resolver.resolve("d-000000").await.unwrap();
        assert_eq!((resolved.hub.as_str(), resolved.source, resolved.epoch), (HUBS[0], Source::Dps, 0));
    }
    assert_eq!(resolver.stats().dps_operations_left, left - 1, "twenty lookups should share one DPS query");
    let unknown = resolver.resolve("d-000009").await.unwrap_err();
    assert_matches!(&unknown, ResolveError::Failed(error) if error.is_unavailable());
    for n in 10..40 {
        let _ = tokio::time::timeout(Duration::from_millis(50), resolver.resolve(&format!("d-{n:06}"))).await;
    }
    assert_eq!(resolver.stats().dps_operations_left, 0);
    let exhausted = resolver.resolve("d-000001").await.unwrap_err();
    assert_matches!(&exhausted, ResolveError::Failed(error) if error.is_unavailable());
}

#[apply(simulated!)]
async fn dps_fallback_does_not_return_the_device_host() {
    let link = "hub-a.device.azure-devices.net";
    let bed = AzureBed::start(emulator().edit(|config| config.dps[0].hubs[0].host = link.to_owned())).await;
    bed.seed_and_assign("d-", link, 1).await;
    let client = bed.node.client();
    let dps = vec![DpsAccess { scope: SCOPE.to_owned(), service: bed.dps.clone() }];
    let resolver = Resolver::new(client, ResolverOptions { dps, ..ResolverOptions::default() }).unwrap();
    let granted = berth_tests::process::eventually(|| async {
        (resolver.stats().dps_operations_left > 0).then_some(())
    });
    granted.await.expect("the cluster grants operations");
    bed.node.shutdown().await;
    let resolved = resolver.resolve("d-000000").await.unwrap();
    assert_eq!((resolved.hub.as_str(), resolved.source), (HUBS[0], Source::Dps));
}
