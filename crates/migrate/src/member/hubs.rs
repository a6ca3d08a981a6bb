//! The health of the hubs that a migration depends on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::hop::Health;
use berth_core::member_check::{KnownHub, KnownHubs, MoveDirection};
use berth_core::migration::{LostSource, Migration, Phase, RESTORE_WITHIN_MS, UNREADABLE_HUBS_MAX};
use berth_core::risk::{Risk, RiskKind};
use berth_core::{Command, Hub, HubName, HubNo, MigrationAction, MigrationNo, MigrationStep, PlaceState};
use berth_io::shell;
use berth_reconcile::Leader;
use berth_store::machine::Snapshot;
use futures_util::{StreamExt, stream};

const ROLLBACK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A later probe would not show the state in which the rollback has found its hubs.
const ROLLBACK_PROBED_FOR_MS: u64 = 60_000;
/// Maximum concurrent probes.
pub const PROBES_MAX: usize = 16;

/// Returns the hubs that a migration depends on, after the probes that are due.
pub async fn probe_hubs(leader: &Leader, no: MigrationNo) -> KnownHubs {
    let snapshot = leader.term.directory.newest();
    let topology = snapshot.topology();
    let Some(migration) = snapshot.migrations().get(no) else { return KnownHubs::default() };
    let mut numbers = migration.pending_hubs();
    if migration.spec.is_evacuation() && !numbers.is_empty() {
        let lost = topology
            .hubs()
            .filter(|hub| snapshot.migrations().is_declared_lost(topology, hub, Some(migration)));
        numbers.extend(lost.map(|hub| hub.no));
    }
    let is_starting = migration.head.unreadable_hubs.is_none();
    // The first record stays. A dead hub that it omits would count as readable, and its sleeping devices as gone.
    if is_starting && migration.has_switched_back() {
        numbers.extend(migration.hub_pairs().flat_map(<[HubNo; 2]>::from));
    }
    let hubs = Vec::from_iter(numbers.into_iter().filter_map(|no| topology.hub(no)));
    let may_be_lost = |hub| migration.spec.declares_lost(topology, hub) || migration.has_switched_back();
    let probes = hubs.iter().map(|hub| probe(leader, hub, is_starting && may_be_lost(hub)));
    stream::iter(Vec::from_iter(probes)).buffer_unordered(PROBES_MAX).count().await;
    if is_starting {
        record_unreadable_hubs(leader, migration, &hubs).await;
    }
    let mut known = BTreeMap::new();
    for hub in hubs {
        let health = leader.health.of(topology, hub.no);
        let is_lost = leader.health.is_lost(&snapshot, hub, Some(migration));
        let has_returned = leader.health.has_returned(topology, hub, migration);
        known.insert(hub.no, KnownHub { name: hub.name.clone(), health, is_lost, has_returned });
    }
    Arc::new(known)
}

/// Records which hubs each rollback finds unreadable, if it switches lookups.
///
/// Such a hub counts as lost. The members' workers record only for devices with DPS, and only while the rollback lasts.
pub async fn probe_rollbacks(leader: &Leader) -> ! {
    loop {
        leader.term.clock.idle(ROLLBACK_CHECK_INTERVAL).await;
        let snapshot = leader.term.directory.newest();
        let now_ms = leader.term.clock.now_ms();
        for migration in snapshot.migrations().iter() {
            let is_unrecorded = migration.has_switched_back() && migration.head.unreadable_hubs.is_none();
            if is_unrecorded && migration.is_recent(now_ms, ROLLBACK_PROBED_FOR_MS) {
                probe_hubs(leader, migration.head.no).await;
            }
        }
    }
}

async fn probe(leader: &Leader, hub: &Hub, is_just_lost: bool) {
    // A probe from before the outage would make an evacuation look like a rehearsal, and a rollback look planned.
    if is_just_lost && leader.health.is_readable(hub.no) {
        leader.health.probe(hub).await;
    } else {
        leader.health.probe_if_due(hub).await;
    }
}

/// Records the hubs that are unreadable when a move starts. Members wait only for a hub that closes later.
async fn record_unreadable_hubs(leader: &Leader, migration: &Migration, probed: &[&Hub]) {
    let head = &migration.head;
    let unreadable =
        Vec::from_iter(probed.iter().map(|hub| hub.no).filter(|no| !leader.health.is_readable(*no)));
    // Without a record, every hub counts as unreadable. But only a record can show that a lost source has returned.
    let is_implied =
        unreadable.len() == probed.len() && !migration.spec.is_source_lost && !migration.has_switched_back();
    if probed.is_empty() || is_implied || unreadable.len() > UNREADABLE_HUBS_MAX {
        return;
    }
    let action = MigrationAction::RecordUnreadable(unreadable);
    // A rollback clears the record, so the probes of the move before it must not be stored afterwards.
    let expected = (!head.phase.is_undone()).then_some(head.revision);
    let step = MigrationStep { migration: head.no, expected, action };
    // The worker's next round repeats a proposal that fails.
    let _ = leader.term.propose("", Command::Migration(step)).await;
}

