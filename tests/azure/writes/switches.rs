//! A migration has switched lookups without the device.

use std::assert_matches;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use berth_client::{ApiError, Call, DeviceError, ResolveError, Resolver, ResolverOptions};
use berth_emulator::Clock as _;
use berth_proto::v1::{
    ApplyRequest, DesiredScope, DesiredTopology, Doubt, FollowRequest, GetRequest, HubObservation,
    MigrationPhase, OperationKind, get_request,
};
use berth_sim::{apply, simulated};

use super::{ID, doubt, follow, hub_for, request, status_after_refusal, write_hub};
use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, HUBS, SCOPE};

async fn evacuate(bed: &AzureBed, flags: &str) {
    bed.berth(&format!("evacuate {A} --to {B} --reason test {flags}")).await;
    bed.within(10, async || bed.enrolled_hub(ID).await == B).await;
}

/// Starts with a sleeper whose lookups have switched to its copy.
async fn switched_onto_copy(flags: &str) -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&units(1), B).await;
    evacuate(&bed, flags).await;
    bed
}

/// Starts with a rollback that cannot confirm its member, which is connected at the source.
pub(super) async fn rolling_back() -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.connect(ID, A).await;
    evacuate(&bed, "").await;
    bed.set_outage(DPS, true).await;
    bed.berth(&format!("hub update {A} --state active")).await;
    bed.berth("migrate rollback 1 --follow").await;
    bed.within(10, async || bed.are_at(&units(1), Some(A))).await;
    bed
}

fn resolver(bed: &AzureBed) -> Resolver {
    Resolver::new(bed.client.clone(), ResolverOptions::default()).unwrap()
}

