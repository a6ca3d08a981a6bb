use berth_core::reconcile::VerifyTrigger;
use berth_core::{Epoch, Evidence, EvidenceSource, LabelSetNo, Origin, Registration, Revision, Timestamp};

use super::*;

fn at(hub: u32) -> Mapping {
    Mapping {
        hub: Some(HubNo(hub)),
        status: Status::Assigned,
        epoch: Epoch(3),
        revision: Revision(3),
        origin: Origin::Imported,
        evidence: Evidence { source: EvidenceSource::Import, at: Timestamp(0) },
        scope: Some(ScopeNo(1)),
        registration: Registration::SameAsDevice,
        labels: LabelSetNo::EMPTY,
        member: None,
        mark: None,
    }
}

fn flood(repeats: &mut Repeats, hub: u32) -> usize {
    for number in 0..BACKLOG_MAX {
        repeats.add_to_backlog(
            &format!("d-{hub}-{number}").parse().unwrap(),
            &at(hub),
            MoveSign::Report,
            Duration::ZERO,
        );
    }
    repeats.backlog_at(Some(HubNo(hub)))
}

#[test]
fn flood_leaves_room_for_other_hubs_and_other_checks() {
    let mut repeats = Repeats::default();
    assert_eq!([1, 2].map(|hub| flood(&mut repeats, hub)), [BACKLOG_MAX / 2, BACKLOG_MAX / 4]);
    repeats.defer_event(
        &"other".parse().unwrap(),
        &at(1),
        berth_core::reconcile::VerifyTrigger::Reconcile,
        Duration::ZERO,
    );
    assert!(repeats.lanes().iter().any(|lane| matches!(lane.work, Work::DeferredEvent(_))));
}

#[test]
fn refused_report_does_not_replace_the_repeat_of_an_event() {
    let mut repeats = Repeats::default();
    let device = "d".parse().unwrap();
    repeats.add_verification(&device, &at(1), VerifyTrigger::Reconcile, None, Duration::ZERO);
    repeats.add_to_backlog(&device, &at(1), MoveSign::Report, Duration::ZERO);
    repeats.leave_backlog(&device);
    let works = Vec::from_iter(repeats.lanes().iter().map(|lane| lane.work));
    assert_eq!(works, [Work::Verification(VerifyTrigger::Reconcile)]);
}
