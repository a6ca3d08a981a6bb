//! Property tests for migrations: hubs, epochs, reservations, outcomes and rollbacks.
//!
//! A [`ShadowModel`] tracks each member individually, without flip counters. Every step is compared with it.

pub mod lifecycle;
mod member_check;
pub mod plans;
pub(crate) mod run;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};

use berth_core::migration::{Member, MemberOutcome, MemberTally, Migration, Mode, Phase, Target};
use berth_core::model::Model;
use berth_core::{
    ChunkNo, Command, DeviceId, Epoch, Evidence, EvidenceSource, HubName, HubNo, HubPatch, LabelSetNo,
    Mapping, MemberEvent, MemberUpdate, MigrationAction, MigrationNo, MigrationStep, ObjectPatch,
    ObjectPrecondition, ObjectRef, Origin, Outcome, Precondition, Remove, StageChunk, Status, Timestamp,
    TopologyEdit, View, WaveNo,
};
use berth_tests::migration_steps::{Intention, initial_devices, intention};
use berth_tests::strategies::{HUBS, START_TIME, anonymous, small_world};
use proptest::prelude::*;
use run::{MigrationRun, cut_over};

use crate::rules::support::{CheckedModel, StepResult, effective_mappings};

#[derive(Debug, Clone)]
struct ShadowMember {
    wave: WaveNo,
    source: HubNo,
    target: HubNo,
    /// Hub, status, labels and origin at staging.
    original: (Option<HubNo>, Status, LabelSetNo, Origin),
    outcome: Option<MemberOutcome>,
    has_reservation: bool,
    /// True while the mapping refers to the migration.
    is_active: bool,
    /// True if the status became `ASSIGNED` during the migration.
    came_online: bool,
    reserved_at: HubNo,
}

/// The expected state of every member ever staged.
#[derive(Debug, Default)]
struct ShadowModel {
    members: BTreeMap<(MigrationNo, DeviceId), ShadowMember>,
    /// The terminal phase of each ended migration.
    ended: BTreeMap<MigrationNo, Phase>,
    came_online: u32,
    /// Members that an evacuation took from another migration.
    taken_over: u32,
    /// Cancellations that became rollbacks because members were instructed.
    cancel_rollbacks: u32,
}

/// Returns true if an immediate rollback has just restored the enrollment of a member at its source.
fn is_restored_by_immediate_rollback(model: &Model, before: &Mapping, after: &Mapping) -> bool {
    let (Some(old), Some(new)) = (before.member, after.member) else { return false };
    let Migration { head, spec, .. } = model.migrations.get(old.migration).unwrap();
    let is_unflipped = spec.mode == Mode::CutOver && old.wave.0 >= head.released;
    let is_immediate =
        head.phase == Phase::RollingBack && (head.returns_at_once || is_unflipped) && !head.follows_devices;
    let is_restored = old.migration == new.migration && old.is_instructed && !new.is_instructed;
    model.feature_level() >= 2 && is_immediate && is_restored && before.hub != Some(old.target)
}

