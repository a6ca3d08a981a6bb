//! Reports members for which lookups return a hub at which Azure has not seen the device.

use std::time::{Duration, SystemTime};

use berth_core::migration::{Migration, Phase};
use berth_proto::v1::Condition;
use berth_store::machine::Snapshot;

use super::conditions::warning;

/// Time after a cut-over in which a nudged device normally registers and is confirmed.
const GRACE: Duration = Duration::from_secs(30);

pub(super) fn conditions(snapshot: &Snapshot) -> impl Iterator<Item = Condition> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // Without DPS, Azure confirms nothing, and members of early waves stay unsettled until the last one.
    let has_dps = snapshot.topology().scopes().any(|scope| !scope.service_host.is_empty());
    snapshot
        .migrations()
        .open()
        .filter(move |_| has_dps)
        .filter_map(move |migration| condition(migration, now))
}

/// `now` is the time since the Unix epoch. Only a cut-over flips waves.
fn condition(migration: &Migration, now: Duration) -> Option<Condition> {
    let overdue = migration.waves.iter().filter(|wave| {
        wave.state.flips % 2 == 1
            && now.saturating_sub(Duration::from_millis(wave.state.flipped_at.0)) >= GRACE
    });
    let members: u64 =
        overdue.map(|wave| wave.tally()).map(|tally| tally.at_target() - tally.settled()).sum();
    let (no, phase) = (migration.head.no.0, migration.head.phase);
    (members > 0 && matches!(phase, Phase::Moving | Phase::Paused | Phase::Settling)).then(|| {
        let problem = format!(
            "migration {no} has switched lookups to a hub at which Azure has not seen {members} of its members, so \
             calls to them fail"
        );
        let fix = format!(
            "read the cause in `berth migrate status {no}`, then make the devices register again or roll it back"
        );
        warning("MIGRATION_UNCONFIRMED", &no.to_string(), problem, &fix)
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
        assert_eq!(condition(&evacuation(3, 5), GRACE / 2), None);
        assert!(condition(&evacuation(3, 5), GRACE).unwrap().problem.contains("not seen 3 of its members"));
        assert_eq!(condition(&evacuation(0, 8), GRACE), None);
    }
}
