//! Reports devices that calls cannot reach: those that Azure has not seen at their mapped hub, and disabled ones.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::migration::{Migration, Phase};
use berth_core::{Timestamp, Topology, counted};
use berth_io::az;
use berth_migrate::MoveProblems;
use berth_proto::internal::RevokedCount;
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::Condition;
use berth_store::machine::Snapshot;

use super::conditions::warning;

/// Time after a cut-over in which a nudged device normally registers and is confirmed.
const GRACE: Duration = Duration::from_secs(30);

/// Maximum number of ended migrations that get a condition of their own.
const ENDED_MAX: usize = 5;
/// Maximum number of conditions of one kind about hubs.
const HUBS_MAX: usize = 20;
/// This limit is higher, because the console marks a hub by its condition.
const OUTAGES_MAX: usize = 100;

/// Reports each open migration with unreachable devices, and the newest of the ended ones. One condition counts the rest.
pub(super) fn migration_conditions(
    snapshot: &Snapshot,
    revoked: &[RevokedCount],
    now: Timestamp,
) -> Vec<Condition> {
    let counts = snapshot.migrations().iter().map(|migration| {
        let revoked = revoked
            .iter()
            .find(|count| count.migration == migration.head.no.0)
            .map_or(0, |count| count.devices);
        (migration, migration.unreachable(snapshot.topology()).saturating_sub(revoked))
    });
    let (mut ended, open): (Vec<_>, Vec<_>) = counts
        .filter(|(_, devices)| *devices > 0)
        .partition(|(migration, _)| migration.head.phase.is_terminal());
    let older = Vec::from_iter(ended.drain(..ended.len().saturating_sub(ENDED_MAX)));
    let mut found = Vec::from_iter(open.into_iter().chain(ended).map(|(migration, devices)| {
        overdue_cut_over(migration, now).unwrap_or_else(|| unreachable(migration, devices))
    }));
    if let Some((newest, _)) = older.last() {
        let problem = format!(
            "Azure has not seen {} of {}, up to migration {}",
            counted(older.iter().map(|(_, devices)| devices).sum(), "more unreachable device"),
            counted(older.len() as u64, "older migration"),
            newest.head.no
        );
        let fix = "find them with `berth migrate list`, then make their stragglers register again, or remove the scrapped ones";
        found.push(warning(ConditionKind::DevicesUnreachable, "older", problem, fix));
    }
    found
}

fn unreachable(migration: &Migration, devices: u64) -> Condition {
    let no = migration.head.no.0;
    let problem = format!(
        "migration {no} has {}, which Azure has not seen at the hub that lookups return",
        counted(devices, "unreachable device")
    );
    let fix = format!("read the cause in `berth migrate status {no}`, then make the devices register again");
    warning(ConditionKind::DevicesUnreachable, &no.to_string(), problem, &fix)
}

/// Returns the conditions that follow from the leader's memory. A follower has none.
pub(super) fn leader_conditions(problems: MoveProblems, topology: &Topology) -> Vec<Condition> {
    let elsewhere = problems.devices_elsewhere;
    let unreachable = elsewhere.first().map(|first| {
        let problem = format!("Azure has {} on another hub than lookups return, such as `{first}`", counted(elsewhere.len() as u64, "unreachable device"));
        let fix = "list them with `berth reconcile drift`, then make them register again or use `berth reconcile resolve`";
        warning(ConditionKind::DevicesUnreachable, "", problem, fix)
    });

    let disabled = problems.disabled_at.into_iter().take(HUBS_MAX).filter_map(|(no, cause)| {
        let hub = topology.hub(no)?.name.as_str();
        let problem = format!("the disconnect nudge may have left devices disabled at hub {hub}; {cause}");
        Some(warning(
            ConditionKind::DevicesDisabled,
            hub,
            problem,
            "run `berth doctor`, and follow the runbook BerthDevicesDisabled",
        ))
    });
    let down = problems.awaited_hubs.into_iter().take(HUBS_MAX).map(|(hub, (health, no))| {
        let problem = format!("migration {no} waits for hub {hub}, which {}", health.problem());
        let fix = format!("{}, or read the alternatives in `berth migrate status {no}`", health.remedy());
        warning(ConditionKind::MigrationHubDown, hub.as_str(), problem, &fix)
    });
    let outages = problems.outages.into_iter().take(OUTAGES_MAX).map(|(hub, health, devices)| {
        let problem = format!("hub {hub} with {} {}", counted(devices, "device"), health.observation());
        warning(ConditionKind::HubDown, hub.as_str(), problem, health.next_step())
    });
    let evacuated = problems.evacuated_hubs.into_iter().take(OUTAGES_MAX).map(|(hub, no)| {
        let problem = format!("hub {hub}, which migration {no} has evacuated, does not respond");
        let fix = "keep it closed until it answers; if it is gone for good, complete and forget the evacuation and delete the hub";
        warning(ConditionKind::EvacuatedHubDown, hub.as_str(), problem, fix)
    });
    let returned = BTreeMap::from_iter(
        problems.returned_hubs.into_iter().map(|(hub, no, way_back)| (hub, (no, way_back))),
    );
    let returned = returned.into_iter().take(HUBS_MAX).map(|(hub, (no, way_back))| {
        let problem = format!("hub {hub}, which migration {no} has evacuated as lost, answers again");
        let fix = format!("{way_back}; `berth migrate status {no}` shows any twin that is not restored");
        warning(ConditionKind::HubReturned, hub.as_str(), problem, &fix)
    });
    let revocations = problems.open_revocations.into_iter().take(HUBS_MAX).map(|(hub, (device, cause))| {
        let problem = format!(
            "device `{device}` is revoked or deleted, but may still connect to its old hub {hub}: {cause}"
        );
        let fix = format!("run `berth doctor`, or `{}`", az::disable_identity(hub.as_str(), device.as_str()));
        warning(ConditionKind::RevocationOpen, hub.as_str(), problem, &fix)
    });
    let lost_identities = problems.lost_identities.into_iter().take(OUTAGES_MAX).map(|(hub, devices)| {
        let problem = format!(
            "hub {hub} has no identity for about {} that DPS assigns to it",
            counted(devices, "device")
        );
        let fix = "restore the identities, let the devices register again, or evacuate the hub; remove \
                   scrapped devices with `berth device remove ID`";
        warning(ConditionKind::HubEmptied, hub.as_str(), problem, fix)
    });
    let refusing = problems.refusing_hubs.into_iter().take(HUBS_MAX).map(|hub| {
        let problem =
            format!("hub {hub} refuses Berth's credential, or the leader cannot read it, so moves and repairs there wait");
        let fix = "run `berth doctor`, which tests the credential on each node";
        warning(ConditionKind::HubCredentialRefused, hub.as_str(), problem, fix)
    });
    let scopes = problems.failing_scopes.into_iter().take(OUTAGES_MAX).map(|(scope, is_refused)| {
        let cause =
            if is_refused { "refuses Berth's credential, or the leader lacks it" } else { "keeps failing" };
        let problem = format!("the DPS instance of scope {scope} {cause}, so moves and repairs wait");
        warning(
            ConditionKind::DpsDown,
            scope.as_str(),
            problem,
            "check the scope's credential and Azure's health; `berth doctor` tests the scope",
        )
    });
    outages
        .chain(revocations)
        .chain(returned)
        .chain(evacuated)
        .chain(refusing)
        .chain(scopes)
        .chain(lost_identities)
        .chain(unreachable)
        .chain(disabled)
        .chain(down)
        .collect()
}

