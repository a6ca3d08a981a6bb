//! The stored form of migrations, except their member lists: a format byte, then a protobuf message.

use berth_core::disconnect::Trial;
use berth_core::migration::{
    AbortRule, MemberOutcome, MemberTally, Members, MigrationHead, MigrationSpec, Mode, Nudge, OutcomeCounts,
    PairCounts, Phase, PhaseChange, Population, Ramp, Selector, Target, TwinFate, TwinMark, WaveSize,
    WaveState,
};
use berth_core::risk::RiskKinds;
use berth_core::{
    DeviceId, HubName, HubNo, MigrationNo, Revision, RouteKey, ScopeName, StampName, StampNo, Status,
    Timestamp,
};

use super::object::{FORMAT, core_labels, decode_enum, decode_versioned, disk_labels, encode_versioned};
use super::traffic::{core_state, core_steps, disk_state, disk_steps};
use super::{CodecError, or_invalid};
use crate::internal::disk_place::Place;
use crate::internal::disk_wave_size::Size;
use crate::internal::{
    DiskHubList, DiskMembers, DiskMigrationHead, DiskMigrationSpec, DiskNudge, DiskPhaseChange, DiskPlace,
    DiskRamp, DiskSelector, DiskTrial, DiskTriple, DiskTurnedRoute, DiskTwinMark, DiskWaveSize,
    DiskWaveState,
};
use crate::nudge::{nudge_from_parts, nudge_parts};

pub fn encode_migration_spec(spec: &MigrationSpec) -> Vec<u8> {
    let target = match &spec.target {
        Target::Hub(name) => Place::Hub(name.to_string()),
        Target::Stamp(name) => Place::Stamp(name.to_string()),
    };
    encode_versioned(&DiskMigrationSpec {
        name: spec.name.clone(),
        mode: u32::from(spec.mode as u8),
        selector: match &spec.population {
            Population::Listed => None,
            Population::Selected(selector) => Some(disk_selector(selector)),
        },
        target: Some(DiskPlace { place: Some(target) }),
        waves: spec.waves.iter().map(disk_wave_size).collect(),
        routes: spec.routes.iter().map(ToString::to_string).collect(),
        cordons_source: spec.cordons_source,
        overcommits: spec.overcommits,
        is_automatic: spec.is_automatic,
        ramp: (spec.ramp != Ramp::default()).then(|| disk_ramp(&spec.ramp)),
        traffic: disk_steps(&spec.traffic),
        planned: spec.planned.map(|Members { members, digest }| DiskMembers { members, digest }),
        is_source_lost: spec.is_source_lost,
        accepted: spec.accepted.bits(),
    })
}

pub fn decode_migration_spec(bytes: &[u8]) -> Result<MigrationSpec, CodecError> {
    const TYPE_NAME: &str = "migration spec";
    let disk: DiskMigrationSpec = decode_versioned(TYPE_NAME, bytes)?;
    let unknown = CodecError::Unknown { type_name: TYPE_NAME, found: 0 };
    let target = match disk.target.and_then(|target| target.place).ok_or(unknown)? {
        Place::Hub(name) => Target::Hub(or_invalid(TYPE_NAME, HubName::parse(&name))?),
        Place::Stamp(name) => Target::Stamp(or_invalid(TYPE_NAME, StampName::parse(&name))?),
    };
    let route = |key: &String| or_invalid(TYPE_NAME, RouteKey::parse(key));
    Ok(MigrationSpec {
        name: disk.name,
        mode: decode_enum(TYPE_NAME, disk.mode, Mode::from_byte)?,
        population: match disk.selector {
            None => Population::Listed,
            Some(selector) => Population::Selected(core_selector(TYPE_NAME, selector)?),
        },
        target,
        waves: disk
            .waves
            .into_iter()
            .map(|size| core_wave_size(TYPE_NAME, size))
            .collect::<Result<_, _>>()?,
        routes: disk.routes.iter().map(route).collect::<Result<_, _>>()?,
        traffic: core_steps(TYPE_NAME, disk.traffic)?,
        cordons_source: disk.cordons_source,
        overcommits: disk.overcommits,
        is_automatic: disk.is_automatic,
        ramp: disk.ramp.map_or_else(|| Ok(Ramp::default()), |ramp| core_ramp(TYPE_NAME, ramp))?,
        planned: disk.planned.map(|DiskMembers { members, digest }| Members { members, digest }),
        is_source_lost: disk.is_source_lost,
        accepted: core_risks(TYPE_NAME, disk.accepted)?,
    })
}

