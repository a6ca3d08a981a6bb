//! Compares the change log with a model that keeps every device at every revision.

mod bed;
mod causes;

use std::assert_matches;
use std::collections::BTreeMap;

use berth_core::{Revision, Timestamp};
use berth_proto::v1::{DeviceFilter, MappingStatus};
use berth_store::machine::{Detail, HistoryError, Selection, Start, Watcher};
use berth_tests::migration_steps::{Intention, intention, resolve_intention};
use berth_tests::strategies::{DEVICES, HUBS, STAMPS};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select, subsequence};

use bed::{ChangeLogBed, Consumer, Event, Table};

#[derive(Debug, Clone)]
enum Action {
    Write(Intention),
    /// Cuts the devices of a hub over. An evacuation takes them from other migrations.
    CutOver {
        source: usize,
        target: usize,
        is_evacuation: bool,
    },
    /// Rolls a migration back.
    RollBack(Index),
    /// Completes or finishes a migration, and forgets it.
    End(Index),
    /// Keeps this percentage of the log.
    Trim(u64),
    Restore,
    ResetClock,
    /// Lets the live consumers take this many steps. They can then lose their stream.
    Consume(usize, bool),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        40 => intention().prop_map(Action::Write),
        8 => (0..4usize, 0..4usize, prop::bool::weighted(0.3))
            .prop_map(|(source, target, is_evacuation)| Action::CutOver { source, target, is_evacuation }),
        3 => any::<Index>().prop_map(Action::RollBack),
        3 => any::<Index>().prop_map(Action::End),
        1 => (0..100u64).prop_map(Action::Trim),
        1 => Just(Action::Restore),
        1 => Just(Action::ResetClock),
        8 => (1..6usize, any::<bool>()).prop_map(|(steps, breaks)| Action::Consume(steps, breaks)),
    ]
}