impl ShadowModel {
    /// Checks the effects of an accepted command and updates the shadow model.
    fn check_command(&mut self, before: &Model, after: &Model, command: &Command, outcome: &Outcome) {
        let (old, new) = (effective_mappings(before), effective_mappings(after));
        let moved: BTreeMap<DeviceId, Mapping> = match command {
            Command::CreateMigration(_) => BTreeMap::new(),
            Command::Migration(step) => {
                let migration = before.migrations.get(step.migration).unwrap();
                self.expected_moves(before, migration, &step.action)
            }
            _ => {
                self.apply_outside_changes(before, after, &old, &new);
                return;
            }
        };
        for device in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            let (old, new) = (&old[device], &new[device]);
            match moved.get(device) {
                Some(expected) => {
                    assert_eq!(new.hub, expected.hub, "{device} is on the wrong hub");
                    assert_eq!(new.epoch, expected.epoch, "the epoch of {device} did not grow by one");
                    assert_eq!(
                        visible(new),
                        visible(expected),
                        "{device} has the wrong mapping after its move"
                    );
                    assert_eq!(new.revision, after.revision, "{device} moved at this revision");
                }
                None => {
                    assert_eq!(visible(new), visible(old), "{device} changed unexpectedly");
                    assert_eq!(new.revision, old.revision);
                    if is_restored_by_immediate_rollback(before, old, new) {
                        // A retired member keeps its evidence, or it would no longer be retired.
                        let source =
                            if old.is_retired() { EvidenceSource::Dps } else { EvidenceSource::Operator };
                        assert_eq!(new.evidence.source, source);
                    } else if new.evidence != old.evidence {
                        // The end of a cut-over confirms the members that DPS has shown.
                        assert_eq!((old.evidence.source, new.member), (EvidenceSource::Operator, None));
                        assert_eq!(new.evidence, Evidence { source: EvidenceSource::Dps, ..old.evidence });
                    }
                }
            }
        }
        match (command, outcome) {
            (Command::Migration(step), _) => {
                self.apply_action(before, after, step.migration, &step.action, outcome);
            }
            // An evacuation of an empty source completes on creation.
            (_, Outcome::MigrationStepped { migration, phase, .. }) if phase.is_terminal() => {
                assert!(self.ended.insert(*migration, *phase).is_none(), "the migration ended twice");
            }
            _ => {}
        }
    }

    /// Returns the expected mappings of the members that the action changes.
    fn expected_moves(
        &self,
        before: &Model,
        migration: &Migration,
        action: &MigrationAction,
    ) -> BTreeMap<DeviceId, Mapping> {
        let no = migration.head.no;
        let is_cut_over = migration.spec.mode == Mode::CutOver;
        let active = || {
            let own = self.members.iter().filter(move |((key, _), tracked)| *key == no && tracked.is_active);
            own.map(|((_, device), tracked)| (device, tracked, before.device(device).unwrap()))
        };
        let moved = |device: &DeviceId, tracked: &ShadowMember, row: Mapping, to_target: bool| {
            let (hub, origin) = match to_target {
                true => (tracked.target, Origin::Migrated),
                false => (tracked.source, tracked.original.3),
            };
            (device.clone(), Mapping { hub: Some(hub), origin, epoch: Epoch(row.epoch.0 + 1), ..row })
        };
        match action {
            MigrationAction::Start { .. } | MigrationAction::Release(_) if is_cut_over => {
                let wave = WaveNo(migration.head.released);
                // A member that arrived early stays where it is.
                let in_wave = active()
                    .filter(|(_, tracked, row)| tracked.wave == wave && row.hub != Some(tracked.target));
                in_wave.map(|(device, tracked, row)| moved(device, tracked, row, true)).collect()
            }
            // A rollback that stops following its devices flips nothing.
            MigrationAction::RollBack { .. } if is_cut_over && migration.head.phase != Phase::RollingBack => {
                let released = active().filter(|(_, tracked, _)| tracked.wave.0 < migration.head.released);
                released.map(|(device, tracked, row)| moved(device, tracked, row, false)).collect()
            }
            MigrationAction::UpdateMembers(update) => {
                self.expected_from_event(before, migration, update, moved)
            }
            _ => BTreeMap::new(),
        }
    }

    fn expected_from_event(
        &self,
        before: &Model,
        migration: &Migration,
        update: &MemberUpdate,
        moved: impl Fn(&DeviceId, &ShadowMember, Mapping, bool) -> (DeviceId, Mapping),
    ) -> BTreeMap<DeviceId, Mapping> {
        let mut changes = BTreeMap::new();
        let is_handover = migration.spec.mode == Mode::Handover;
        let (is_rolling_back, follows) =
            (migration.head.phase == Phase::RollingBack, migration.head.follows_devices);
        for (device, epoch) in &update.members {
            let Some(tracked) =
                self.members.get(&(migration.head.no, device.clone())).filter(|tracked| tracked.is_active)
            else {
                continue;
            };
            let Some(row) = before.device(device).filter(|row| row.is_retired() && row.epoch == *epoch)
            else {
                continue;
            };
            // The end of its check moves a retired member.
            let to_target = match update.event {
                MemberEvent::Settled if !is_rolling_back && tracked.wave.0 < migration.head.released => true,
                MemberEvent::Uninstructed if is_rolling_back => false,
                _ => continue,
            };
            if to_target != (row.hub == Some(tracked.target)) {
                changes.extend([moved(device, tracked, row, to_target)]);
            }
        }
        let to_target = match update.event {
            // An immediate rollback ignores arrivals.
            MemberEvent::Arrived
                if is_rolling_back && !follows && (migration.head.returns_at_once || !is_handover) =>
            {
                return changes;
            }
            MemberEvent::Arrived => Some(true),
            MemberEvent::Returned => Some(false),
            MemberEvent::Online => None,
            _ => return changes,
        };
        for (device, epoch) in &update.members {
            let Some(tracked) = self.members.get(&(migration.head.no, device.clone())) else { continue };
            let row = before.device(device);
            let Some(mut row) = row.filter(|row| tracked.is_active && row.epoch == *epoch) else { continue };
            if update.event == MemberEvent::Returned && !is_rolling_back && !row.is_retired() {
                continue;
            }
            let is_observed = matches!(update.evidence, EvidenceSource::Dps | EvidenceSource::Gateway);
            let status = match (row.status, to_target) {
                (Status::Disabled, Some(_)) => Status::Disabled,
                (status, Some(_)) if !is_observed => status,
                _ => Status::Assigned,
            };
            let Some(to_target) = to_target else {
                if row.status != status && !changes.contains_key(device) {
                    let online = Mapping { status, epoch: Epoch(row.epoch.0 + 1), ..row };
                    changes.insert(device.clone(), online);
                }
                continue;
            };
            let is_at_destination = row.hub == Some(if to_target { tracked.target } else { tracked.source });
            // Only flips move the released waves of a cut-over.
            let returns_singly = follows || migration.head.returns_at_once;
            if !is_at_destination
                && (is_handover || returns_singly || tracked.wave.0 >= migration.head.released)
            {
                row.status = status;
                changes.extend([moved(device, tracked, row, to_target)]);
            }
        }
        changes
    }

    fn apply_action(
        &mut self,
        before: &Model,
        after: &Model,
        no: MigrationNo,
        action: &MigrationAction,
        outcome: &Outcome,
    ) {
        match action {
            MigrationAction::Stage(chunk) => {
                for (device, wave) in &chunk.members {
                    let row = before.device(device).unwrap();
                    let (source, target) = (row.hub.unwrap(), after.topology.hub_named(&chunk.target));
                    let target = target.unwrap().no;

                    let tracked = ShadowMember {
                        wave: *wave,
                        source,
                        target,
                        original: (row.hub, row.status, row.labels, row.origin),
                        outcome: None,
                        has_reservation: true,
                        is_active: true,
                        came_online: false,
                        reserved_at: target,
                    };
                    // Only an evacuation may take a member from another migration.
                    let other = row.member.and_then(|m| self.members.get_mut(&(m.migration, device.clone())));
                    if let Some(other) = other {
                        let spec = &after.migrations.get(no).unwrap().spec;
                        assert!(spec.is_evacuation(), "{device} was taken from its migration");
                        other.outcome = Some(MemberOutcome::ChangedElsewhere);
                        (other.is_active, other.has_reservation) = (false, false);
                        self.taken_over += 1;
                        let is_instructed =
                            |row: &Mapping| row.member.is_some_and(|member| member.is_instructed);
                        let joined = after.device(device).unwrap();
                        let is_at_source = source == other.source;
                        assert!(
                            !is_at_source || is_instructed(&joined) == is_instructed(&row),
                            "the takeover changed the instructed flag of {device}"
                        );
                    }
                    let other = self.members.insert((no, device.clone()), tracked);
                    assert!(other.is_none_or(|other| !other.is_active), "{device} was staged twice");
                    let memberships =
                        self.members.iter().filter(|((_, key), tracked)| key == device && tracked.is_active);
                    assert_eq!(memberships.count(), 1, "{device} is in two migrations");
                }
            }
            // After the end, this event finds the stragglers that count as unreachable.
            MigrationAction::UpdateMembers(update) if self.ended.contains_key(&no) => {
                assert_eq!(update.event, MemberEvent::Settled);
                let migration = before.migrations.get(no).unwrap();
                for (device, _) in &update.members {
                    // `Forget` deletes the stored outcomes in several steps.
                    if before.member_outcome(no, device).is_some()
                        && let Some(tracked) = self.members.get_mut(&(no, device.clone()))
                        && tracked.outcome.is_some_and(|outcome| migration.is_unreachable_outcome(outcome))
                    {
                        tracked.outcome = Some(MemberOutcome::StragglerFound);
                    }
                }
            }
            // A rollback keeps a status change, so update the expected status.
            MigrationAction::UpdateMembers(update) => {
                for device in &update.members {
                    let status = after.device(&device.0).map(|row| row.status);
                    if let (Some(tracked), Some(status)) =
                        (self.members.get_mut(&(no, device.0.clone())), status)
                        && tracked.is_active
                        && before.device(&device.0).is_some_and(|row| row.status != status)
                    {
                        tracked.original.1 = status;
                        tracked.came_online = true;
                        self.came_online += 1;
                    }
                }
            }
            MigrationAction::Finalize { chunk, .. } => {
                let phase = before.migrations.get(no).unwrap().head.phase;
                for (device, _) in &before.chunks[&(no, *chunk)].members {
                    let tracked = self.members.get_mut(&(no, device.clone())).unwrap();
                    if std::mem::take(&mut tracked.is_active) {
                        let row = before.device(device).unwrap();
                        let member = row.member.unwrap();
                        let outcome = expected_outcome(phase, &member, row.hub == Some(tracked.target));
                        tracked.has_reservation = !member.is_retired;
                        tracked.outcome = Some(outcome);
                        assert!(
                            !member.is_instructed || outcome != MemberOutcome::Cancelled,
                            "{device} was cancelled while instructed"
                        );
                        if matches!(outcome, MemberOutcome::RolledBack | MemberOutcome::Cancelled) {
                            let back = after.device(device).unwrap();
                            let new = (back.hub, back.status, back.labels, back.origin);
                            assert_eq!(new, tracked.original, "{device} was not restored");
                            let listed = after.member_outcome(no, device).is_some();
                            assert_eq!(
                                listed, tracked.came_online,
                                "{device} must have a stored outcome exactly if it came online"
                            );
                        }
                    }
                }
            }
            MigrationAction::Finish => {
                let phase = after.migrations.get(no).unwrap().head.phase;
                assert!(phase.is_terminal(), "finished into {phase}");
                assert!(self.ended.insert(no, phase).is_none(), "the migration ended twice");
                for ((_, device), tracked) in self.members.iter_mut().filter(|((key, _), _)| *key == no) {
                    assert!(!tracked.is_active, "{device} is still a member of an ended migration");
                    tracked.has_reservation = false;
                }
            }
            MigrationAction::Cancel => match after.migrations.get(no).unwrap().head.phase {
                Phase::Cancelled => {
                    assert!(self.ended.insert(no, Phase::Cancelled).is_none(), "the migration ended twice");
                }
                Phase::RollingBack => self.cancel_rollbacks += 1,
                phase => assert_eq!(phase, Phase::Cancelling),
            },
            MigrationAction::Forget if after.migrations.get(no).is_none() => {
                assert!(after.chunks.keys().all(|(key, _)| *key != no), "chunks must be deleted first");
                assert!(
                    after.member_outcomes.keys().all(|(key, _)| *key != no),
                    "outcomes must be deleted first"
                );
                self.members.retain(|(key, _), _| *key != no);
            }
            _ => {}
        }
        let rows = self.members.iter_mut().filter(|((key, _), tracked)| *key == no && tracked.is_active);
        for ((_, device), tracked) in rows {
            let hub = after.device(device).and_then(|row| row.hub).unwrap();
            tracked.reserved_at = if hub == tracked.target { tracked.source } else { tracked.target };
        }
        if let (
            MigrationAction::UpdateMembers(update),
            Outcome::MigrationStepped { members, skipped: passed_over, .. },
        ) = (action, outcome)
        {
            assert_eq!(update.members.len(), (*members + *passed_over) as usize, "each is counted once");
        }
    }

    /// Ends the membership of devices that a non-migration command moved or removed.
    fn apply_outside_changes(
        &mut self,
        before: &Model,
        after: &Model,
        old: &BTreeMap<DeviceId, Mapping>,
        new: &BTreeMap<DeviceId, Mapping>,
    ) {
        for ((no, device), tracked) in self.members.iter_mut().filter(|(_, tracked)| tracked.is_active) {
            if let Some(row) = new.get(device).filter(|row| row.hub == old[device].hub) {
                let was_retired_now = row.is_retired() && row.epoch != old[device].epoch;
                let origin = if row.hub == Some(tracked.source) {
                    row.origin
                } else if was_retired_now && after.feature_level() >= 10 {
                    // A rollback will take the mapping away from the hub where the device was retired.
                    Origin::Migrated
                } else {
                    tracked.original.3
                };
                tracked.original = (Some(tracked.source), row.status, row.labels, origin);
                continue;
            }
            tracked.is_active = false;
            tracked.has_reservation = false;
            let head = |model: &Model| model.migrations.get(*no).unwrap().head.outcomes;
            let (old_counts, new_counts) = (head(before), head(after));
            let outcome = after.member_outcome(*no, device).unwrap();
            tracked.outcome = Some(outcome);
            assert!(
                new_counts.count(outcome) > old_counts.count(outcome),
                "{device} left as {outcome:?}, which is not counted"
            );
            let third = new
                .get(device)
                .and_then(|row| row.hub)
                .filter(|hub| *hub != tracked.source && *hub != tracked.target);
            match outcome {
                MemberOutcome::Removed => assert!(!new.contains_key(device)),
                MemberOutcome::Diverted => assert!(third.is_some(), "{device} is not on a third hub"),
                other => assert_eq!(other, MemberOutcome::ChangedElsewhere),
            }
            assert!(new.get(device).is_none_or(|row| row.member.is_none()), "{device} is still a member");
        }
    }

    /// Compares memberships, reservations and counters with a recount.
    fn check(&self, model: &Model) {
        let rows = effective_mappings(model);
        let active: BTreeMap<&DeviceId, Member> =
            rows.iter().filter_map(|(device, row)| Some((device, row.member?))).collect();
        let tracked: BTreeSet<(MigrationNo, &DeviceId)> = self
            .members
            .iter()
            .filter(|(_, tracked)| tracked.is_active)
            .map(|((no, device), _)| (*no, device))
            .collect();
        let actual: BTreeSet<(MigrationNo, &DeviceId)> =
            active.iter().map(|(device, member)| (member.migration, *device)).collect();
        assert_eq!(actual, tracked, "memberships match the shadow model");

        let mut reserved: BTreeMap<HubNo, u64> = BTreeMap::new();
        let mut at_stamps = BTreeMap::new();
        let stamp = |hub| model.topology.hub(hub).unwrap().stamp;
        for tracked in self.members.values().filter(|tracked| tracked.has_reservation) {
            *reserved.entry(tracked.reserved_at).or_default() += 1;
            let other = if tracked.reserved_at == tracked.target { tracked.source } else { tracked.target };
            if stamp(tracked.reserved_at) != stamp(other) {
                *at_stamps.entry(stamp(tracked.reserved_at)).or_default() += 1;
            }
        }
        assert_eq!(model.hub_reserved, reserved, "reservations per hub equal a recount");
        assert_eq!(model.stamp_reserved, at_stamps, "reservations per stamp equal a recount");

        for migration in model.migrations.iter() {
            let no = migration.head.no;
            let own = self.members.iter().filter(|((key, _), _)| *key == no);
            let former = own.clone().filter(|(_, tracked)| tracked.outcome.is_some()).count() as u64;
            let open = own.clone().filter(|(_, tracked)| tracked.is_active).count() as u64;
            assert_eq!(migration.head.population, own.count() as u64, "the population equals a recount");
            assert_eq!(migration.head.outcomes.total(), former, "outcomes equal a recount");
            let pairs = migration.waves.iter().flat_map(|wave| wave.pairs.values());
            assert_eq!(
                pairs.map(|counts| counts.all().total()).sum::<u64>(),
                open,
                "active members equal a recount"
            );
            assert_eq!(former + open, migration.head.population, "outcomes add up to the population");
            let is_terminal = migration.head.phase.is_terminal();
            assert_eq!(self.ended.get(&no).copied(), is_terminal.then_some(migration.head.phase));
            for (at, wave) in (0u16..).zip(&migration.waves) {
                for ((source, target), counts) in &wave.pairs {
                    let mut tallies = [MemberTally::default(); 2];
                    let in_pair = active.iter().filter(|(_, m)| {
                        (m.migration, m.wave.0, m.source, m.target) == (no, at, *source, *target)
                    });
                    for (device, member) in in_pair {
                        assert_eq!(member.is_retired, rows[*device].is_retired(), "{device}");
                        tallies[usize::from(member.is_retired)].add(member, rows[*device].hub.unwrap(), 1);
                    }
                    assert_eq!([counts.active, counts.retired], tallies, "members equal a recount");
                }
            }
            for outcome in MemberOutcome::ALL {
                let count = self
                    .members
                    .iter()
                    .filter(|((key, _), tracked)| *key == no && tracked.outcome == Some(*outcome));
                assert_eq!(
                    migration.head.outcomes.count(*outcome),
                    count.count() as u64,
                    "{outcome:?} of {no}"
                );
            }
        }
    }
}

