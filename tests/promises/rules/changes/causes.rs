//! Checks whom the history names for the steps of a migration.

use berth_core::migration::{MigrationSpec, Mode, Target};
use berth_core::{
    Command, EvidenceSource, MemberEvent, MemberUpdate, MigrationAction, MigrationNo, MigrationStep,
    Proposal, View,
};
use berth_proto::v1;
use berth_store::machine::{Selection, Start};
use berth_tests::strategies::{HUBS, anonymous};

use super::bed::ChangeLogBed;
use crate::rules::moves::run::cut_over;

fn by(actor: &str, reason: &str, command: Command) -> Proposal {
    Proposal { actor: actor.to_owned(), reason: reason.to_owned(), ..anonymous(command) }
}

fn staged(mode: Mode) -> ChangeLogBed {
    let mut bed = ChangeLogBed::new(5);
    let spec = MigrationSpec { mode, ..cut_over(Target::Hub(HUBS[3].parse().unwrap())) };
    bed.stage(by("anna", "consolidate", Command::CreateMigration(Box::new(spec))), 1, 3).unwrap();
    bed
}

/// Returns the cause of the newest change.
fn step(bed: &mut ChangeLogBed, actor: &str, reason: &str, action: MigrationAction) -> v1::Change {
    let step = MigrationStep { migration: MigrationNo(1), expected: None, action };
    bed.propose(&by(actor, reason, Command::Migration(step))).unwrap();
    bed.read(&Selection::default(), Start::Last(1)).unwrap().remove(0).message.change.unwrap()
}

fn words(change: &v1::Change) -> (&str, &str, &str, bool) {
    assert_eq!(change.migration, "migrations/1");
    (&change.actor, &change.reason, &change.detail, change.rollback)
}

#[test]
fn handover_names_its_operator_and_dps() {
    let mut bed = staged(Mode::Handover);
    step(&mut bed, "ben", "", MigrationAction::Start { accepts_no_lever: true });
    let observe = |bed: &mut ChangeLogBed, event| {
        let device = "D0".parse().unwrap();
        let epoch = bed.model.device(&device).unwrap().epoch;
        let update =
            MemberUpdate { event, evidence: EvidenceSource::Gateway, members: vec![(device, epoch)] };
        step(bed, "reconciler", "observed in Azure", MigrationAction::UpdateMembers(update))
    };
    let arrival = observe(&mut bed, MemberEvent::Arrived);
    assert_eq!(words(&arrival), ("anna", "consolidate", "observed in Azure", false));
    assert_eq!(arrival.source(), v1::EvidenceSource::Dps);
    step(&mut bed, "cleo", "too slow", MigrationAction::RollBack { at_once: false });
    assert_eq!(
        words(&observe(&mut bed, MemberEvent::Returned)),
        ("cleo", "too slow", "observed in Azure", true)
    );
}

#[test]
fn cut_over_names_its_caller_or_else_its_creator() {
    let start = MigrationAction::Start { accepts_no_lever: true };
    let automatic = step(&mut staged(Mode::CutOver), "berth", "automatic", start.clone());
    assert_eq!(words(&automatic), ("anna", "consolidate", "automatic", false));
    let mut bed = staged(Mode::CutOver);
    assert_eq!(words(&step(&mut bed, "ben", "", start)), ("ben", "consolidate", "", false));
    let rollback = step(&mut bed, "cleo", "", MigrationAction::RollBack { at_once: false });
    assert_eq!(words(&rollback), ("cleo", "", "", true));
}