fn selection() -> impl Strategy<Value = Selection> {
    let filter = prop_oneof![
        3 => Just(DeviceFilter::default()),
        1 => select(&HUBS[..2]).prop_map(|hub| DeviceFilter { hub: hub.to_owned(), ..Default::default() }),
        1 => select(&STAMPS[..2]).prop_map(|stamp| DeviceFilter { stamp: stamp.to_owned(), ..Default::default() }),
        1 => Just(DeviceFilter { statuses: vec![MappingStatus::Disabled.into()], ..Default::default() }),
    ];
    (filter, subsequence(&DEVICES[..], 0..=2)).prop_map(|(filter, ids)| Selection {
        filter,
        devices: ids.into_iter().map(|id| id.as_bytes().to_vec()).collect(),
        ..Selection::default()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn events_and_past_lookups_equal_a_model_of_all_revisions(actions in vec(action(), 0..70), selection in selection()) {
        let mut bed = ChangeLogBed::new(6);
        let mut consumers = [Selection::default(), selection.clone()].map(Consumer::new);
        for action in &actions {
            match action {
                Action::Write(intention) => drop(bed.write(resolve_intention(&bed.model, intention))),
                Action::CutOver { source, target, is_evacuation } => bed.cut_over(*source, *target, *is_evacuation),
                Action::RollBack(index) => bed.roll_back(index),
                Action::End(index) => bed.end(index),
                Action::Trim(percent) => bed.trim(bed.snapshot().history_bytes() * percent / 100),
                Action::Restore => {
                    bed.restore();
                    consumers.iter_mut().for_each(Consumer::start_again);
                }
                Action::ResetClock => bed.reset_clock(),
                Action::Consume(steps, breaks) => {
                    for consumer in &mut consumers {
                        consumer.consume(&bed, *steps);
                        consumer.disconnect_if(*breaks);
                    }
                }
            }
        }
        consumers.iter_mut().for_each(|consumer| consumer.check_final(&bed));
        check_streams(&bed, &selection);
        check_past_lookups(&bed);
    }
}

/// Starts a stream after every revision and at every time.
fn check_streams(bed: &ChangeLogBed, selection: &Selection) {
    let oldest = bed.snapshot().history_start().unwrap().revision;
    for (revision, state) in &bed.revisions {
        let events = bed.events(selection, Start::Revision(Revision(*revision)));
        if *revision < oldest {
            assert_matches!(&events, Err(HistoryError::Trimmed(point)) if point.revision == oldest);
            continue;
        }
        assert_eq!(events.unwrap(), bed.expected(selection, *revision), "events differ after {revision}");
        let last = bed.revisions.iter().rfind(|(_, other)| other.time <= state.time).unwrap().0;
        let events = bed.events(selection, Start::Time(state.time)).unwrap();
        assert_eq!(events, bed.expected(selection, *last), "events differ after time {}", state.time);
    }
    let all = Selection::default();
    let expected = bed.expected(&all, oldest);
    assert_eq!(bed.events(&all, Start::Last(u64::MAX)).unwrap(), expected, "events differ from the start");

    let mut counts = BTreeMap::<u64, u64>::new();
    for delivery in bed.read(&Selection { detail: Detail::Summary, ..all }, Start::Last(u64::MAX)).unwrap() {
        let summary = delivery.message.summary.unwrap_or_default();
        let flipped: u64 = delivery.message.waves.iter().map(|wave| wave.devices).sum();
        *counts.entry(delivery.revision.0).or_default() +=
            summary.created + summary.moved + summary.updated + summary.removed + flipped;
    }
    for (revision, count) in counts {
        assert_eq!(count, expected.iter().filter(|event| event.revision == revision).count() as u64);
    }
}

/// The state at a revision is the state before the device's next event, or its current state.
fn check_past_lookups(bed: &ChangeLogBed) {
    let oldest = bed.snapshot().history_start().unwrap().revision;
    for id in DEVICES {
        let selection = Selection { devices: [id.as_bytes().to_vec()].into(), ..Selection::default() };
        let state = |table: &Table| table.get(id).map(|(_, state)| state.clone());
        for (revision, past) in bed.revisions.range(oldest..) {
            let events = bed.events(&selection, Start::Revision(Revision(*revision))).unwrap();
            let found = events.first().map_or_else(|| state(bed.table()), |event| event.before.clone());
            assert_eq!(found, state(&past.table), "{id} has another state at revision {revision}");
        }
    }
}

#[test]
fn large_changes_span_rows_and_messages() {
    let mut bed = ChangeLogBed::new(6);
    bed.import(3_000, 1);
    let start = bed.model.revision.0 - 1;
    bed.cut_over(1, 3, false);
    let (all, flip) = (Selection::default(), bed.model.revision.0);
    bed.import(500, 1);
    let compact =
        bed.read(&Selection { detail: Detail::Compact, ..all.clone() }, Start::Revision(Revision(flip - 1)));
    let wave = &compact.unwrap()[0].message.waves[0];
    assert_eq!((wave.devices, wave.flip, wave.from.as_str(), wave.to.as_str()), (3_003, 1, HUBS[1], HUBS[3]));

    let deliveries = bed.read(&all, Start::Revision(Revision(start))).unwrap();
    assert!(deliveries.iter().all(|delivery| prost::Message::encoded_len(&delivery.message) < 70_000));
    let of_flip: Vec<_> = deliveries.iter().filter(|delivery| delivery.revision.0 == flip).collect();
    let resumable: Vec<_> = of_flip.iter().map(|delivery| delivery.is_resumable).collect();
    assert!(resumable.len() > 2 && resumable.iter().position(|is| *is) == Some(resumable.len() - 1));

    bed.restore();
    let events: Vec<Event> = bed.events(&all, Start::Revision(Revision(start))).unwrap();
    assert!(events == bed.expected(&all, start), "events differ");
    // This deletes a part of the import's record.
    bed.trim(bed.snapshot().history_bytes() - 20_000);
    assert_eq!(bed.snapshot().history_start().unwrap().revision, start + 1);
    assert!(
        bed.events(&all, Start::Last(u64::MAX)).unwrap() == bed.expected(&all, start + 1),
        "events differ"
    );
}

#[test]
fn interrupted_initial_stream_reports_removals() {
    let mut bed = ChangeLogBed::new(6);
    bed.import(3_000, 1);
    let mut consumer = Consumer::new(Selection::default());
    consumer.consume(&bed, 1);
    consumer.disconnect_if(true);
    let received = consumer.table.keys().next().unwrap().clone();
    assert!(consumer.table.len() < 3_000);
    bed.remove(&received);
    consumer.check_final(&bed);
}

#[test]
fn position_between_backup_and_restore_is_refused() {
    let mut bed = ChangeLogBed::new(6);
    let (revision, time) = (bed.model.revision, bed.snapshot().meta().log_time);
    bed.restore();
    let start = |start| Watcher::new(&bed.snapshot(), Selection::default(), start, false).map(drop);
    for lost in [Start::Revision(revision.next()), Start::Time(Timestamp(time.0 + 1))] {
        assert_matches!(start(lost), Err(HistoryError::Lost { backup, .. }) if backup.revision == revision.0);
    }
    let restore = bed.read(&Selection::default(), Start::Revision(revision)).unwrap().remove(0);
    assert_eq!(restore.message.change.unwrap().restored_from.unwrap().revision, revision.0);
}

#[test]
fn history_starts_when_the_level_rises() {
    let mut bed = ChangeLogBed::new(4);
    bed.cut_over(1, 3, false);
    let all = Selection::default();
    assert_eq!(bed.events(&all, Start::Last(u64::MAX)), Err(HistoryError::Disabled));
    let start = bed.model.revision.0;
    bed.raise_level(5);
    bed.step(1, berth_core::MigrationAction::RollBack { at_once: false }).unwrap();
    bed.remove("D0");
    assert_eq!(bed.snapshot().history_start().unwrap().revision, start);
    let events = bed.events(&all, Start::Last(u64::MAX)).unwrap();
    assert_eq!((events.len(), &events), (4, &bed.expected(&all, start)));
}