/// Returns the mapping fields that clients see.
fn visible(row: &Mapping) -> (Option<HubNo>, Status, Epoch, Origin, LabelSetNo) {
    (row.hub, row.status, row.epoch, row.origin, row.labels)
}

fn expected_outcome(phase: Phase, member: &Member, is_at_target: bool) -> MemberOutcome {
    match phase {
        Phase::Completing if member.is_retired && member.is_settled && member.is_instructed => {
            MemberOutcome::Retired
        }
        Phase::Completing if member.is_retired && member.is_settled => MemberOutcome::RetiredSkipped,
        _ if member.is_retired && phase.is_undone() && !is_at_target && !member.is_instructed => {
            MemberOutcome::Retired
        }
        _ if member.is_retired => MemberOutcome::Removed,
        Phase::Completing if is_at_target && member.is_settled => MemberOutcome::Settled,
        Phase::RollingBack if !is_at_target && !member.is_instructed => MemberOutcome::RolledBack,
        Phase::Cancelling => MemberOutcome::Cancelled,
        _ => match (is_at_target, member.is_instructed) {
            (true, _) => MemberOutcome::Straggler,
            (false, true) => MemberOutcome::StragglerAway,
            (false, false) => MemberOutcome::StragglerUntold,
        },
    }
}

fn moves(steps: usize) -> impl Strategy<Value = Vec<Intention>> {
    proptest::collection::vec(intention(), 0..=steps)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn every_migration_step_preserves_invariants(intentions in moves(120)) {
        MigrationRun::new().execute(&intentions);
    }

    #[test]
    fn invariants_hold_after_takeover(intentions in moves(60)) {
        MigrationRun::after_takeover().execute(&intentions);
    }
}