#[apply(simulated!)]
async fn only_writes_and_messages_are_held() {
    let bed = switched_onto_copy("").await;
    for kind in [OperationKind::Unspecified, OperationKind::Write, OperationKind::Message] {
        let problem = hub_for(&bed, request(kind)).await.unwrap_err();
        assert!(
            [B, "migrations/1", "has not been seen there"].iter().all(|text| problem.contains(text)),
            "{problem}"
        );
        assert_eq!(hub_for(&bed, FollowRequest { accept_loss: true, ..request(kind) }).await.unwrap(), B);
    }
    for kind in [OperationKind::Read, OperationKind::Method] {
        assert_eq!(hub_for(&bed, request(kind)).await.unwrap(), B);
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn plain_lookups_show_the_doubt() {
    let bed = switched_onto_copy("").await;
    bed.seed_and_assign("other-", B, 1).await;
    assert_eq!(doubt(&bed).await, Doubt::Switched);
    let rows = resolver(&bed).resolve_many(&["other-000000", ID, "unknown"]).await.unwrap();
    let doubts = Vec::from_iter(rows.into_iter().flatten().map(|row| row.doubt));
    assert_eq!(doubts, [None, Some(Doubt::Switched)]);
    assert_eq!(bed.json(&format!("lookup {ID}")).await["doubt"], "SWITCHED");
    assert!(bed.berth(&format!("lookup {ID} other-000000")).await.contains("SWITCHED"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn activity_lets_a_write_pass_but_settles_nothing() {
    let bed = switched_onto_copy("").await;
    bed.set_outage(DPS, true).await;
    write_hub(&bed).await.unwrap_err();
    bed.connect(ID, B).await;
    assert_eq!(write_hub(&bed).await.unwrap(), B);
    let reads = bed.count_calls("hub.twin.get");
    hub_for(&bed, request(OperationKind::Write)).await.unwrap();
    assert_eq!((doubt(&bed).await, bed.count_calls("hub.twin.get")), (Doubt::Switched, reads));
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_ends_the_doubt_of_a_device_that_shows_no_activity() {
    let bed = switched_onto_copy("").await;
    write_hub(&bed).await.unwrap_err();
    bed.place_all(&units(1), B).await;
    assert_eq!(write_hub(&bed).await.unwrap(), B);
    bed.within(30, async || doubt(&bed).await == Doubt::Unspecified).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn dps_decides_without_a_hub_credential() {
    let bed = switched_onto_copy("").await.without_hub_credentials().await;
    bed.connect(ID, B).await;
    write_hub(&bed).await.unwrap_err();
    bed.place_all(&units(1), B).await;
    bed.within(30, async || hub_for(&bed, request(OperationKind::Write)).await.is_ok()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn handover_has_no_doubt() {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("migrate create --from {A} --to {B}")).await;
    bed.berth("migrate stage 1").await;
    bed.reach(MigrationPhase::Staged).await;
    bed.berth("migrate start 1").await;
    bed.await_instructed(1).await;
    assert_eq!((doubt(&bed).await, write_hub(&bed).await.unwrap().as_str()), (Doubt::Unspecified, A));
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_without_dps_has_no_doubt() {
    let bed = AzureBed::realistic().await;
    bed.berth(&format!("device assign {ID} --hub {A}")).await;
    bed.berth(&format!("evacuate {A} --to {B} --reason test")).await;
    bed.within(10, async || bed.are_at(&units(1), Some(B))).await;
    assert_eq!(hub_for(&bed, request(OperationKind::Write)).await.unwrap(), B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn straggler_is_held_until_its_migration_is_forgotten() {
    let bed = switched_onto_copy("").await;
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.reach(MigrationPhase::Completed).await;
    let bed = bed.restart().await;
    assert!(status_after_refusal(&bed).await.contains("remove those that are scrapped"));
    bed.berth("migrate forget 1 --accept LEFT_BEHIND").await;
    bed.within(10, async || doubt(&bed).await == Doubt::Unspecified).await;
    bed.finish_sweep().await;
    assert_eq!(write_hub(&bed).await.unwrap(), B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn completing_an_evacuation_from_a_lost_source_ends_the_doubt() {
    let bed = switched_onto_copy("--source-lost").await;
    assert!(status_after_refusal(&bed).await.contains("complete the evacuation"));
    bed.berth("migrate complete 1 --stragglers 1").await;
    bed.reach(MigrationPhase::Completed).await;
    bed.connect(ID, A).await;
    bed.finish_sweep().await;
    assert_eq!((doubt(&bed).await, write_hub(&bed).await.unwrap().as_str()), (Doubt::Unspecified, B));
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_passes_a_connected_device_until_the_target_has_it() {
    let bed = rolling_back().await;
    assert_eq!((doubt(&bed).await, write_hub(&bed).await.unwrap().as_str()), (Doubt::Returning, A));
    bed.create_identities(&units(1), B).await;
    assert!(hub_for(&bed, request(OperationKind::Write)).await.unwrap_err().contains("rolling back"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_holds_a_sleeper_until_dps_confirms_it() {
    let bed = rolling_back().await;
    bed.run(berth_emulator::Command::Disconnect { hub: A.to_owned(), device: ID.to_owned() }).await;
    write_hub(&bed).await.unwrap_err();
    bed.set_outage(DPS, false).await;
    bed.within(30, async || doubt(&bed).await == Doubt::Unspecified).await;
    assert_eq!(write_hub(&bed).await.unwrap(), A);
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_skips_a_target_that_is_down() {
    let bed = rolling_back().await;
    bed.set_outage(B, true).await;
    bed.within(10, async || hub_for(&bed, request(OperationKind::Write)).await.is_ok()).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn token_carries_the_kind_to_later_steps() {
    let bed = AzureBed::with_individuals(1).await;
    let mut tokens = Vec::new();
    for kind in [OperationKind::Write, OperationKind::Method] {
        tokens.push(follow(&bed, request(kind)).await.unwrap().token);
    }
    evacuate(&bed, "").await;
    let mut hubs = Vec::new();
    for token in tokens {
        let observation = HubObservation::NotFound.into();
        hubs.push(
            hub_for(&bed, FollowRequest { token, observation, ..request(OperationKind::Unspecified) })
                .await
                .ok(),
        );
    }
    assert_eq!(hubs, [None, Some(B.to_owned())]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn resolver_waits_for_a_device_that_has_just_been_switched() {
    let bed = AzureBed::with_individuals(1).await;
    bed.berth(&format!("evacuate {A} --to {B} --reason test")).await;
    bed.soon(1, async || bed.are_at(&units(1), Some(B))).await;
    let (bed_ref, waits) = (&bed, &AtomicU32::new(0));
    let arrive = |_| async move {
        if waits.fetch_add(1, Ordering::Relaxed) == 0 {
            bed_ref.place_all(&units(1), B).await;
        }
        bed_ref.clock.advance(Duration::from_secs(5));
        true
    };
    let write = async |at: berth_client::Resolved| Ok::<_, berth_azure::AzureError>(at.hub);
    let hub = resolver(&bed).with_device_or_drift(ID, Call::default(), &mut None, arrive, write).await;
    assert_eq!(hub.unwrap(), B);
    assert!(waits.load(Ordering::Relaxed) > 0);
    bed.stop().await;
}

#[apply(simulated!)]
async fn resolver_fails_at_once_for_a_late_device() {
    let bed = switched_onto_copy("").await;
    bed.pass_minutes(2, 60).await;
    let call = Call { deadline: Duration::from_secs(3_600), ..Call::default() };
    let result =
        resolver(&bed).with_device(ID, call, async |at| Ok::<_, berth_azure::AzureError>(at.hub)).await;
    let Err(DeviceError::Unresolved(ResolveError::Failed(error))) = result else { panic!("{result:?}") };
    assert_matches!(error.api_error(), Some(ApiError::Unverified { .. }), "{error}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn repeated_writes_share_their_reads_and_back_off() {
    let bed = switched_onto_copy("").await;
    let before = bed.count_calls("hub.twin.get");
    for _ in 0..600 {
        bed.clock.advance(Duration::from_secs(1));
        let writes = [(); 3].map(|()| hub_for(&bed, request(OperationKind::Write)));
        assert!(futures_util::future::join_all(writes).await.iter().all(Result::is_err));
    }
    // The leader's probes of the hubs read twins too.
    let reads = bed.count_calls("hub.twin.get") - before;
    assert!(reads < 100, "{reads} reads for 1,800 writes");
    bed.stop().await;
}

#[apply(simulated!)]
async fn write_passes_if_berth_may_read_neither_dps_nor_the_hub() {
    let bed = switched_onto_copy("").await;
    let scope =
        DesiredScope { name: SCOPE.to_owned(), credential_ref: Some(String::new()), ..Default::default() };
    let desired = Some(DesiredTopology { scopes: vec![scope], ..Default::default() });
    bed.client.apply(ApplyRequest { desired, ..Default::default() }).await.unwrap();
    assert!(status_after_refusal(&bed).await.contains("give the scope a credential"));
    let bed = bed.without_hub_credentials().await;
    assert_eq!(write_hub(&bed).await.unwrap(), B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn evacuated_stamp_names_only_the_own_source_as_a_copy_hub() {
    let bed = AzureBed::realistic().await;
    let other = HUBS[2];
    for line in ["stamp create spare".to_owned(), format!("hub create {} --stamp spare", HUBS[3])] {
        bed.berth(&line).await;
    }
    for (id, hub) in [("m-1", A), ("m-10", other)] {
        bed.berth(&format!("device assign {id} --hub {hub}")).await;
    }
    bed.berth("evacuate s --to spare --reason test").await;
    bed.within(60, async || {
        bed.mapping("m-1").await.r#move.is_none() && bed.mapping("m-1").await.hub == HUBS[3]
    })
    .await;
    bed.reach(MigrationPhase::Completed).await;
    for (id, hub) in [("m-1", A), ("m-10", other)] {
        let device = Some(get_request::Device::DeviceId(id.to_owned()));
        let found = bed.client.get(GetRequest { device, ..Default::default() }).await.unwrap();
        assert_eq!(found.copy_hubs, [hub]);
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn late_device_without_a_copy_is_not_held() {
    let bed = AzureBed::with_individuals(1).await;
    evacuate(&bed, "").await;
    bed.pass_minutes(2, 60).await;
    assert_eq!(hub_for(&bed, request(OperationKind::Write)).await.unwrap(), B);

    bed.create_identities(&units(1), B).await;
    bed.pass_minutes(1, 60).await;
    hub_for(&bed, request(OperationKind::Write)).await.unwrap_err();
    bed.stop().await;
}
