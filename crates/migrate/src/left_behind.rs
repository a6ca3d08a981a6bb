//! Counts the devices that DPS has on an evacuated hub or sends there, and that no migration moves.

use berth_core::migration::{Migration, Nudge, Population, Selector, Target};
use berth_core::reconcile::DriftClass;
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{Hub, HubName, HubNo, Mapping};
use berth_io::shell;
use berth_reconcile::{Term, awaits_search, evacuated_hubs, fold_devices};
use berth_store::machine::Snapshot;

/// Returns the findings about an evacuation. Any other migration has none.
pub async fn left_behind(term: &Term, snapshot: &Snapshot, migration: &Migration) -> Vec<Risk> {
    let hubs = evacuated_hubs(snapshot.topology(), migration);
    let mut mapped = mapped_to(snapshot, &hubs).await;
    mapped.advice = repeat_command(migration, &hubs).map(|command| format!("the source has devices that Berth did not know when the evacuation began; move them with `{command}`"));
    let groups =
        [mapped, drifted_to(term, snapshot, &hubs)].into_iter().filter(|affected| affected.devices > 0);
    let mut findings = Vec::from_iter(groups.map(|affected| affected.into_risk(RiskKind::LeftBehind)));
    if awaits_search(term, snapshot.topology(), migration) {
        let text = format!(
            "Berth is still listing DPS for devices of the source that it did not know; see `berth migrate status {}`",
            migration.head.no
        );
        findings.push(Risk::new(RiskKind::NotChecked, text));
    }
    findings
}

fn repeat_command(migration: &Migration, hubs: &[&Hub]) -> Option<String> {
    let spec = &migration.spec;
    let source = match &spec.population {
        Population::Selected(Selector { hub: None, stamp: Some(stamp), .. }) => format!("stamp:{stamp}"),
        _ => hubs.first()?.name.to_string(),
    };
    let target = match &spec.target {
        Target::Hub(name) => name.to_string(),
        Target::Stamp(name) => format!("stamp:{name}"),
    };
    let mut words = vec![format!("berth evacuate {source} --to {target} --reason left-behind")];
    words.extend(spec.is_source_lost.then(|| "--source-lost".to_owned()));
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

async fn mapped_to(snapshot: &Snapshot, hubs: &[&Hub]) -> Affected {
    let numbers =
        Vec::from_iter(hubs.iter().map(|hub| hub.no).filter(|no| snapshot.hub_seats(*no).devices > 0));
    if numbers.is_empty() {
        return Affected::default();
    }
    let count = |(numbers, affected): &mut (Vec<HubNo>, Affected), device: &str, mapping: &Mapping| {
        if mapping.hub.is_some_and(|hub| numbers.contains(&hub)) && mapping.member.is_none() {
            affected.add(device);
        }
    };
    fold_devices(snapshot, (numbers, Affected::default()), count).await.unwrap_or_default().1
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
