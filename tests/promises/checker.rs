//! The linearizability checker accepts valid histories and explains invalid ones.

use std::assert_matches;

use berth_tests::history::*;

/// `span` holds the request and response times.
fn write(span: (u64, u64), items: &[(Device, Hub)], outcome: OpOutcome) -> Op {
    let kind = OpKind::Write { items: items.to_vec(), if_changed_in: None, outcome };
    Op { invoked_ns: span.0, returned_ns: span.1, kind }
}

/// A cut-over or rollback.
fn flip(span: (u64, u64), items: &[(Device, Hub)], if_changed_in: (u64, u64), revision: u64) -> Op {
    let kind = OpKind::Write {
        items: items.to_vec(),
        if_changed_in: Some(if_changed_in),
        outcome: OpOutcome::Accepted { revision },
    };
    Op { invoked_ns: span.0, returned_ns: span.1, kind }
}

fn accepted(span: (u64, u64), items: &[(Device, Hub)], revision: u64) -> Op {
    write(span, items, OpOutcome::Accepted { revision })
}

fn unknown_write(invoked_ns: u64, items: &[(Device, Hub)]) -> Op {
    write((invoked_ns, u64::MAX), items, OpOutcome::Unknown)
}

/// A device and its observed (hub, epoch, revision).
type ReadItem = (Device, Option<(Hub, u64, u64)>);

fn read(span: (u64, u64), at: u64, items: &[ReadItem]) -> Op {
    let seen =
        |s: Option<(Hub, u64, u64)>| s.map(|(hub, epoch, revision)| ObservedMapping { hub, epoch, revision });
    let items = items.iter().map(|(device, s)| (*device, seen(*s))).collect();
    Op { invoked_ns: span.0, returned_ns: span.1, kind: OpKind::Read { items, at, linearizable: true } }
}

/// Device 1 created on hub 7 at revision 10, moved to hub 8 at revision 12.
fn two_writes() -> Vec<Op> {
    vec![accepted((0, 10), &[(1, 7)], 10), accepted((20, 30), &[(1, 8)], 12)]
}

fn with(mut ops: Vec<Op>, more: impl IntoIterator<Item = Op>) -> Vec<Op> {
    ops.extend(more);
    ops
}

fn first_violation(ops: &[Op]) -> Violation {
    check(ops).expect_err("the history should be invalid").remove(0)
}

#[test]
fn valid_history_passes() {
    let ops = with(
        two_writes(),
        [
            read((1, 2), 9, &[(1, None)]),
            read((11, 15), 10, &[(1, Some((7, 10, 10)))]),
            // These overlap the second write, so both values are valid.
            read((21, 25), 11, &[(1, Some((7, 10, 10)))]),
            read((26, 29), 12, &[(1, Some((8, 11, 12)))]),
            read((40, 50), 99, &[(1, Some((8, 11, 12)))]),
        ],
    );
    assert_eq!(check(&ops), Ok(HistorySummary { accepted: 2, unknown: 0, revealed: 0, lookups: 5 }));
}

#[test]
fn lost_write_is_detected() {
    // The write at revision 12 is missing at revision 20.
    let ops = with(two_writes(), [read((40, 50), 20, &[(1, Some((7, 10, 10)))])]);
    assert_matches!(first_violation(&ops), Violation::Value { expected: Some((12, 8)), .. });
    // The device is missing entirely.
    let ops = with(two_writes(), [read((40, 50), 20, &[(1, None)])]);
    assert_matches!(first_violation(&ops), Violation::Value { seen: None, .. });
}

#[test]
fn stale_lookup_with_correct_revision_is_detected() {
    let ops = with(two_writes(), [read((40, 50), 11, &[(1, Some((7, 10, 10)))])]);
    assert_matches!(first_violation(&ops), Violation::RealTime { at: 11, floor: 12, write: false, .. });
    // A non-linearizable lookup may be stale.
    let mut ops = ops;
    if let Some(Op { kind: OpKind::Read { linearizable, .. }, .. }) = ops.last_mut() {
        *linearizable = false;
    }
    assert!(check(&ops).is_ok());
}

#[test]
fn lookup_revisions_must_not_decrease() {
    let ops = vec![read((0, 10), 50, &[]), read((11, 20), 49, &[])];
    assert_matches!(first_violation(&ops), Violation::RealTime { at: 49, floor: 50, .. });
}

#[test]
fn write_must_follow_earlier_responses() {
    let ops = vec![read((0, 10), 50, &[]), accepted((11, 20), &[(1, 7)], 50)];
    assert_matches!(first_violation(&ops), Violation::RealTime { at: 50, floor: 50, write: true, .. });
}

