//! The fleet model: one random test of the whole product.
//!
//! It models nothing of Berth. Each case runs a real node, real commands and a real `Resolver`, and the emulator is the
//! judge. A case is a list of random steps. The test then ends all outages and migrations, and checks the invariants.
//!
//! [`berth_tests::seeds`] runs the cases.

mod answers;
mod azure;
mod case;
mod checks;
mod consent;
mod copies;
mod coverage;
mod ending;
mod exemptions;
mod guards;
mod homecoming;
mod lockouts;
mod losses;
mod moves;
mod refusals;
pub mod risks;
mod siblings;
mod steps;
mod unexcused;
mod without_dps;
pub mod world;
mod writes;

use berth_tests::seeds::{Model, catch, check_kept, check_random, run_all};
use clap::ValueEnum;
use proptest::strategy::ValueTree;

use self::case::{Case, Kind};
use self::checks::Invariant;
use self::world::{Fleet, Report};
use crate::ledger::Tally;

#[test]
fn random_cases_keep_the_invariants() {
    check_random::<Case>();
}

#[test]
fn kept_cases_keep_the_invariants() {
    check_kept::<Case>(include_str!("fleet/kept.txt"));
}

#[test]
fn seed_decides_the_trace() {
    if !berth_sim::IS_DETERMINISTIC {
        return println!("SKIPPED: a replay needs `--cfg tokio_unstable` in RUSTFLAGS");
    }
    let first = berth_tests::seeds::number("BERTH_SEED").unwrap_or(0);
    let runs = berth_tests::seeds::number("BERTH_RUNS").unwrap_or(2);
    for seed in first..first + runs {
        let reports = run_all(&[Case::generate(seed), Case::generate(seed)]);
        let [first, second] =
            [0, 1].map(|run| Vec::from_iter(reports[run].events.iter().zip(&reports[run].trace)));
        first.iter().zip(&second).for_each(|(first, second)| assert_eq!(first, second, "seed {seed}"));
        assert!(!first.is_empty() && first.len() == second.len(), "seed {seed}");
    }
}

impl Model for Case {
    type Report = Report;

    const TEST: &str = "fleet::random";
    const RUNS: u64 = 40;
    const COVERING_RUNS: u64 = 120;

    fn generate(seed: u64) -> Self {
        case::generate(seed).current()
    }

    fn parse(line: &str) -> Self {
        Self::parse(line)
    }

    fn run(&self) -> Report {
        let case = Box::pin(async {
            let fleet = Fleet::start(&self.traits).await;
            let mut fleet = Box::pin(fleet.take(&self.steps)).await;
            fleet.end().await;
            fleet.stop().await
        });
        catch(|| berth_sim::run(case)).unwrap_or_else(|problem| Report {
            events: vec![problem.clone()],
            violation: Some((Invariant::NothingFails, problem)),
            ..Report::default()
        })
    }

    fn has_failed(report: &Report) -> bool {
        report.violation.is_some()
    }

    fn shrink(seed: u64, failure: &Report) -> (Self, Report) {
        let invariant = |report: &Report| report.violation.as_ref().map(|(invariant, _)| *invariant);
        let mut tree = case::generate(seed);
        let mut smallest = (tree.current(), failure.clone());
        let mut has_next = tree.simplify();
        while has_next {
            let case = tree.current();
            if case == smallest.0 {
                has_next = tree.simplify();
                continue;
            }
            let report = case.run();
            if invariant(&report) == invariant(failure) {
                smallest = (case, report);
                has_next = tree.simplify();
            } else {
                has_next = tree.complicate();
            }
        }
        smallest
    }

    fn summarize(_: &[u64], reports: &[Report]) -> String {
        let (refusals, commands) = count_refusals(reports);
        let events = if let [report] = reports { report.to_string() } else { String::new() };
        let successes = count_successes(reports);
        let writes = Tally::summarize(reports.iter().map(|report| &report.writes));
        format!(
            "{events}{writes}\n{refusals} of {commands} commands were refused. Cases in which each kind of step succeeded:\n{successes:?}"
        )
    }

    fn check_coverage(reports: &[Report]) {
        let (refusals, commands) = count_refusals(reports);
        assert!(refusals * 3 < commands, "too many commands were refused");
        let unused = Vec::from_iter(count_successes(reports).into_iter().filter(|(_, cases)| *cases == 0));
        assert!(unused.is_empty(), "these kinds of step never succeeded: {unused:?}");
    }
}

/// Returns the number of refused commands, and that of all commands.
fn count_refusals(reports: &[Report]) -> (usize, usize) {
    let refusals = reports.iter().map(|report| report.refusals).sum();
    (refusals, reports.iter().map(|report| report.commands).sum())
}

fn count_successes(reports: &[Report]) -> Vec<(Kind, usize)> {
    let count = |kind| reports.iter().filter(|report| report.succeeded.contains(kind)).count();
    Kind::value_variants().iter().map(|kind| (*kind, count(kind))).collect()
}