fn disk_ramp(ramp: &Ramp) -> DiskRamp {
    let late = ramp.abort.and_then(|rule| rule.late);
    let (method, property, disconnect_seconds) = nudge_parts(ramp.nudge.as_ref());
    DiskRamp {
        per_minute: ramp.per_minute,
        ready_parts: ramp.ready_parts.into(),
        has_abort: ramp.abort.is_some(),
        failed_parts: ramp.abort.and_then(|rule| rule.failed_parts).map(u32::from),
        late_parts: late.map(|(parts, _)| parts.into()),
        late_seconds: late.map_or(0, |(_, seconds)| seconds),
        rolls_back: ramp.abort.is_some_and(|rule| rule.rolls_back),
        nudge: method,
        nudge_property: property,
        disconnect_seconds,
    }
}

fn core_ramp(type_name: &'static str, disk: DiskRamp) -> Result<Ramp, CodecError> {
    let parts = |parts: u32| or_invalid(type_name, u16::try_from(parts));
    let late = disk.late_parts.map(|late| Ok((parts(late)?, disk.late_seconds))).transpose()?;
    let failed_parts = disk.failed_parts.map(parts).transpose()?;
    let abort = AbortRule { failed_parts, late, rolls_back: disk.rolls_back };
    Ok(Ramp {
        per_minute: disk.per_minute,
        ready_parts: parts(disk.ready_parts)?,
        abort: disk.has_abort.then_some(abort),
        nudge: nudge_from_parts(disk.nudge, disk.nudge_property, disk.disconnect_seconds),
    })
}

pub(super) fn disk_nudge(nudge: Option<&Nudge>) -> DiskNudge {
    let (method, property, disconnect_seconds) = nudge_parts(nudge);
    DiskNudge { method, property, disconnect_seconds }
}

pub(super) fn core_nudge(disk: DiskNudge) -> Option<Nudge> {
    nudge_from_parts(disk.method, disk.property, disk.disconnect_seconds)
}

pub(super) fn disk_hub_list(hubs: &[HubNo]) -> DiskHubList {
    DiskHubList { hubs: hubs.iter().map(|hub| hub.0).collect() }
}

pub(super) fn core_hub_list(disk: DiskHubList) -> Vec<HubNo> {
    disk.hubs.into_iter().map(HubNo).collect()
}

pub(super) fn core_risks(type_name: &'static str, bits: u32) -> Result<RiskKinds, CodecError> {
    RiskKinds::from_bits(bits).ok_or(CodecError::Unknown { type_name, found: bits.into() })
}

pub(super) fn disk_trial(trial: &Trial) -> DiskTrial {
    match trial {
        Trial::Running { device, to } => {
            DiskTrial { device: device.to_string(), to: to.0, has_passed: false }
        }
        other => DiskTrial { has_passed: *other == Trial::Passed, ..DiskTrial::default() },
    }
}

pub(super) fn core_trial(type_name: &'static str, disk: &DiskTrial) -> Result<Trial, CodecError> {
    Ok(match disk.device.as_str() {
        _ if disk.has_passed => Trial::Passed,
        "" => Trial::Pending,
        device => {
            Trial::Running { device: or_invalid(type_name, DeviceId::parse(device))?, to: HubNo(disk.to) }
        }
    })
}

fn disk_selector(selector: &Selector) -> DiskSelector {
    DiskSelector {
        hub: selector.hub.as_ref().map(ToString::to_string),
        stamp: selector.stamp.as_ref().map(ToString::to_string),
        scope: selector.scope.as_ref().map(ToString::to_string),
        labels: (!selector.labels.is_empty()).then(|| disk_labels(&selector.labels)),
        status: selector.status.map(|status| u32::from(status as u8)),
        parts: selector.parts.map(u32::from),
        is_everything: selector.is_everything,
    }
}

fn core_selector(type_name: &'static str, disk: DiskSelector) -> Result<Selector, CodecError> {
    Ok(Selector {
        hub: disk.hub.map(|name| or_invalid(type_name, HubName::parse(&name))).transpose()?,
        stamp: disk.stamp.map(|name| or_invalid(type_name, StampName::parse(&name))).transpose()?,
        scope: disk.scope.map(|name| or_invalid(type_name, ScopeName::parse(&name))).transpose()?,
        labels: core_labels(type_name, &disk.labels.unwrap_or_default())?,
        status: disk.status.map(|status| decode_enum(type_name, status, Status::from_byte)).transpose()?,
        parts: disk.parts.map(|parts| or_invalid(type_name, u16::try_from(parts))).transpose()?,
        is_everything: disk.is_everything,
    })
}

fn disk_wave_size(size: &WaveSize) -> DiskWaveSize {
    let size = match size {
        WaveSize::Devices(devices) => Size::Devices(*devices),
        WaveSize::Parts(parts) => Size::Parts((*parts).into()),
        WaveSize::Rest => Size::Rest(true),
    };
    DiskWaveSize { size: Some(size) }
}