#[test]
fn decreasing_epoch_is_detected() {
    let ops = with(
        two_writes(),
        [read((11, 12), 10, &[(1, Some((7, 10, 10)))]), read((40, 50), 12, &[(1, Some((8, 9, 12)))])],
    );
    assert_matches!(first_violation(&ops), Violation::Epoch { after: (12, 9), .. });
}

#[test]
fn skipped_or_unchanged_epoch_is_detected() {
    for epoch in [10, 12] {
        let ops = with(two_writes(), [read((40, 50), 12, &[(1, Some((8, epoch, 12)))])]);
        assert_matches!(first_violation(&ops), Violation::Epoch { .. }, "epoch {epoch}");
    }
}

#[test]
fn torn_batch_write_is_detected() {
    let ops = vec![
        accepted((0, 10), &[(1, 7), (2, 7)], 5),
        accepted((20, 30), &[(1, 8), (2, 8)], 6),
        read((21, 29), 6, &[(1, Some((8, 6, 6))), (2, Some((7, 5, 5)))]),
    ];
    assert_matches!(first_violation(&ops), Violation::Value { device: 2, .. });
}

#[test]
fn torn_batch_lookup_is_detected() {
    // Two devices move in turn; the lookup shows the second change and not the first.
    let ops = vec![
        accepted((0, 10), &[(1, 7), (2, 7)], 5),
        accepted((20, 30), &[(1, 8)], 6),
        accepted((31, 40), &[(2, 8)], 7),
        read((15, 50), 5, &[(1, Some((7, 5, 5))), (2, Some((8, 6, 7)))]),
    ];
    assert_matches!(first_violation(&ops), Violation::FutureChange { device: 2, .. });
}

#[test]
fn unknown_write_may_or_may_not_apply() {
    let start = vec![accepted((0, 10), &[(1, 7)], 10), unknown_write(20, &[(1, 8)])];
    let unapplied = with(start.clone(), [read((40, 50), 30, &[(1, Some((7, 10, 10)))])]);
    assert_eq!(check(&unapplied).map(|s| s.revealed), Ok(0));
    // The write may take effect between two later lookups.
    let late = with(unapplied, [read((60, 70), 40, &[(1, Some((8, 11, 35)))])]);
    assert_eq!(check(&late).map(|s| s.revealed), Ok(1));
    // An observed write must not disappear.
    let gone = with(late, [read((80, 90), 45, &[(1, Some((7, 10, 10)))])]);
    assert_matches!(first_violation(&gone), Violation::Value { .. });
}

#[test]
fn unknown_write_applies_at_most_once() {
    let ops = vec![
        accepted((0, 10), &[(1, 7)], 10),
        unknown_write(20, &[(1, 8)]),
        read((30, 40), 15, &[(1, Some((8, 11, 14)))]),
        accepted((41, 50), &[(1, 9)], 16),
        read((60, 70), 20, &[(1, Some((8, 13, 18)))]),
    ];
    assert_matches!(first_violation(&ops), Violation::TooManyEffects { .. });
    // A second unknown write makes the history valid.
    assert_eq!(check(&with(ops, [unknown_write(55, &[(1, 8)])])).map(|s| s.revealed), Ok(2));
}

#[test]
fn unknown_write_applies_atomically() {
    let ops = vec![
        accepted((0, 10), &[(1, 7), (2, 7)], 10),
        unknown_write(20, &[(1, 8), (2, 8)]),
        read((30, 40), 15, &[(1, Some((8, 11, 14)))]),
        read((41, 50), 15, &[(2, Some((7, 10, 10)))]),
    ];
    assert_matches!(first_violation(&ops), Violation::Value { device: 2, expected: Some((14, 8)), .. });
}

#[test]
fn unrequested_change_is_detected() {
    let ops = with(two_writes(), [read((40, 50), 20, &[(1, Some((9, 12, 15)))])]);
    assert_matches!(first_violation(&ops), Violation::TooManyEffects { revision: 15 });
    let ops = with(two_writes(), [read((40, 50), 20, &[(1, Some((9, 11, 12)))])]);
    assert_matches!(first_violation(&ops), Violation::UnrequestedChange { device: 1, .. });
}

#[test]
fn applied_refused_write_is_detected() {
    let refused = write((31, 35), &[(1, 9)], OpOutcome::Refused);
    let ops = with(two_writes(), [refused, read((40, 50), 20, &[(1, Some((9, 12, 15)))])]);
    assert_matches!(first_violation(&ops), Violation::TooManyEffects { revision: 15 });
}