/// Checks the generators' coverage.
#[test]
fn moves_cover_phases_outcomes_and_rejections() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut counts = BTreeMap::<String, u32>::new();
    for number in 0..1_500 {
        let intentions = moves(120).new_tree(&mut runner).unwrap().current();
        let run = if number % 10 == 0 { MigrationRun::after_takeover() } else { MigrationRun::new() };
        let MigrationRun { checked, shadow, .. } = run.execute(&intentions);
        for phase in shadow.ended.values() {
            *counts.entry(phase.to_string()).or_default() += 1;
        }
        *counts.entry("came online".to_owned()).or_default() += shadow.came_online;
        *counts.entry("taken over".to_owned()).or_default() += shadow.taken_over;
        *counts.entry("cancel rolled back".to_owned()).or_default() += shadow.cancel_rollbacks;
        let former = shadow.members.values().filter_map(|tracked| tracked.outcome);
        former.for_each(|outcome| *counts.entry(format!("{outcome:?}")).or_default() += 1);
        for rejection in &checked.rejections {
            let name: String =
                format!("{rejection:?}").chars().take_while(char::is_ascii_alphanumeric).collect();
            *counts.entry(format!("refused {name}")).or_default() += 1;
        }
    }
    let rejections = [
        "WrongPhase",
        "BadMigration",
        "TargetIsSource",
        "OutOfTurn",
        "PopulationEmpty",
        "NoLever",
        "Stragglers",
        "NotReturned",
        "Closed",
        "Full",
        "Unknown",
        "EtagMismatch",
        "Batch",
    ];
    let rejections = rejections.map(|name| format!("refused {name}"));
    let ends = ["COMPLETED", "ROLLED_BACK", "CANCELLED"].map(str::to_owned);
    // The step that sets this outcome is rare here. `member_check` covers it.
    let outcomes = MemberOutcome::ALL.iter().filter(|outcome| **outcome != MemberOutcome::StragglerFound);
    let outcomes = outcomes.map(|outcome| format!("{outcome:?}"));
    let online = ["came online", "taken over", "cancel rolled back"].map(str::to_owned);
    for expected in rejections.into_iter().chain(ends).chain(outcomes).chain(online) {
        assert!(
            counts.get(&expected).copied().unwrap_or(0) >= 5,
            "`{expected}` is rarely generated: {counts:?}"
        );
    }
}

