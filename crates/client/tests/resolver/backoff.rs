//! Tests the retries at hubs that fail or throttle.

use std::assert_matches;
use std::time::Duration;

use berth_client::{Call, DeviceError, HubFailureKind, ResolverOptions};
use berth_sim::{apply, simulated};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::device::MockHubs;
use crate::test_bed::ResolverBed;

const THROTTLED: HubFailureKind = HubFailureKind::Throttled { retry_after: None };

fn within(deadline: Duration) -> Call {
    Call { deadline, repeatable: true, ..Call::default() }
}

#[apply(simulated!)]
async fn failing_hub_does_not_spend_the_retries_of_another() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("sick", Some("hub-1"));
    bed.directory.put("healthy", Some("hub-2"));
    let resolver = bed.resolver(ResolverOptions::default());
    // These calls reserve their hub's retries for a minute.
    let failing = MockHubs::with_errors([HubFailureKind::Unreached; 10_000]);
    let operation = async |at| failing.call(&at);
    let flood = (0..700).map(|_| resolver.with_device("sick", within(Duration::from_secs(60)), &operation));
    let healthy = async {
        while failing.called().len() < 700 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let hubs = MockHubs::with_errors([THROTTLED]);
        resolver.with_device("healthy", within(Duration::from_secs(10)), async |at| hubs.call(&at)).await
    };
    tokio::select! {
        _ = join_all(flood) => panic!("the failing calls have ended"),
        result = healthy => assert_eq!(result.unwrap(), "hub-2"),
    }
}

#[apply(simulated!)]
async fn failing_hub_gets_few_requests() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(ResolverOptions::default());
    let hubs = MockHubs::with_errors([HubFailureKind::Unknown; 50]);
    let call = within(Duration::from_secs(3));
    resolver.with_device("d-1", call, async |at| hubs.call(&at)).await.unwrap_err();
    assert!(hubs.called().len() <= 5, "{}", hubs.called().len());
}

#[apply(simulated!)]
async fn retry_after_throttling_starts_only_in_the_first_half() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(ResolverOptions::default());
    let hubs =
        MockHubs::with_errors([HubFailureKind::Throttled { retry_after: Some(Duration::from_secs(6)) }]);
    let result =
        resolver.with_device("d-1", within(Duration::from_secs(10)), async |at| hubs.call(&at)).await;
    assert_matches!(result, Err(DeviceError::Failed { again_after: None, .. }));
}

#[apply(simulated!)]
async fn backoff_ends_when_the_device_leaves_the_hub() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    let resolver = bed.resolver(ResolverOptions::default());
    let delay = Duration::from_secs(60);
    let hubs = MockHubs::with_errors([HubFailureKind::Throttled { retry_after: Some(delay) }]);
    let operation = async |at| {
        bed.directory.put("d-1", Some("hub-2"));
        hubs.call(&at)
    };
    let started = Instant::now();
    assert_eq!(resolver.with_device("d-1", within(3 * delay), operation).await.unwrap(), "hub-2");
    assert!(started.elapsed() < delay);
}
