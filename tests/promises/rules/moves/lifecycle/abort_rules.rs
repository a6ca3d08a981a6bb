//! Abort rules: which members count as failed or late, and what a resume resets.

use std::assert_matches;

use berth_core::migration::{
    AbortBreach, AbortRule, HISTORY_MAX, MigrationSpec, Mode, NextStep, Phase, Ramp, SHARE_PARTS, WaveSize,
};
use berth_core::{Command, MemberEvent, MigrationAction, PlaceState, Timestamp};

use super::{FORCE_START, LifecycleBed, evacuation, spec};

#[test]
fn resume_resets_failure_count() {
    let quarter = SHARE_PARTS / 4;
    let rule = AbortRule { failed_parts: Some(quarter), late: None, rolls_back: false };
    let mut bed = LifecycleBed::new();
    let ramp = Ramp { abort: Some(rule), ..Ramp::default() };
    bed.stage(Mode::Handover, ramp, &["d1", "d2", "d3"], None);
    bed.act(FORCE_START).unwrap();
    assert!(!matches!(bed.next(), NextStep::Abort(..)));
    bed.assign("d1", 1, None);
    assert_matches!(
        bed.next(),
        NextStep::Abort(MigrationAction::Pause, _),
        "one of three is more than a quarter"
    );
    bed.act(MigrationAction::Pause).unwrap();
    bed.act(MigrationAction::Resume).unwrap();
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "earlier failures must not count");
    bed.assign("d2", 1, None);
    assert_matches!(
        bed.next(),
        NextStep::Abort(MigrationAction::Pause, _),
        "a member failed after the resume"
    );
}

#[test]
fn only_failures_in_released_waves_count() {
    let rule = AbortRule { failed_parts: Some(SHARE_PARTS / 2), late: None, rolls_back: false };
    let ramp = Ramp { abort: Some(rule), ..Ramp::default() };
    let mut bed = LifecycleBed::new();
    let canary =
        MigrationSpec { waves: vec![WaveSize::Devices(1), WaveSize::Rest], ..spec(Mode::Handover, ramp) };
    bed.stage_with_spec(canary, &[("d1", 0), ("d2", 1), ("d3", 1)], None);
    // Change one member before the start, and one in an unreleased wave.
    bed.assign("d2", 3, None);
    bed.act(FORCE_START).unwrap();
    bed.assign("d3", 3, None);
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "wave 0 has no failures");
    bed.assign("d1", 3, None);
    assert_matches!(bed.next(), NextStep::Abort(MigrationAction::Pause, _), "all of wave 0 has failed");
    assert!(!bed.migration().is_ready_for_next_wave(), "no member has arrived");
    bed.act(MigrationAction::Pause).unwrap();
    bed.act(MigrationAction::Resume).unwrap();
    assert!(bed.migration().is_ready_for_next_wave(), "the resume accepts the failure");
}

#[test]
fn member_is_late_only_after_time_limit() {
    let rule = AbortRule { failed_parts: None, late: Some((SHARE_PARTS / 2, 80)), rolls_back: false };
    let mut bed = LifecycleBed::new();
    let ramp = Ramp { abort: Some(rule), ..Ramp::default() };
    bed.stage(Mode::Handover, ramp, &["d0", "d1", "d2", "d3"], None);
    bed.act(FORCE_START).unwrap();
    bed.now.0 += 200_000;
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "no member is instructed yet");
    bed.record(MemberEvent::Instructed, &["d1"]);
    bed.record(MemberEvent::Arrived, &["d1"]);
    bed.now.0 += 60_000;
    bed.record(MemberEvent::Instructed, &["d2", "d3"]);
    bed.now.0 += 79_000;
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "instructed only 79 s ago");
    bed.now.0 += 1_000;
    let late = AbortBreach::Late { members: 2, total: 3, seconds: 80 };
    assert_eq!(bed.next(), NextStep::Abort(MigrationAction::Pause, late), "d0 is not instructed");
    bed.act(MigrationAction::Pause).unwrap();
    bed.act(MigrationAction::Resume).unwrap();
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "a resume restarts the time limit");
}

#[test]
fn settling_handover_can_be_paused() {
    let rule = AbortRule { failed_parts: None, late: Some((0, 80)), rolls_back: false };
    let ramp = Ramp { abort: Some(rule), ready_parts: SHARE_PARTS / 4, ..Ramp::default() };
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::Handover, ramp, &["d0", "d1", "d2"], None);
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Instructed, &["d0", "d1"]);
    bed.record(MemberEvent::Arrived, &["d0"]);
    bed.act(MigrationAction::Settle).unwrap();
    bed.now.0 += 80_000;
    assert_matches!(bed.next(), NextStep::Abort(MigrationAction::Pause, _), "d2 is not instructed yet");
    bed.act(MigrationAction::Pause).unwrap();
    bed.act(MigrationAction::Resume).unwrap();
    assert_eq!(bed.next(), NextStep::Propose(MigrationAction::Settle));
    bed.act(MigrationAction::Settle).unwrap();
    bed.record(MemberEvent::Instructed, &["d2"]);
    bed.now.0 += 80_000;
    assert_eq!(bed.next(), NextStep::Wait, "a pause would have no effect");
    bed.set_state(2, PlaceState::Draining);
    let model = &bed.checked.model;
    assert!(model.migrations.vacated_destination(&model.topology, bed.migration()).is_some());
    bed.act(MigrationAction::Pause).unwrap();
    bed.act(MigrationAction::Complete { stragglers_max: 2 }).expect("a paused handover can be completed");
}