fn core_wave_size(type_name: &'static str, disk: DiskWaveSize) -> Result<WaveSize, CodecError> {
    Ok(match disk.size.ok_or(CodecError::Unknown { type_name, found: 0 })? {
        Size::Devices(devices) => WaveSize::Devices(devices),
        Size::Parts(parts) => WaveSize::Parts(or_invalid(type_name, u16::try_from(parts))?),
        Size::Rest(_) => WaveSize::Rest,
    })
}

/// Encodes the frequently updated part of a migration.
pub fn encode_migration_head(head: &MigrationHead) -> Vec<u8> {
    let disk_route =
        |(key, stamp): &(RouteKey, StampNo)| DiskTurnedRoute { key: key.to_string(), stamp: stamp.0 };
    let mut outcomes = head.outcomes.counts().to_vec();
    // Later feature levels have added outcomes. Without them, the row must equal that of an older node.
    while outcomes.len() > MemberOutcome::StragglerFound as usize && outcomes.last() == Some(&0) {
        outcomes.pop();
    }
    encode_versioned(&DiskMigrationHead {
        no: head.no.0,
        phase: u32::from(head.phase as u8),
        paused_in: head.paused_in.map(|phase| u32::from(phase as u8)),
        is_frozen: head.is_frozen,
        revision: head.revision.0,
        released: head.released.into(),
        chunks: head.chunks,
        folded: head.finalized_chunks,
        population: head.population,
        outcomes,
        turned: head.switched_routes.iter().map(disk_route).collect(),
        returns_at_once: head.returns_at_once,
        leaves_stragglers: head.leaves_stragglers,
        follows_devices: head.follows_devices,
        confirms_returns: head.confirms_returns,
        nudge_revision: head.nudge.as_ref().map(|(revision, _)| revision.0),
        nudge: head.nudge.as_ref().map(|(_, nudge)| disk_nudge(nudge.as_ref())),
        unreadable_hubs: head.unreadable_hubs.as_deref().map(disk_hub_list),
        trial: head.trial.as_ref().map(disk_trial),
        accepted: head.accepted.map(RiskKinds::bits),
        next_change: head.next_history_key,
        without_lever: head.without_lever,
        excused: head.failed_at_resume,
        traffic: head.traffic.iter().map(disk_state).collect(),
        digest: head.digest,
        told_at_ms: head.recently_instructed.iter().map(|(at, _)| at.0).collect(),
        told: head.recently_instructed.iter().map(|(_, members)| *members).collect(),
    })
}

pub fn decode_migration_head(bytes: &[u8]) -> Result<MigrationHead, CodecError> {
    const TYPE_NAME: &str = "migration";
    let disk: DiskMigrationHead = decode_versioned(TYPE_NAME, bytes)?;
    let core_route = |route: &DiskTurnedRoute| {
        Ok((or_invalid(TYPE_NAME, RouteKey::parse(&route.key))?, StampNo(route.stamp)))
    };
    if disk.told_at_ms.len() != disk.told.len() {
        return Err(CodecError::invalid(
            TYPE_NAME,
            "the instructed counts and their timestamps differ in length",
        ));
    }
    let instructed = disk.told_at_ms.into_iter().map(Timestamp).zip(disk.told);
    Ok(MigrationHead {
        no: MigrationNo(disk.no),
        phase: decode_enum(TYPE_NAME, disk.phase, Phase::from_byte)?,
        paused_in: disk.paused_in.map(|phase| decode_enum(TYPE_NAME, phase, Phase::from_byte)).transpose()?,
        is_frozen: disk.is_frozen,
        revision: Revision(disk.revision),
        released: or_invalid(TYPE_NAME, u16::try_from(disk.released))?,
        chunks: disk.chunks,
        finalized_chunks: disk.folded,
        population: disk.population,
        without_lever: disk.without_lever,
        failed_at_resume: disk.excused,
        digest: disk.digest,
        recently_instructed: instructed.collect(),
        outcomes: OutcomeCounts::from_counts(counts(TYPE_NAME, &disk.outcomes)?),
        switched_routes: disk.turned.iter().map(core_route).collect::<Result<_, _>>()?,
        traffic: disk
            .traffic
            .into_iter()
            .map(|state| core_state(TYPE_NAME, state))
            .collect::<Result<_, _>>()?,
        returns_at_once: disk.returns_at_once,
        leaves_stragglers: disk.leaves_stragglers,
        follows_devices: disk.follows_devices,
        confirms_returns: disk.confirms_returns,
        nudge: disk.nudge_revision.map(|revision| (Revision(revision), disk.nudge.and_then(core_nudge))),
        unreadable_hubs: disk.unreadable_hubs.map(core_hub_list),
        trial: disk.trial.map(|trial| core_trial(TYPE_NAME, &trial)).transpose()?,
        accepted: disk.accepted.map(|bits| core_risks(TYPE_NAME, bits)).transpose()?,
        next_history_key: disk.next_change,
    })
}