#[test]
fn write_must_not_be_visible_before_its_request() {
    let ops = vec![unknown_write(50, &[(1, 7)]), read((10, 20), 5, &[(1, Some((7, 5, 5)))])];
    assert_matches!(first_violation(&ops), Violation::TooManyEffects { revision: 5 });
}

#[test]
fn writing_the_same_hub_again_changes_nothing() {
    let ops = with(
        two_writes(),
        [accepted((31, 35), &[(1, 8)], 13), read((40, 50), 20, &[(1, Some((8, 11, 12)))])],
    );
    assert!(check(&ops).is_ok(), "{:?}", check(&ops));
}

#[test]
fn unobserved_change_is_allowed() {
    // The unknown write was applied and overwritten before any lookup, so the epoch grew by two.
    let start = with(two_writes(), [unknown_write(35, &[(1, 9)]), accepted((50, 60), &[(1, 7)], 16)]);
    let ops = with(start.clone(), [read((70, 80), 20, &[(1, Some((7, 13, 16)))])]);
    assert!(check(&ops).is_ok(), "{:?}", check(&ops));
    // A write of the previous hub either reverts the unknown write or changes nothing.
    let start = with(two_writes(), [unknown_write(35, &[(1, 9)]), accepted((50, 60), &[(1, 8)], 16)]);
    for seen in [(8, 13, 16), (8, 11, 12)] {
        let ops = with(start.clone(), [read((70, 80), 20, &[(1, Some(seen))])]);
        assert!(check(&ops).is_ok(), "{:?}", check(&ops));
    }
    // The epoch still must not decrease.
    let ops = with(start, [read((70, 80), 20, &[(1, Some((8, 10, 16)))])]);
    assert_matches!(first_violation(&ops), Violation::Epoch { .. });
}

#[test]
fn any_write_after_an_unknown_one_may_be_the_last_change() {
    let writes =
        [unknown_write(35, &[(1, 7)]), accepted((40, 45), &[(1, 8)], 20), accepted((50, 55), &[(1, 8)], 22)];
    let ops = with(two_writes(), writes);
    for (epoch, revision) in [(11, 12), (13, 20), (13, 22)] {
        let ops = with(ops.clone(), [read((60, 65), 30, &[(1, Some((8, epoch, revision)))])]);
        assert!(check(&ops).is_ok(), "revision {revision}");
    }
}

#[test]
fn duplicate_revision_is_detected() {
    let ops = vec![accepted((0, 10), &[(1, 7)], 10), accepted((0, 10), &[(2, 7)], 10)];
    assert_matches!(first_violation(&ops), Violation::DuplicateRevision { revision: 10 });
}

#[test]
fn large_histories_are_checked_in_time() {
    // 200,000 operations over 100 devices: quadratic work would take minutes.
    let mut ops = Vec::new();
    let mut last = [None; 100];
    for at in 1..=100_000u64 {
        let device = (at * 7 % 100) as usize;
        let hub = (at % 2) as Hub + if at % 3 == 0 { 2 } else { 0 };
        ops.push(accepted((at * 10, at * 10 + 5), &[(device as Device, hub)], at));
        last[device] = match last[device] {
            None => Some((hub, at, at)),
            Some((same, epoch, revision)) if same == hub => Some((same, epoch, revision)),
            Some((_, epoch, _)) => Some((hub, epoch + 1, at)),
        };
        ops.push(read((at * 10 + 6, at * 10 + 9), at, &[(device as Device, last[device])]));
    }
    assert_eq!(check(&ops).map(|s| (s.accepted, s.lookups)), Ok((100_000, 100_000)));
}

/// Devices 1 and 2 are staged by revision 20. Device 2 changes at 25. The cut-over is at 30 and the rollback
/// at 40.
fn cut_over_and_rollback() -> Vec<Op> {
    vec![
        accepted((0, 10), &[(1, 7), (2, 7)], 10),
        accepted((20, 30), &[(2, 9)], 25),
        flip((40, 50), &[(1, 8), (2, 8)], (0, 20), 30),
        flip((60, 70), &[(1, 7), (2, 7)], (30, 30), 40),
    ]
}

#[test]
fn cut_over_and_rollback_move_only_unchanged_members() {
    let seen = [
        read((51, 55), 30, &[(1, Some((8, 11, 30))), (2, Some((9, 11, 25)))]),
        read((71, 75), 41, &[(1, Some((7, 12, 40))), (2, Some((9, 11, 25)))]),
    ];
    assert!(check(&with(cut_over_and_rollback(), seen)).is_ok());
}

#[test]
fn cut_over_of_changed_member_is_detected() {
    let ops = with(cut_over_and_rollback(), [read((51, 55), 30, &[(2, Some((8, 12, 30)))])]);
    assert_matches!(first_violation(&ops), Violation::Value { expected: Some((25, 9)), .. });
}

