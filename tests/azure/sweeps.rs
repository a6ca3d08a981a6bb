//! Sweeps against the Azure emulator: drift detection, Azure failures and enforcement.

mod costs;
mod counts;
mod first_load;
mod scope_removal;
mod second_identities;

use std::collections::BTreeSet;
use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::dps::{AllocationPolicy, ProvisioningStatus, ReprovisionPolicy};
use berth_azure::hub::{DeviceStatus, Identity};
use berth_azure::id::{HostName, RegistrationId};
use berth_client::v1;
use berth_client::v1::{DriftClass, SweepState};
use berth_emulator::{Clock, Command};
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;

use crate::bed::{AzureBed, DPS, HUBS, SCOPE, SWEEP_TIMEOUT, device, emulator, fail, ids};

/// Number of devices without drift. Set `BERTH_SWEEP_DEVICES=200000` to simulate a large hub.
const DEVICES: u32 = 5_000;
/// Number of devices for each kind of drift.
const PER_KIND: u32 = 7;

impl AzureBed {
    /// Moves devices in Azure without updating the directory.
    async fn place(&self, prefix: &str, hub: &str) {
        for id in ids(prefix, PER_KIND) {
            let (dps, hub) = (DPS.to_owned(), hub.to_owned());
            self.run(Command::Place { dps, registration_id: id, hub }).await;
        }
    }

    async fn drift(&self) -> BTreeSet<(DriftClass, String)> {
        let (mut all, mut token) = (BTreeSet::new(), String::new());
        loop {
            let request = v1::ListDriftRequest { page_size: 100, page_token: token, ..Default::default() };
            let page = self.client.list_drift(request).await.unwrap();
            all.extend(page.drifts.iter().map(|drift| (drift.class(), drift.device_id.clone())));
            token = page.next_page_token;
            if token.is_empty() {
                return all;
            }
        }
    }

    async fn assert_on_hub(&self, prefix: &str, hub: &str) {
        for id in ids(prefix, PER_KIND) {
            assert_eq!(self.mapping(&id).await.hub, hub, "{id}");
        }
    }
}

/// Creates every kind of mismatch. Returns the drift that a sweep should list.
async fn inject_drift(bed: &AzureBed) -> BTreeSet<(DriftClass, String)> {
    let [a, b, c, d] = HUBS;
    let mut expected = BTreeSet::new();
    let mut expect = |class, prefix: &str| expected.extend(ids(prefix, PER_KIND).map(|id| (class, id)));
    for prefix in ["moved-", "unlinked-", "stranger-", "missing-", "twice-", "off-", "barred-", "orphan-"] {
        bed.seed_and_assign(prefix, a, PER_KIND).await;
    }
    bed.seed("new-", b, PER_KIND).await;
    bed.seed("pending-", b, PER_KIND).await;
    // The `pending-` mappings must be newer than their registrations. The moves below must be newer than
    // their mappings.
    bed.clock.advance(Duration::from_secs(300));
    bed.assign("pending-", a, PER_KIND).await;
    expect(DriftClass::Pending, "pending-");
    bed.place("moved-", b).await;
    bed.place("unlinked-", c).await;
    expect(DriftClass::HubNotLinked, "unlinked-");
    bed.place("stranger-", d).await;
    expect(DriftClass::HubUnknown, "stranger-");
    let hub_a = &bed.hubs[a];
    for id in ids("missing-", PER_KIND) {
        hub_a.delete_identity(&device(&id), &IfMatch::Any).await.unwrap();
    }
    expect(DriftClass::Missing, "missing-");
    for id in ids("twice-", PER_KIND) {
        bed.hubs[b].put_identity(&Identity::new(device(&id)), &IfMatch::Absent).await.unwrap();
    }
    expect(DriftClass::Duplicate, "twice-");
    for id in ids("off-", PER_KIND) {
        let mut identity = hub_a.identity(&device(&id)).await.unwrap();
        identity.status = Some(DeviceStatus::Disabled);
        hub_a.put_identity(&identity, &IfMatch::Any).await.unwrap();
    }
    for id in ids("barred-", PER_KIND) {
        let id = RegistrationId::new(&id).unwrap();
        let mut enrollment = bed.dps.enrollment(&id).await.unwrap();
        enrollment.attestation = bed.dps.attestation(&id).await.unwrap();
        enrollment.provisioning_status = Some(ProvisioningStatus::Disabled);
        bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    }
    expect(DriftClass::Disabled, "barred-");
    for id in ids("orphan-", PER_KIND) {
        let id = RegistrationId::new(&id).unwrap();
        bed.dps.delete_registration(&id, &IfMatch::Any).await.unwrap();
        bed.dps.delete_enrollment(&id, &IfMatch::Any).await.unwrap();
    }
    expect(DriftClass::Orphan, "orphan-");
    for id in ids("alien-", PER_KIND) {
        bed.hubs[b].put_identity(&Identity::new(device(&id)), &IfMatch::Absent).await.unwrap();
    }
    expect(DriftClass::Orphan, "alien-");
    expected
}

