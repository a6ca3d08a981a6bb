//! The whole cluster in a deterministic simulation: three nodes, two apps, an operator and the emulator.
//!
//! A case is a list of moves and faults. The test then ends all faults and migrations, and checks the invariants.
//!
//! [`berth_tests::seeds`] runs the cases. `BERTH_LOG=debug` prints the logs of all processes.

mod apps;
mod callers;
mod case;
mod cluster;
mod coverage;
mod devices;
mod end_state;
mod ending;
mod faults;
mod mappings;
mod moves;
mod record;
mod relays;
mod watcher;
mod wire;
mod writers;

use berth_tests::final_check::FinalCheck;
use berth_tests::seeds::{Model, catch, check_kept, check_random, run_all};

use self::case::Case;
use self::cluster::Sim;
use self::record::{Invariant, Record, Report};
use crate::ledger::Tally;

#[test]
fn random_cases_keep_the_invariants() {
    check_random::<Case>();
}

#[test]
fn kept_cases_keep_the_invariants() {
    check_kept::<Case>(include_str!("kept.txt"));
}

#[test]
fn seed_decides_the_history() {
    if !berth_sim::IS_DETERMINISTIC {
        return println!("SKIPPED: a replay needs `--cfg tokio_unstable` in RUSTFLAGS");
    }
    let case = Case::parse("1 [] hand-over 0 0 300, pause 0 700 900, kill 0 500 900, isolate 0 700 0");
    let reports = run_all(&[case.clone(), case.clone(), Case { seed: 2, ..case }]);
    assert_eq!(reports[0].to_string(), reports[1].to_string());
    assert_eq!(reports[0].history, reports[1].history);
    assert_ne!(reports[0].history, reports[2].history);
}

impl Model for Case {
    type Report = Report;

    const TEST: &str = "sim::random";
    const RUNS: u64 = 8;
    const COVERING_RUNS: u64 = 100;

    fn generate(seed: u64) -> Self {
        Self::generate(seed)
    }

    fn parse(line: &str) -> Self {
        Self::parse(line)
    }

    fn run(&self) -> Report {
        let _logs = std::env::var("BERTH_LOG").ok().map(|filter| record::print_logs(&filter));
        let record = Record::default();
        let result = catch(|| {
            let check = FinalCheck::begin();
            let mut sim = Sim::start(self, record.clone());
            sim.take_steps(&self.steps);
            sim.end(&self.steps);
            for node in (0..3).filter_map(|index| sim.node(index)) {
                check.end(&node.directory().newest());
            }
        });
        if let Err(problem) = result {
            record.violate(Invariant::NothingFails, problem);
        }
        record.into_report()
    }

    fn has_failed(report: &Report) -> bool {
        report.violation.is_some()
    }

    fn shrink(seed: u64, failure: &Report) -> (Self, Report) {
        let mut smallest = (Self::generate(seed), failure.clone());
        loop {
            let candidates = smallest.0.without_one_part();
            let reports = run_all(&candidates);
            match candidates
                .into_iter()
                .zip(reports)
                .find(|(_, report)| report.violation == failure.violation)
            {
                Some(smaller) => smallest = smaller,
                None => return smallest,
            }
        }
    }

    fn summarize(seeds: &[u64], reports: &[Report]) -> String {
        let lines =
            seeds.iter().zip(reports).map(|(seed, report)| format!("\nseed {seed}: {}", report.summary));
        let caveat =
            if berth_sim::IS_DETERMINISTIC { "" } else { "\nRUSTFLAGS is set, so a case may not repeat." };
        let writes = Tally::summarize(reports.iter().map(|report| &report.writes));
        format!(
            "{}\n{writes}\ncases in each state: {:?}{caveat}",
            String::from_iter(lines),
            coverage::count(reports)
        )
    }

    fn check_coverage(reports: &[Report]) {
        coverage::check(reports);
    }
}