/// Returns each lost hub that answers again, with its evacuation and the way back to it.
pub fn returned_hubs(leader: &Leader, snapshot: &Snapshot) -> Vec<(HubName, MigrationNo, String)> {
    let (topology, migrations) = (snapshot.topology(), snapshot.migrations());
    let awaited = migrations.evacuated_hubs(topology, leader.term.clock.now_ms());
    let has_returned = |LostSource { migration, hub, .. }: &LostSource<'_>| {
        let was_down = migration.head.unreadable_hubs.as_ref().is_some_and(|hubs| hubs.contains(&hub.no));
        let is_awaited = awaited.iter().any(|(other, _)| other.no == hub.no)
            && migration.is_recent(leader.term.clock.now_ms(), RESTORE_WITHIN_MS);
        was_down && is_awaited && !migration.head.phase.is_undone() && leader.health.is_readable(hub.no)
    };
    let mut sources = migrations.lost_sources(topology);
    sources.retain(has_returned);
    let way_back = |source: &LostSource<'_>| {
        let no = source.migration.head.no;
        if matches!(source.migration.head.phase, Phase::Completing | Phase::Completed) {
            return "to go back, follow \"When the hub returns\" (docs/standby.md)".to_owned();
        }
        let closed = topology.stamp(source.hub.stamp).filter(|stamp| stamp.state != PlaceState::Active);
        let mut steps = Vec::from_iter(
            closed.map(|stamp| format!("`berth stamp uncordon {}`", shell::operand(stamp.name.as_str()))),
        );
        let hubs = sources
            .iter()
            .filter(|other| other.migration.head.no == no && other.hub.state != PlaceState::Active);
        steps.extend(hubs.map(|other| format!("`berth hub uncordon {}`", other.hub.name)));
        steps.push(format!("`berth migrate rollback {no} --follow`"));
        format!("to go back, run {}", steps.join(", then "))
    };
    sources
        .iter()
        .map(|source| (source.hub.name.clone(), source.migration.head.no, way_back(source)))
        .collect()
}

/// Says that the lost source of a migration answers again, or that a migration has declared the source of another lost.
pub fn source_finding(leader: &Leader, snapshot: &Snapshot, no: MigrationNo) -> Option<Risk> {
    if let Some((hub, _, way_back)) = returned_hubs(leader, snapshot).into_iter().find(|(_, of, _)| *of == no)
    {
        let text = format!(
            "the source {hub} responds again, so devices may be connected there while lookups name the target; {way_back}"
        );
        return Some(Risk::new(RiskKind::SourceLost, text));
    }
    let sources = snapshot.migrations().lost_sources(snapshot.topology());
    let LostSource { migration, hub, .. } = sources.into_iter().find(|source| {
        source.declared_by.head.no == no
            && source.migration.head.no != no
            && !source.migration.head.phase.is_terminal()
    })?;
    let text = format!(
        "this evacuation declares {} lost, so Berth deletes the registration records that keep the members of migration {1} \
         there; see `berth migrate status {1}`",
        hub.name, migration.head.no
    );
    Some(Risk::new(RiskKind::SourceLost, text))
}

/// Returns the hubs that are down, each with a migration that waits for it.
pub fn awaited_hubs(leader: &Leader) -> BTreeMap<HubName, (Health, MigrationNo)> {
    let snapshot = leader.term.directory.newest();
    let topology = snapshot.topology();
    let mut awaited = BTreeMap::new();
    if !topology.has_dps() {
        return awaited;
    }
    for migration in snapshot.migrations().open() {
        if MoveDirection::from_migration(migration).is_none() {
            continue;
        }
        for hub in migration.pending_hubs().into_iter().filter_map(|no| topology.hub(no)) {
            let is_destination = migration.routes().any(|(_, destination, _)| destination == hub.no);
            let is_own_loss = migration.spec.declares_lost(topology, hub);
            let is_lost = is_own_loss || leader.health.is_lost(&snapshot, hub, Some(migration));
            let health = leader.health.of(topology, hub.no);
            let is_awaited =
                if is_destination { health.is_down_as_destination() } else { health.is_down() && !is_lost };
            if is_awaited {
                awaited.entry(hub.name.clone()).or_insert((health, migration.head.no));
            }
        }
    }
    awaited
}