fn throttling(enabled: bool) -> Command {
    Command::Throttle { enabled, factor: 1.0 }
}

async fn wait_for_group(bed: &AzureBed) {
    let registered = async {
        while bed
            .azure
            .assignments(SCOPE)
            .iter()
            .filter(|assignment| {
                assignment.registration_id.starts_with("grouped-") && assignment.hub.is_some()
            })
            .count()
            < PER_KIND as usize
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(SWEEP_TIMEOUT, registered).await.expect("the fleet registers");
}

#[apply(simulated!)]
async fn sweep_finds_exactly_the_injected_drift() {
    let devices = std::env::var("BERTH_SWEEP_DEVICES").map_or(DEVICES, |count| count.parse().unwrap());
    let bed = AzureBed::start(emulator().devices(Devices::new("grouped-", PER_KIND).group("fleet"))).await;
    bed.run(throttling(false)).await;
    wait_for_group(&bed).await;
    bed.seed_and_assign("fine-a-", HUBS[0], devices / 2).await;
    bed.seed_and_assign("fine-b-", HUBS[1], devices - devices / 2).await;
    let expected = inject_drift(&bed).await;
    bed.run(throttling(true)).await;

    let dry_run = v1::StartSweepRequest { validate_only: true, ..Default::default() };
    let plan = bed.client.start_sweep(dry_run).await.unwrap();
    assert_eq!((plan.plan.len(), plan.sweep), (4, None));
    assert!(plan.calls >= u64::from(devices) / 1_000, "{}", plan.calls);

    let sweep = bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!(sweep.unverified, 0);
    assert_eq!(sweep.state(), SweepState::Completed, "{:?}", sweep.problems);
    assert_eq!(bed.drift().await, expected);
    let per_kind = u64::from(PER_KIND);
    assert_eq!(sweep.found.iter().map(|found| found.count).sum::<u64>(), expected.len() as u64);
    assert_eq!((sweep.repaired, sweep.adopted), (2 * per_kind, 2 * per_kind), "moved, off; new, grouped");
    assert_eq!((sweep.unverified, sweep.odd_rows), (0, 0));
    assert_eq!(bed.throttled(), 0, "{:?}", bed.azure.calls());
    bed.assert_on_hub("moved-", HUBS[1]).await;
    bed.assert_on_hub("new-", HUBS[1]).await;
    bed.assert_on_hub("grouped-", HUBS[0]).await;
    for prefix in ["pending-", "unlinked-", "stranger-", "missing-", "twice-", "off-", "barred-", "orphan-"] {
        bed.assert_on_hub(prefix, HUBS[0]).await;
    }
    for id in ids("off-", PER_KIND) {
        assert_eq!(bed.mapping(&id).await.status(), v1::MappingStatus::Disabled);
    }

    // Later sweeps repair nothing, and clear the drift that was fixed.
    for id in ids("twice-", PER_KIND) {
        bed.hubs[HUBS[1]].delete_identity(&device(&id), &IfMatch::Any).await.unwrap();
    }
    bed.place("pending-", HUBS[0]).await;
    let resolved = |class: &DriftClass| matches!(class, DriftClass::Duplicate | DriftClass::Pending);
    let remaining = expected.into_iter().filter(|(class, _)| !resolved(class)).collect();
    // The leader checks unreachable devices in the background. A check that read DPS before the move can end during
    // the second sweep, so only the third is sure to see newer data.
    for _ in 0..2 {
        let next = bed.sweep(v1::StartSweepRequest::default()).await;
        assert_eq!((next.state(), next.repaired, next.adopted), (SweepState::Completed, 0, 0));
    }
    assert_eq!(bed.drift().await, remaining);
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_retries_azure_failures_and_reports_gaps() {
    let bed = AzureBed::start(emulator()).await;
    bed.seed_and_assign("d-", HUBS[0], 50).await;
    let before = bed.client.status(v1::StatusRequest {}).await.unwrap().header.unwrap().revision;

    // The sweep retries transient outages, throttling and malformed responses.
    for (operation, status, body, count) in [
        ("hub.query", 503, None, 4),
        ("dps.enrollment.query", 429, None, 2),
        ("dps.group.query", 200, Some("[{\"enrollmentGroupId\":"), 2),
        ("hub.query", 200, Some("no page at all"), 1),
    ] {
        bed.run(fail(operation, status, body, count)).await;
        let sweep = bed.sweep(v1::StartSweepRequest::default()).await;
        assert_eq!(sweep.state(), SweepState::Completed, "{operation} {status}: {:?}", sweep.problems);
        assert_eq!((sweep.verified, sweep.found.len()), (0, 0), "{operation} {status}");
    }
    // Persistent failures are reported. The sweep infers nothing from an incomplete listing.
    bed.run(Command::Outage { service: HUBS[0].to_owned(), out: true }).await;
    bed.run(fail("dps.enrollment.query", 200, Some("{}"), 3)).await;
    let sweep = bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!((sweep.state(), sweep.problems.len()), (SweepState::Incomplete, 2), "{:?}", sweep.problems);
    assert!(sweep.problems.iter().any(|problem| problem.contains(HUBS[0])), "{:?}", sweep.problems);
    assert_eq!((sweep.verified, sweep.repaired, sweep.found.len()), (0, 0, 0));
    let after = bed.client.status(v1::StatusRequest {}).await.unwrap().header.unwrap().revision;
    assert_eq!(before, after, "nothing was written");
    // A mismatch that cannot be verified is not listed as drift.
    bed.run(Command::ClearFaults).await;
    bed.hubs[HUBS[0]].delete_identity(&device("d-000001"), &IfMatch::Any).await.unwrap();
    bed.run(fail("dps.registration.get", 503, None, 1_000)).await;
    let sweep = bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!((sweep.unverified, sweep.found.len()), (1, 0));
    assert!(bed.drift().await.is_empty());
    bed.run(Command::ClearFaults).await;
    bed.sweep(v1::StartSweepRequest { hub: HUBS[0].to_owned(), ..Default::default() }).await;
    assert_eq!(bed.drift().await, [(DriftClass::Missing, "d-000001".to_owned())].into());
    bed.stop().await;
}

#[apply(simulated!)]
async fn enforce_rule_updates_enrollments() {
    let bed = AzureBed::start(emulator()).await;
    let [a, b, ..] = HUBS;
    bed.seed_and_assign("d-", a, PER_KIND).await;
    bed.clock.advance(Duration::from_secs(300));
    let scope = v1::DesiredScope {
        name: SCOPE.to_owned(),
        repair: Some(v1::RepairRule::Enforce as i32),
        ..Default::default()
    };
    let desired = v1::DesiredTopology { scopes: vec![scope], ..Default::default() };
    bed.client.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await.unwrap();
    bed.place("d-", b).await;
    // One enrollment forbids reprovisioning.
    let pinned = RegistrationId::new("d-000003").unwrap();
    let mut enrollment = bed.dps.enrollment(&pinned).await.unwrap();
    enrollment.attestation = bed.dps.attestation(&pinned).await.unwrap();
    enrollment.reprovision_policy = Some(ReprovisionPolicy::never());
    bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    let movable = RegistrationId::new("d-000001").unwrap();
    let keys = bed.dps.attestation(&movable).await.unwrap();
    let puts = |bed: &AzureBed| bed.azure.calls().get(&("dps.enrollment.put", 200)).copied().unwrap_or(0);
    let before = puts(&bed);

    let per_kind = u64::from(PER_KIND);
    let sweep = bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!(
        (sweep.state(), sweep.enforced, sweep.repaired),
        (SweepState::Completed, per_kind - 1, 0),
        "{sweep:?}"
    );
    let all: BTreeSet<_> = ids("d-", PER_KIND).map(|id| (DriftClass::WrongHub, id)).collect();
    assert_eq!(bed.drift().await, all, "they stay listed until they register");
    bed.assert_on_hub("d-", a).await;
    let enrollment = bed.dps.enrollment(&movable).await.unwrap();
    assert_eq!(enrollment.iot_hubs.unwrap(), [HostName::new(a).unwrap()]);
    assert_eq!(enrollment.allocation_policy, Some(AllocationPolicy::Static));
    assert_eq!(bed.dps.attestation(&movable).await.unwrap(), keys);

    // Neither a sweep nor an operator causes a second write for the same epoch.
    let second = bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!((second.enforced, puts(&bed) - before), (0, per_kind - 1));
    let enforce = |id: &str| v1::ResolveDriftRequest {
        device_id: id.to_owned(),
        how: v1::DriftResolution::Enforce as i32,
        ..Default::default()
    };
    let response = bed.client.resolve_drift(enforce("d-000001")).await.unwrap();
    assert_eq!((response.end(), puts(&bed) - before), (v1::DriftEnd::Enforced, per_kind - 1));
    let error = bed.client.resolve_drift(enforce("d-000003")).await.unwrap_err().to_string();
    assert!(error.contains("re-provisioning policy"), "{error}");
    // The drift clears once the devices register again.
    bed.place("d-", a).await;
    bed.sweep(v1::StartSweepRequest::default()).await;
    assert!(bed.drift().await.is_empty());
    bed.stop().await;
}

#[apply(simulated!)]
async fn policy_never_hides_an_enrollment_only_if_the_device_has_a_record() {
    let bed = AzureBed::start(emulator()).await;
    let [a, b, ..] = HUBS;
    bed.seed_and_assign("d-", a, PER_KIND).await;
    for id in ids("d-", PER_KIND).map(|id| RegistrationId::new(&id).unwrap()) {
        let mut enrollment = bed.dps.enrollment(&id).await.unwrap();
        enrollment.attestation = bed.dps.attestation(&id).await.unwrap();
        enrollment.reprovision_policy = Some(ReprovisionPolicy::never());
        enrollment.iot_hubs = Some(vec![HostName::new(b).unwrap()]);
        bed.dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    }
    bed.delete_record("d-000000").await;
    bed.clock.advance(Duration::from_secs(300));
    let expected = BTreeSet::from([(DriftClass::Enrollment, "d-000000".to_owned())]);
    bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!(bed.drift().await, expected);

    let before = bed.count_calls("dps.enrollment.get");
    bed.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!(bed.drift().await, expected);
    assert_eq!(bed.count_calls("dps.enrollment.get") - before, 1, "the records are remembered");
    bed.stop().await;
}
