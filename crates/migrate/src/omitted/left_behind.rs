//! Counts the devices that DPS has on an emptied hub or sends there, and that no migration moves.

use berth_core::migration::{Migration, Mode, Nudge, Population, Selector, Target};
use berth_core::reconcile::DriftClass;
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{DeviceId, Hub, HubName, HubNo, Mapping, MigrationNo};
use berth_io::shell;
use berth_reconcile::{Leader, Term, closed_sources, fold_devices, hubs_to_search};
use berth_store::machine::Snapshot;

/// Returns the findings about a move that empties a closed hub. Any other migration has none.
pub async fn left_behind(leader: &Leader, snapshot: &Snapshot, migration: &Migration) -> Vec<Risk> {
    let term = &leader.term;
    let hubs = closed_sources(snapshot.topology(), migration);
    let mut groups = Vec::new();
    let mut used = hubs.clone();
    used.retain(|hub| snapshot.hub_seats(hub.no).devices > snapshot.migrations().members_at_source(hub.no));
    let (mut mapped, has_live) = mapped_to(snapshot, migration.head.no, &used).await;
    // A list that leaves live devices was not meant to empty its source, unless the search has added them.
    let is_partial = migration.spec.population == Population::Listed && has_live;
    if !is_partial || term.sweep_results.lock().searched_moves.contains(&migration.head.no) {
        let has_returned =
            used.iter().all(|hub| leader.health.has_returned(snapshot.topology(), hub, migration));
        // Only an evacuation can select a hub that still has members of another move.
        let has_members = used.iter().any(|hub| snapshot.migrations().members_at_source(hub.no) > 0);
        let when =
            if has_members && !migration.spec.is_evacuation() { "once the members have left, " } else { "" };
        mapped.advice = repeat_command(migration, &used, has_returned).map(|command| {
            format!("the source has further devices, which may not have registered yet; {when}move them with `{command}`")
        });
        groups.push(mapped);
    }
    if migration.spec.is_evacuation() {
        groups.push(drifted_to(term, snapshot, &hubs));
    }
    groups.retain(|affected| affected.devices > 0);
    let mut findings =
        Vec::from_iter(groups.into_iter().map(|affected| affected.into_risk(RiskKind::LeftBehind)));
    if !hubs_to_search(term, snapshot, migration).is_empty() {
        let text = format!(
            "Berth is still listing DPS for devices of the source that it did not know; see `berth migrate status {}`",
            migration.head.no
        );
        findings.push(Risk::new(RiskKind::NotChecked, text));
    }
    findings
}

/// `has_returned` is true if a lost source works again. A second evacuation as lost would then lose twins.
fn repeat_command(migration: &Migration, hubs: &[&Hub], has_returned: bool) -> Option<String> {
    let spec = &migration.spec;
    let source = match &spec.population {
        Population::Selected(Selector { hub: None, stamp: Some(stamp), .. }) => format!("stamp:{stamp}"),
        _ => hubs.first()?.name.to_string(),
    };
    let target = match &spec.target {
        Target::Hub(name) => name.to_string(),
        Target::Stamp(name) => format!("stamp:{name}"),
    };
    let mut words = Vec::new();
    if spec.is_evacuation() {
        words.push(format!("berth evacuate {source} --to {target} --reason left-behind"));
        words.extend((spec.is_source_lost && !has_returned).then(|| "--source-lost".to_owned()));
    } else {
        words.push(format!("berth migrate run --from {source} --to {target}"));
        words.extend((spec.mode == Mode::CutOver).then(|| "--cut-over".to_owned()));
        words.extend(spec.is_automatic.then(|| "--automatic".to_owned()));
    }
    words.extend(repeated_flags(migration));
    Some(words.join(" "))
}

/// Returns the flags that a further move takes over from `migration`.
pub(crate) fn repeated_flags(migration: &Migration) -> impl Iterator<Item = String> {
    let nudge = migration.nudge().map(|nudge| match nudge {
        Nudge::Method(name) => shell::option("--nudge", name),
        Nudge::Property(name) => shell::option("--nudge-property", name),
        Nudge::Disconnect(seconds) => format!("--disconnect {seconds}s"),
    });
    migration.spec.overcommits.then(|| "--overcommit".to_owned()).into_iter().chain(nudge)
}

struct Tally {
    snapshot: Snapshot,
    migration: MigrationNo,
    hubs: Vec<HubNo>,
    devices: Affected,
    has_live: bool,
}

impl Tally {
    fn visit(&mut self, device: &str, mapping: &Mapping) {
        if mapping.member.is_some() || !mapping.hub.is_some_and(|hub| self.hubs.contains(&hub)) {
            return;
        }
        if let Some(migration) = self.snapshot.migrations().get(self.migration)
            && migration.head.outcomes.stragglers() > 0
            && let Ok(id) = DeviceId::parse(device)
            && let Ok(Some(outcome)) = self.snapshot.member_outcome(self.migration, &id)
            && migration.awaits_straggler(outcome, mapping)
        {
            return;
        }
        self.devices.add(device);
        self.has_live |= !mapping.is_retired();
    }
}

/// Returns the devices of `hubs` that are neither members nor this move's stragglers, and whether any of them is not retired.
async fn mapped_to(snapshot: &Snapshot, migration: MigrationNo, hubs: &[&Hub]) -> (Affected, bool) {
    if hubs.is_empty() {
        return Default::default();
    }
    let hubs = hubs.iter().map(|hub| hub.no).collect();
    let tally =
        Tally { snapshot: snapshot.clone(), migration, hubs, devices: Affected::default(), has_live: false };
    let tally = fold_devices(snapshot, tally, Tally::visit).await;
    tally.map(|tally| (tally.devices, tally.has_live)).unwrap_or_default()
}

/// Returns the devices that the drift list has on one of `hubs`, and that an evacuation of them omits.
pub fn drifted_to(term: &Term, snapshot: &Snapshot, hubs: &[&Hub]) -> Affected {
    let is_evacuated = |name: &HubName| hubs.iter().any(|hub| hub.name.same_hub(name));
    let mut devices = term.drifts.recorded_devices(|_, drift| {
        !matches!(drift.class, DriftClass::Duplicate | DriftClass::Orphan)
            && drift.theirs.hub.as_ref().is_some_and(is_evacuated)
    });
    devices.retain(|device| {
        let Ok(Some(mapping)) = snapshot.device(device) else { return true };
        let moves_between = mapping.member.map(|member| [member.source, member.target]);
        let mut own_hubs = moves_between.into_iter().flatten().chain(mapping.hub);
        !own_hubs.any(|no| hubs.iter().any(|hub| hub.no == no))
    });
    Affected {
        devices: devices.len() as u64,
        examples: devices.into_iter().collect(),
        origins: hubs.iter().map(|hub| hub.name.clone()).collect(),
        ..Affected::default()
    }
}