#[test]
fn source_hub_after_cut_over_is_detected() {
    let ops = with(cut_over_and_rollback(), [read((51, 55), 30, &[(1, Some((7, 10, 10)))])]);
    assert_matches!(first_violation(&ops), Violation::Value { expected: Some((30, 8)), .. });
}

#[test]
fn incomplete_rollback_is_detected() {
    let ops = with(cut_over_and_rollback(), [read((71, 75), 41, &[(1, Some((8, 11, 30)))])]);
    assert_matches!(first_violation(&ops), Violation::Value { expected: Some((40, 7)), .. });
}

#[test]
fn next_lookup_resolves_uncertain_cut_over() {
    let extra = [unknown_write(15, &[(1, 9)]), read((51, 55), 30, &[(1, Some((8, 11, 30)))])];
    assert!(check(&with(cut_over_and_rollback(), extra)).is_ok());
}

/// Device 1 may arrive at hub 9 after 30 ns, up to revision 20.
fn with_external_change() -> Vec<Op> {
    let kind = OpKind::ExternalChange { items: vec![(1, 9)], until: 20 };
    with(two_writes(), [Op { invoked_ns: 30, returned_ns: 70, kind }])
}

#[test]
fn external_change_is_limited_to_its_hub_and_revisions() {
    let arrived = read((40, 50), 15, &[(1, Some((9, 12, 15)))]);
    assert!(check(&with(with_external_change(), [arrived.clone()])).is_ok());
    // A different hub or a later revision is a violation.
    for seen in [(6, 12, 15), (9, 12, 21)] {
        let ops = with(with_external_change(), [read((40, 50), 21, &[(1, Some(seen))])]);
        assert_matches!(first_violation(&ops), Violation::TooManyEffects { .. }, "{seen:?}");
    }
    // The change must persist and must increase the epoch.
    let ops = with(with_external_change(), [arrived, read((60, 65), 18, &[(1, Some((8, 11, 12)))])]);
    assert_matches!(first_violation(&ops), Violation::Value { .. });
    let ops = with(with_external_change(), [read((40, 50), 15, &[(1, Some((9, 11, 15)))])]);
    assert_matches!(first_violation(&ops), Violation::Epoch { .. });
    // An unobserved external change may add to the epoch. Later writes add exactly one.
    let later = [accepted((80, 85), &[(1, 7)], 22), read((86, 90), 22, &[(1, Some((7, 13, 22)))])];
    let ops = with(with_external_change(), later);
    assert!(check(&ops).is_ok(), "{:?}", check(&ops));
    let ops = with(ops, [accepted((91, 92), &[(1, 6)], 23), read((93, 94), 23, &[(1, Some((6, 15, 23)))])]);
    assert_matches!(first_violation(&ops), Violation::Epoch { .. });
}

#[test]
fn recreated_device_gets_a_higher_epoch() {
    let gone =
        with(two_writes(), [accepted((31, 35), &[(1, REMOVED)], 13), read((40, 45), 13, &[(1, None)])]);
    assert!(check(&gone).is_ok());
    let ops = with(gone.clone(), [read((46, 47), 14, &[(1, Some((8, 11, 12)))])]);
    assert_matches!(first_violation(&ops), Violation::Value { expected: None, .. });
    let recreated = with(gone, [accepted((50, 55), &[(1, 8)], 16)]);
    assert!(check(&with(recreated.clone(), [read((60, 65), 16, &[(1, Some((8, 16, 16)))])])).is_ok());
    let ops = with(recreated, [read((60, 65), 16, &[(1, Some((8, 12, 16)))])]);
    assert_matches!(first_violation(&ops), Violation::Epoch { .. });
}

#[test]
fn failure_report_holds_the_smallest_part_and_saves_the_history() {
    let stale = read((40, 50), 12, &[(1, Some((7, 10, 10)))]);
    let noise = (20..200).map(|n| accepted((n * 10, n * 10 + 5), &[(1, n as Hub), (2, 3)], n));
    let ops = with(two_writes(), noise.chain([stale.clone()]));
    assert_eq!(smallest_part(&ops, &first_violation(&ops)), with(two_writes(), [stale.clone()]));

    let panic = std::panic::catch_unwind(|| assert_linearizable(&ops, 1)).unwrap_err();
    let message = panic.downcast_ref::<String>().unwrap();
    assert!(message.ends_with(&format!("{stale:?}")), "{message}");
    let (_, path) = message.lines().next().unwrap().split_once("saved to ").unwrap();
    assert_eq!(std::fs::read_to_string(path).unwrap().lines().count(), ops.len());
    std::fs::remove_file(path).unwrap();
}
