//! Tests first steps from a replica.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::v1::OperationKind;
use berth_client::{
    Call, DeviceError, HubFailureKind, Resolved, Resolver, ResolverOptions, Source, bounded, local, v1,
};
use berth_sim::{apply, simulated};

use crate::device::{MockHubError, MockHubs};
use crate::test_bed::{ResolverBed, fast_fallback};

const SHORT_CALL: Call = Call {
    deadline: Duration::from_secs(2),
    repeatable: false,
    only_reads: false,
    kind: OperationKind::Method,
    accept_loss: false,
};

/// Returns a node that has missed the move of `d-1` from `hub-1` to `hub-2`.
async fn stale_bed() -> ResolverBed {
    let bed = ResolverBed::start(1).await;
    bed.directory.put("d-1", Some("hub-1"));
    bed.directory.put("d-2", Some("hub-1"));
    bed.nodes[0].fall_behind();
    bed.directory.put("d-1", Some("hub-2"));
    bed
}

/// Without fallbacks, only a first step can give a weak result.
fn strict(bed: &ResolverBed, first_step: Option<v1::Consistency>) -> Resolver {
    let options = ResolverOptions { last_resort: Source::Linearizable, ..fast_fallback() };
    bed.resolver(options).with_first_step(first_step)
}

async fn first_hub(resolver: &Resolver, device: &str) -> Option<(String, Source)> {
    let operation = async |at: Resolved| Ok::<_, MockHubError>((at.hub, at.source));
    resolver.with_device(device, SHORT_CALL, operation).await.ok()
}

fn at(hub: &str, source: Source) -> Option<(String, Source)> {
    Some((hub.to_owned(), source))
}

#[apply(simulated!)]
async fn local_first_step_needs_no_quorum() {
    let bed = stale_bed().await;
    bed.directory.set_quorum(false);
    assert_eq!(first_hub(&strict(&bed, local()), "d-2").await, at("hub-1", Source::Bounded));
}

#[apply(simulated!)]
async fn replica_past_the_age_serves_no_first_step() {
    let bed = stale_bed().await;
    assert_eq!(
        first_hub(&strict(&bed, bounded(Duration::ZERO)), "d-1").await,
        at("hub-2", Source::Linearizable)
    );
}

#[apply(simulated!)]
async fn plain_lookups_ignore_the_first_step() {
    let bed = stale_bed().await;
    assert_eq!(strict(&bed, local()).resolve("d-1").await.unwrap().source, Source::Linearizable);
}

#[apply(simulated!)]
async fn replica_without_a_hub_serves_no_first_step() {
    let bed = stale_bed().await;
    bed.directory.put("d-3", Some("hub-2"));
    assert_eq!(first_hub(&strict(&bed, local()), "d-3").await, at("hub-2", Source::Linearizable));
}

#[apply(simulated!)]
async fn device_with_a_move_gets_no_first_step() {
    let bed = ResolverBed::start(1).await;
    bed.directory.put_moving("d-1", Some("hub-1"), Some(v1::Move::default()));
    bed.nodes[0].fall_behind();
    bed.directory.put("d-1", Some("hub-2"));
    assert_eq!(first_hub(&strict(&bed, local()), "d-1").await, at("hub-2", Source::Linearizable));
}

#[apply(simulated!)]
async fn lookup_after_an_unreachable_hub_is_linearizable() {
    let bed = stale_bed().await;
    let hubs = MockHubs::with_errors([HubFailureKind::Unreached]);
    strict(&bed, local()).with_device("d-1", Call::default(), async |at| hubs.call(&at)).await.unwrap();
    assert_eq!(hubs.called(), ["hub-1", "hub-2"]);
}

#[apply(simulated!)]
async fn first_step_never_undoes_a_move_that_the_resolver_has_seen() {
    let bed = stale_bed().await;
    let resolver = strict(&bed, local());
    resolver.resolve("d-1").await.unwrap();
    assert_eq!(first_hub(&resolver, "d-1").await, at("hub-2", Source::Linearizable));
}

#[apply(simulated!)]
async fn first_step_never_hides_a_staging_that_the_resolver_has_seen() {
    let bed = stale_bed().await;
    let resolver = strict(&bed, local());
    resolver.resolve("d-2").await.unwrap();
    bed.directory.stage("d-2");
    resolver.resolve("d-2").await.unwrap();
    assert_eq!(first_hub(&resolver, "d-2").await, at("hub-1", Source::Linearizable));
}

#[apply(simulated!)]
async fn replica_behind_the_session_serves_other_devices() {
    let bed = stale_bed().await;
    let resolver = strict(&bed, local());
    resolver.resolve("d-1").await.unwrap();
    bed.directory.set_quorum(false);
    assert_eq!(first_hub(&resolver, "d-2").await, at("hub-1", Source::Bounded));
}

#[apply(simulated!)]
async fn slow_replica_still_serves_without_a_quorum() {
    let bed = stale_bed().await;
    bed.directory.set_quorum(false);
    bed.nodes[0].delay_ms.store(700, Ordering::SeqCst);
    let operation = async |at: Resolved| Ok::<_, MockHubError>(at.source);
    let source = strict(&bed, local()).with_device("d-2", Call::default(), operation).await.unwrap();
    assert_eq!(source, Source::Bounded);
}

#[apply(simulated!)]
async fn removed_device_gets_a_final_answer() {
    let bed = stale_bed().await;
    bed.directory.put("d-2", None);
    let hubs = MockHubs::with_errors([HubFailureKind::NotFound]);
    let result = strict(&bed, local()).with_device("d-2", Call::default(), async |at| hubs.call(&at)).await;
    assert_matches!(result, Err(DeviceError::Failed { again_after: None, .. }));
}

#[apply(simulated!)]
async fn not_found_without_a_quorum_is_temporary() {
    let bed = stale_bed().await;
    bed.directory.set_quorum(false);
    let hubs = MockHubs::with_errors([HubFailureKind::NotFound]);
    let result = strict(&bed, local()).with_device("d-1", SHORT_CALL, async |at| hubs.call(&at)).await;
    assert_matches!(result, Err(DeviceError::Failed { again_after: Some(_), .. }));
}

#[apply(simulated!)]
async fn sleeping_devices_are_not_reported_without_a_quorum() {
    let bed = stale_bed().await;
    bed.directory.set_quorum(false);
    let resolver = strict(&bed, local());
    let call_sleeper = async || {
        let operation = async |_| Err::<(), _>(MockHubError(HubFailureKind::Offline));
        let result = resolver.with_device("d-2", Call::default(), operation).await;
        assert_matches!(result, Err(DeviceError::Failed { again_after: None, .. }));
        resolver.stats().repeats
    };
    // The first report reveals the outage. Any later one would be repeated in vain.
    let repeats = call_sleeper().await;
    assert_eq!(call_sleeper().await, repeats);
}