/// Reports the members that are still unconfirmed [`GRACE`] after their wave flipped. Only a cut-over flips waves.
fn overdue_cut_over(migration: &Migration, now: Timestamp) -> Option<Condition> {
    let overdue = migration.waves.iter().filter(|wave| {
        wave.state.flips % 2 == 1
            && Duration::from_millis(now.0.saturating_sub(wave.state.flipped_at.0)) >= GRACE
    });
    let members: u64 =
        overdue.map(|wave| wave.tally()).map(|tally| tally.at_target() - tally.settled()).sum();
    let (no, phase) = (migration.head.no.0, migration.head.phase);
    (members > 0 && matches!(phase, Phase::Moving | Phase::Paused | Phase::Settling)).then(|| {
        let problem = format!(
            "migration {no} has switched lookups to a hub at which Azure has not seen {members} of its members, so \
             calls to each unreachable member fail"
        );
        // The source of an evacuation may be down. The leader's own condition says when it is back.
        let next_step =
            if migration.spec.is_evacuation() { "" } else { ", then make the devices register again or roll it back" };
        let fix = format!("read the cause in `berth migrate status {no}`{next_step}");
        warning(ConditionKind::MigrationUnconfirmed, &no.to_string(), problem, &fix)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_core::migration::{MemberTally, MigrationHead, PairCounts, Wave, WaveState};
    use berth_core::{HubNo, MigrationNo, Revision, Timestamp};
    use berth_proto::v1;

    use super::*;

    /// Returns an evacuation that flipped at time 0.
    fn evacuation(unsettled: u64, settled: u64) -> Migration {
        let hub = |name: &str| {
            Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(name.into())) })
        };
        let request = v1::EvacuateRequest {
            reason: "r".into(),
            source: hub("a.x"),
            target: hub("b.x"),
            ..Default::default()
        };
        let active = MemberTally::from_counts([0, 0, 0, 0, 0, 0, unsettled, settled]);
        let wave = Wave {
            state: WaveState { flips: 1, flipped_revision: Revision(1), flipped_at: Timestamp(0) },
            pairs: [((HubNo(1), HubNo(2)), PairCounts { active, ..PairCounts::default() })].into(),
        };
        Migration {
            memos: Default::default(),
            head: MigrationHead {
                phase: Phase::Settling,
                ..MigrationHead::planned(MigrationNo(7), Revision(1))
            },
            spec: Arc::new(berth_proto::convert::evacuation_from(&request).unwrap()),
            waves: vec![Arc::new(wave)],
            history: Arc::default(),
        }
    }

    #[test]
    fn unsettled_members_are_reported_after_the_grace_period() {
        let end = Timestamp(GRACE.as_millis() as u64);
        assert_eq!(overdue_cut_over(&evacuation(3, 5), Timestamp(end.0 / 2)), None);
        assert!(
            overdue_cut_over(&evacuation(3, 5), end).unwrap().problem.contains("not seen 3 of its members")
        );
        assert_eq!(overdue_cut_over(&evacuation(0, 8), end), None);
    }
}