pub fn encode_wave_state(state: &WaveState) -> Vec<u8> {
    encode_versioned(&DiskWaveState {
        flips: state.flips.into(),
        flipped_revision: state.flipped_revision.0,
        flipped_at_ms: state.flipped_at.0,
    })
}

pub fn decode_wave_state(bytes: &[u8]) -> Result<WaveState, CodecError> {
    const TYPE_NAME: &str = "wave state";
    let disk: DiskWaveState = decode_versioned(TYPE_NAME, bytes)?;
    Ok(WaveState {
        flips: or_invalid(TYPE_NAME, u16::try_from(disk.flips))?,
        flipped_revision: Revision(disk.flipped_revision),
        flipped_at: Timestamp(disk.flipped_at_ms),
    })
}

/// Encodes a wave's member counts for one source and target.
pub fn encode_pair_counts(pair: &PairCounts) -> Vec<u8> {
    encode_versioned(&DiskTriple {
        pointing: pair.active.counts().to_vec(),
        folded_at_source: pair.finalized_at_source,
        folded_at_target: pair.finalized_at_target,
        failed: pair.failed,
        retired: if pair.retired.total() > 0 { pair.retired.counts().to_vec() } else { Vec::new() },
    })
}

pub fn decode_pair_counts(bytes: &[u8]) -> Result<PairCounts, CodecError> {
    const TYPE_NAME: &str = "hub pair counts";
    let disk: DiskTriple = decode_versioned(TYPE_NAME, bytes)?;
    Ok(PairCounts {
        active: MemberTally::from_counts(counts(TYPE_NAME, &disk.pointing)?),
        finalized_at_source: disk.folded_at_source,
        finalized_at_target: disk.folded_at_target,
        failed: disk.failed,
        retired: MemberTally::from_counts(counts(TYPE_NAME, &disk.retired)?),
    })
}

pub fn encode_phase_change(change: &PhaseChange) -> Vec<u8> {
    encode_versioned(&DiskPhaseChange {
        phase: u32::from(change.phase as u8),
        revision: change.revision.0,
        at_ms: change.at.0,
        actor: change.actor.clone(),
        reason: change.reason.clone(),
    })
}

pub fn decode_phase_change(bytes: &[u8]) -> Result<PhaseChange, CodecError> {
    const TYPE_NAME: &str = "phase change";
    let disk: DiskPhaseChange = decode_versioned(TYPE_NAME, bytes)?;
    Ok(PhaseChange {
        phase: decode_enum(TYPE_NAME, disk.phase, Phase::from_byte)?,
        revision: Revision(disk.revision),
        at: Timestamp(disk.at_ms),
        actor: disk.actor,
        reason: disk.reason,
    })
}

/// Encodes an outcome as two bytes: the format and the variant number.
pub fn encode_member_outcome(outcome: MemberOutcome) -> Vec<u8> {
    vec![FORMAT, outcome as u8]
}

pub fn decode_member_outcome(bytes: &[u8]) -> Result<MemberOutcome, CodecError> {
    const TYPE_NAME: &str = "member outcome";
    match bytes {
        [FORMAT, number] => decode_enum(TYPE_NAME, u32::from(*number), MemberOutcome::from_byte),
        [] | [FORMAT] => Err(CodecError::Truncated { type_name: TYPE_NAME }),
        [FORMAT, _, rest @ ..] => Err(CodecError::Trailing { type_name: TYPE_NAME, extra: rest.len() }),
        [found, ..] => Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(*found) }),
    }
}

pub fn encode_twin_mark(mark: TwinMark) -> Vec<u8> {
    encode_versioned(&DiskTwinMark {
        hub: mark.hub.0,
        fate: u32::from(mark.fate as u8),
        revision: mark.revision.0,
    })
}

pub fn decode_twin_mark(bytes: &[u8]) -> Result<TwinMark, CodecError> {
    const TYPE_NAME: &str = "twin mark";
    let disk: DiskTwinMark = decode_versioned(TYPE_NAME, bytes)?;
    Ok(TwinMark {
        hub: HubNo(disk.hub),
        fate: decode_enum(TYPE_NAME, disk.fate, TwinFate::from_byte)?,
        revision: Revision(disk.revision),
    })
}

/// Converts stored counts to an array. Counts that an older version did not write are zero.
fn counts<const N: usize>(type_name: &'static str, found: &[u64]) -> Result<[u64; N], CodecError> {
    let mut counts = [0; N];
    match counts.get_mut(..found.len()) {
        Some(prefix) => prefix.copy_from_slice(found),
        None => return Err(CodecError::Unknown { type_name, found: found.len() as u64 }),
    }
    Ok(counts)
}
