//! Property tests over random command sequences.

use crate::rules::support::{CheckedModel, StepResult};
use berth_core::{Command, Rejection, Timestamp, View, decide};
use berth_tests::strategies::{TimedProposal, histories, hostile_proposal};
use proptest::prelude::*;

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn every_step_preserves_invariants(history in histories(80), replies_max in prop_oneof![Just(3u64), Just(1_000)]) {
        let mut checked = CheckedModel::new(replies_max);
        for (proposal, now) in &history {
            checked.step(proposal, *now);
        }
    }

    /// The same history gives the same state and results.
    #[test]
    fn replicas_agree(history in histories(60)) {
        let run = |history: &[TimedProposal]| {
            let mut checked = CheckedModel::new(4);
            let steps: Vec<StepResult> = history.iter().map(|(proposal, now)| checked.step(proposal, *now)).collect();
            (checked.model, steps)
        };
        prop_assert_eq!(run(&history), run(&history));
    }

    #[test]
    fn batch_of_one_equals_single_assign(history in histories(30), assign in berth_tests::strategies::assign()) {
        let mut checked = CheckedModel::new(4);
        for (proposal, now) in &history {
            checked.step(proposal, *now);
        }
        let now = Timestamp(berth_tests::strategies::START_TIME.0 + 10_000);
        let mut other = checked.model.clone();
        let single = checked.step(&berth_tests::strategies::anonymous(Command::Assign(assign.clone())), now);
        let batch = other.propose(&berth_tests::strategies::anonymous(Command::BatchAssign(vec![assign])), now);
        prop_assert_eq!(&checked.model, &other);
        match (single, batch) {
            (StepResult::Accepted(a), Ok(b)) => prop_assert_eq!(a.revision(), b.revision()),
            (StepResult::Rejected(a), Err(Rejection::Batch { items })) => {
                prop_assert_eq!(items.len(), 1);
                prop_assert_eq!(a, items[0].rejection.clone());
            }
            (StepResult::Rejected(a), Err(b)) => prop_assert_eq!(a, b),
            (a, b) => prop_assert!(false, "{:?} alone, {:?} as a batch", a, b),
        }
    }

    /// Extreme inputs cause no panic and violate no invariant.
    #[test]
    fn hostile_commands_preserve_invariants(
        history in histories(20),
        hostile in proptest::collection::vec(hostile_proposal(), 1..12),
        now in any::<u64>(),
        revision in any::<u64>(),
    ) {
        let mut checked = CheckedModel::new(3);
        for (proposal, now) in &history {
            checked.step(proposal, *now);
        }
        for proposal in &hostile {
            let _ = decide(&checked.model, proposal, berth_core::Revision(revision), Timestamp(now));
            checked.step(proposal, Timestamp(now));
            let topology = checked.model.topology();
            for stamp in topology.stamps() {
                let _ = berth_core::capacity::stamp_report(&checked.model, stamp);
            }
            for hub in topology.hubs() {
                let _ = berth_core::capacity::hub_report(&checked.model, hub);
            }
        }
    }
}

/// Checks the generators' coverage, so that the properties above cannot pass vacuously.
#[test]
fn histories_cover_outcomes_and_rejections() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut counts = std::collections::BTreeMap::<String, u32>::new();
    for _ in 0..300 {
        let history = histories(80).new_tree(&mut runner).unwrap().current();
        let mut checked = CheckedModel::new(3);
        for (proposal, now) in &history {
            let (kind, text) = match checked.step(proposal, *now) {
                StepResult::Accepted(outcome) => ("accepted", format!("{outcome:?}")),
                StepResult::Repeated(outcome) => ("repeated", format!("{outcome:?}")),
                StepResult::Rejected(rejection) => ("refused", format!("{rejection:?}")),
            };
            for name in
                text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|w| w.starts_with(char::is_uppercase))
            {
                *counts.entry(format!("{kind} {name}")).or_default() += 1;
            }
        }
    }
    for expected in [
        "accepted Assigned",
        "accepted BatchAssigned",
        "accepted Removed",
        "accepted TopologyEdited",
        "repeated Assigned",
        "refused DeviceUnknown",
        "refused DeviceExists",
        "refused EpochMismatch",
        "refused Unknown",
        "refused Exists",
        "refused EtagMismatch",
        "refused Closed",
        "refused Full",
        "refused HubRequired",
        "refused ScopeRequired",
        "refused ScopeConflict",
        "refused RegistrationTaken",
        "refused DuplicateInBatch",
        "refused Batch",
        "refused BatchSize",
        "refused Invalid",
        "refused InUse",
        "refused RequestIdReused",
        "refused RequestIdExpired",
        "refused RequestIdAhead",
    ] {
        assert!(
            counts.get(expected).copied().unwrap_or(0) >= 5,
            "`{expected}` is rarely generated: {counts:?}"
        );
    }
}
