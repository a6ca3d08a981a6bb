//! Counts the devices of a tenant that its move or rollback leaves on another stamp than its route.
//!
//! A tenant's move selects by label and switches a route. Devices that register later never join it.

use berth_core::migration::{Migration, Phase, Population, Selector};
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{DeviceId, Mapping, MigrationNo, Stamp, StampNo, Status, Topology};
use berth_io::shell;
use berth_reconcile::{PLACEMENT_TTL_MS, fold_devices};
use berth_store::machine::Snapshot;

use crate::omitted::left_behind::repeated_flags;

/// Returns the findings about a tenant's move. Any other migration has none.
pub async fn latecomers(snapshot: &Snapshot, migration: &Migration, now_ms: u64) -> Vec<Risk> {
    let Some((selector, home)) = further_move(snapshot.topology(), migration) else { return Vec::new() };
    let flags = move_flags(&selector, home, migration);
    let tally = Tally {
        snapshot: snapshot.clone(),
        migration: migration.head.no,
        selector,
        home: home.no,
        now_ms,
        late: Affected::default(),
        abandoned: Affected::default(),
    };
    let Tally { mut late, mut abandoned, .. } = match fold_devices(snapshot, tally, Tally::visit).await {
        Ok(tally) => tally,
        Err(error) => {
            let text = format!("Berth could not count the devices that this move omits: {}", error.problem);
            return vec![Risk::new(RiskKind::NotChecked, text)];
        }
    };
    late.advice = Some(if migration.head.phase.is_undone() {
        format!(
            "devices with this move's labels stay on its target, away from their route; some may have lived there \
             before, so review them with `berth migrate plan {flags}`"
        )
    } else {
        // The selector also matches the members, which no second move can take.
        let when = if migration.head.phase == Phase::Completed { "" } else { "once it has completed, " };
        format!(
            "further devices match this move, and are not on its target stamp; {when}move them with `berth migrate run {flags}`"
        )
    });
    abandoned.advice = Some(
        "placements that have been ENROLLING for over a day hold up a move; check each with `berth reconcile device ID`, \
         and if it has never registered, run `berth device remove ID`"
            .to_owned(),
    );
    let groups = [late, abandoned].into_iter().filter(|affected| affected.devices > 0);
    groups.map(|affected| affected.into_risk(RiskKind::LeftBehind)).collect()
}

/// Returns the selector and the target of the move that brings the rest of the tenant to its route.
fn further_move<'t>(topology: &'t Topology, migration: &Migration) -> Option<(Selector, &'t Stamp)> {
    let spec = &migration.spec;
    let Population::Selected(selector) = &spec.population else { return None };
    if selector.labels.is_empty() || selector.parts.is_some() || migration.head.released == 0 {
        return None;
    }
    let target = spec.target.stamp(topology)?;
    let routed = Vec::from_iter(spec.routes.iter().filter_map(|key| Some(topology.route(key)?.stamp)));
    let home = topology.stamp(*routed.first()?)?;
    match (migration.head.phase, routed.contains(&target.no)) {
        (Phase::Moving | Phase::Paused | Phase::Settling, _)
        | (Phase::Completing | Phase::Completed, true) => Some((selector.clone(), target)),
        (Phase::RollingBack | Phase::RolledBack, false) => Some((
            Selector { hub: None, stamp: Some(target.name.clone()), status: None, ..selector.clone() },
            home,
        )),
        _ => None,
    }
}

fn move_flags(selector: &Selector, target: &Stamp, migration: &Migration) -> String {
    let stamp = selector.stamp.as_ref().map(|stamp| format!("stamp:{stamp}"));
    let source = selector.hub.as_ref().map(ToString::to_string).or(stamp);
    let mut words = Vec::from_iter(source.map(|source| shell::option("--from", &source)));
    words.extend(
        selector.labels.iter().map(|(key, value)| shell::option("--label", &format!("{key}={value}"))),
    );
    words.extend(selector.scope.as_ref().map(|scope| shell::option("--scope", scope.as_str())));
    words.extend(selector.status.map(|status| format!("--status {status:?}").to_lowercase()));
    words.push(shell::option("--to", &format!("stamp:{}", target.name)));
    words.extend(repeated_flags(migration));
    words.join(" ")
}

struct Tally {
    snapshot: Snapshot,
    migration: MigrationNo,
    selector: Selector,
    /// The stamp on which the selected devices belong.
    home: StampNo,
    now_ms: u64,
    late: Affected,
    /// The old placements among the members and the latecomers.
    abandoned: Affected,
}

impl Tally {
    fn visit(&mut self, device: &str, mapping: &Mapping) {
        match mapping.member {
            Some(member) if member.migration == self.migration => {}
            None if self.is_late(device, mapping) => self.late.add(device),
            _ => return,
        }
        let age_ms = self.now_ms.saturating_sub(mapping.evidence.at.0);
        if mapping.status == Status::Enrolling && age_ms > PLACEMENT_TTL_MS {
            self.abandoned.add(device);
        }
    }

    fn is_late(&self, device: &str, mapping: &Mapping) -> bool {
        let topology = self.snapshot.topology();
        let is_away = mapping.hub.and_then(|no| topology.hub(no)).is_some_and(|hub| hub.stamp != self.home);
        let Some(labels) = self.snapshot.labels(mapping.labels) else { return false };
        is_away
            && !mapping.is_retired()
            && DeviceId::parse(device)
                .is_ok_and(|device| self.selector.matches(topology, &device, mapping, labels))
    }
}