/// Stamp reservations depend on the stamps of both hubs, so neither hub can change its stamp or be deleted.
#[test]
fn hub_in_open_migration_cannot_be_moved_or_deleted() {
    let mut checked = CheckedModel::new(10);
    let mut at = START_TIME.0;
    let mut accept = |checked: &mut CheckedModel, command: Command| {
        at += 1_000;
        match checked.step(&anonymous(command), Timestamp(at)) {
            StepResult::Accepted(_) => Ok(()),
            StepResult::Rejected(rejection) => Err(rejection),
            StepResult::Repeated(_) => unreachable!("the proposal has no request ID"),
        }
    };
    for command in [Command::Topology(small_world()), initial_devices()] {
        accept(&mut checked, command).unwrap();
    }
    // Hubs 0 and 2 are in the same stamp.
    let hub = |at: usize| HUBS[at].parse::<HubName>().unwrap();
    let spec = cut_over(Target::Stamp("alpha".parse().unwrap()));
    accept(&mut checked, Command::CreateMigration(Box::new(spec))).unwrap();
    let step_command =
        |action| Command::Migration(MigrationStep { migration: MigrationNo(1), expected: None, action });
    let device: DeviceId = "d0".parse().unwrap();
    let members = vec![(device, WaveNo(0))];
    let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(2), members };
    let finalize = MigrationAction::Finalize { chunk: ChunkNo(0), leaves_stragglers: false };
    let complete = MigrationAction::Complete { stragglers_max: 1 };
    for step in [
        MigrationAction::Stage(chunk),
        MigrationAction::Seal,
        MigrationAction::Start { accepts_no_lever: false },
        MigrationAction::Settle,
        complete,
        finalize,
    ] {
        accept(&mut checked, step_command(step)).unwrap();
    }
    // Empty the target, so that only the migration still uses it.
    let target = checked.model.topology.hub_named(&hub(2)).unwrap().no;
    let at_target = effective_mappings(&checked.model).into_iter().filter(|(_, row)| row.hub == Some(target));
    for device in at_target.map(|(device, _)| device).collect::<Vec<_>>() {
        let remove = Remove { device, precondition: Precondition::None };
        accept(&mut checked, Command::Remove(remove)).unwrap();
    }
    let patch = HubPatch { stamp: Some("beta".parse().unwrap()), ..HubPatch::new(hub(2)) };
    let moved = TopologyEdit {
        patches: vec![(ObjectPrecondition::Any, ObjectPatch::Hub(patch))],
        ..Default::default()
    };
    let deleted = TopologyEdit {
        deletes: vec![(ObjectPrecondition::Any, ObjectRef::Hub(hub(2)))],
        ..Default::default()
    };
    for edit in [&moved, &deleted] {
        let rejection = accept(&mut checked, Command::Topology(edit.clone()));
        assert!(rejection.is_err(), "a hub with reservations was moved or deleted");
    }
    accept(&mut checked, step_command(MigrationAction::Finish)).unwrap();
    assert!(checked.model.hub_reserved.is_empty() && checked.model.stamp_reserved.is_empty());
    accept(&mut checked, Command::Topology(moved)).unwrap();
}