#[test]
fn useless_or_unsafe_abort_rule_is_rejected() {
    let rule = |rolls_back| AbortRule { failed_parts: Some(500), late: None, rolls_back };
    let ramp = |rolls_back| Ramp { abort: Some(rule(rolls_back)), ..Ramp::default() };
    let waves = vec![WaveSize::Devices(1), WaveSize::Rest];
    for (spec, problem) in [
        (MigrationSpec { ramp: ramp(true), ..evacuation(0, 2) }, Some("may be lost")),
        (spec(Mode::CutOver, ramp(false)), Some("has no effect")),
        (spec(Mode::CutOver, ramp(true)), None),
        (MigrationSpec { waves, ..spec(Mode::CutOver, ramp(false)) }, None),
    ] {
        let rejection = LifecycleBed::new().propose(Command::CreateMigration(Box::new(spec))).err();
        let message = rejection.map(|rejection| rejection.to_string());
        assert_eq!(message.is_some(), problem.is_some(), "{message:?}");
        assert!(problem.is_none_or(|problem| message.unwrap_or_default().contains(problem)), "{problem:?}");
    }
}

#[test]
fn uninstructed_members_do_not_hide_late_member() {
    let rule = AbortRule { failed_parts: None, late: Some((0, 80)), rolls_back: false };
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::Handover, Ramp { abort: Some(rule), ..Ramp::default() }, &["d1", "d2", "d3"], None);
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Instructed, &["d1"]);
    bed.now.0 += 80_000;
    bed.record(MemberEvent::Instructed, &["d2", "d3"]);
    bed.record(MemberEvent::Uninstructed, &["d2", "d3"]);
    assert_eq!(
        bed.next(),
        NextStep::Abort(MigrationAction::Pause, AbortBreach::Late { members: 1, total: 1, seconds: 80 }),
        "d2 and d3 are no longer instructed"
    );
}

#[test]
fn cut_over_aborts_on_unconfirmed_members() {
    let rule = AbortRule { failed_parts: None, late: Some((SHARE_PARTS / 2, 80)), rolls_back: true };
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::CutOver, Ramp { abort: Some(rule), ..Ramp::default() }, &["d1", "d2", "d3"], None);
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Instructed, &["d1", "d2", "d3"]);
    bed.now.0 += 79_000;
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "instructed only 79 s ago");
    bed.now.0 += 1_000;
    let late = AbortBreach::Late { members: 3, total: 3, seconds: 80 };
    assert_eq!(bed.next(), NextStep::Abort(MigrationAction::RollBack { at_once: false }, late));
    bed.record(MemberEvent::Settled, &["d1", "d2"]);
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "one of three is less than half");
}

#[test]
fn remarks_do_not_evict_resume_time() {
    let rule = AbortRule { failed_parts: None, late: Some((0, 3_600)), rolls_back: true };
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::Handover, Ramp { abort: Some(rule), ..Ramp::default() }, &["d1"], None);
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Instructed, &["d1"]);
    let instructed_at = bed.now;
    let remark = |bed: &mut LifecycleBed| bed.act(MigrationAction::Remark).unwrap();
    // Fill the pinned history entries, so that the resume could be evicted.
    (0..10).for_each(|_| remark(&mut bed));
    bed.now = Timestamp(instructed_at.0 + 3_000_000);
    bed.act(MigrationAction::Pause).unwrap();
    bed.act(MigrationAction::Resume).unwrap();
    let resumed = bed.now;
    (0..70).for_each(|_| remark(&mut bed));
    let history = &bed.migration().history;
    assert_eq!(history.len(), HISTORY_MAX);
    assert!(history.values().any(|change| change.phase == Phase::Paused), "remarks must be evicted first");
    bed.now = Timestamp(instructed_at.0 + 3_700_000);
    assert!(!matches!(bed.next(), NextStep::Abort(..)), "resumed only 700 s ago");
    bed.now = Timestamp(resumed.0 + 3_700_000);
    assert_matches!(bed.next(), NextStep::Abort(..));
}

#[test]
fn remark_does_not_restart_time_limit() {
    let rule = AbortRule { failed_parts: None, late: Some((0, 10)), rolls_back: false };
    let mut bed = LifecycleBed::new();
    bed.stage(Mode::Handover, Ramp { abort: Some(rule), ..Ramp::default() }, &["d1"], None);
    assert!(bed.act(MigrationAction::Remark).is_err(), "the migration has not started");
    bed.act(FORCE_START).unwrap();
    bed.record(MemberEvent::Instructed, &["d1"]);
    let instructed_at = bed.now;
    bed.act(MigrationAction::Remark).unwrap();
    let history: Vec<Phase> = bed.migration().history.values().map(|change| change.phase).collect();
    assert_eq!(history[history.len() - 2..], [Phase::Moving, Phase::Moving]);
    bed.now = Timestamp(instructed_at.0 + 9_000);
    assert!(!matches!(bed.next(), NextStep::Abort(..)));
    bed.now = Timestamp(instructed_at.0 + 10_000);
    assert_matches!(bed.next(), NextStep::Abort(..), "the remark must not delay the abort");
}
