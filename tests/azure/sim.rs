//! The whole cluster in a deterministic simulation: three nodes, two apps, an operator and the emulator.
//!
//! A case is a list of moves and faults. The test then ends all faults and migrations, and checks the invariants.
//!
//! `BERTH_RUNS=N` runs N seeds, starting at `BERTH_SEED`. The first failure is shrunk to one line, which `BERTH_CASE`
//! replays. Add that line to `sim/kept.txt`. `BERTH_LOG=debug` prints the logs of all processes.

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

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use self::case::Case;
use self::cluster::Sim;
use self::record::{Invariant, Record, Report};

const RUNS: u64 = 8;
/// With this many cases, a run must reach everything that `coverage` counts.
const COVERING_RUNS: u64 = 100;

#[test]
fn random_cases_keep_the_invariants() {
    let number = |name| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().unwrap_or_else(|_| panic!("{name} is `{text}`; set it to a whole number")))
    };
    let (first, runs) = (number("BERTH_SEED").unwrap_or(0), number("BERTH_RUNS").unwrap_or(RUNS));
    assert!(runs > 0, "BERTH_RUNS is 0; set it to at least 1");
    let given = std::env::var("BERTH_CASE").ok().map(|line| vec![Case::parse(&line)]);
    let cases = given.clone().unwrap_or_else(|| (first..first + runs).map(Case::generate).collect());
    let reports = run_all(&cases);
    // One call keeps the lines of other tests out.
    let lines =
        cases.iter().zip(&reports).map(|(case, report)| format!("\nseed {}: {}", case.seed, report.summary));
    println!("{}", String::from_iter(lines));
    println!("cases in each state: {:?}", coverage::count(&reports));

    let failures =
        Vec::from_iter(cases.iter().zip(&reports).filter(|(_, report)| report.violation.is_some()));
    failures.iter().for_each(|(case, _)| println!("failed: BERTH_CASE='{case}'"));
    if let Some(&(case, report)) = failures.first() {
        let (case, report) =
            if given.is_some() { (case.clone(), report.clone()) } else { shrink(case, report) };
        panic!("{} of {} cases failed. {}", failures.len(), cases.len(), describe_failure(&case, &report));
    }
    if given.is_some() {
        println!("{}", reports[0]);
    } else if runs >= COVERING_RUNS {
        coverage::check(&reports);
    }
}

#[test]
fn kept_cases_keep_the_invariants() {
    let lines =
        include_str!("sim/kept.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let cases = Vec::from_iter(lines.map(Case::parse));
    let failures = cases.iter().zip(run_all(&cases)).filter(|(_, report)| report.violation.is_some());
    let failures = Vec::from_iter(failures.map(|(case, report)| describe_failure(case, &report)));
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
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

fn describe_failure(case: &Case, report: &Report) -> String {
    let command = "cargo test --workspace --test azure sim::random -- --nocapture";
    let caveat =
        if berth_sim::IS_DETERMINISTIC { "" } else { " RUSTFLAGS is set, so this run may not repeat." };
    format!(
        "Seed {}:\n{report}Replay it with this command.{caveat}\nBERTH_CASE='{case}' {command}",
        case.seed
    )
}

/// Returns one report for each case, in order.
fn run_all(cases: &[Case]) -> Vec<Report> {
    let next = AtomicUsize::new(0);
    let reports = Vec::from_iter(cases.iter().map(|_| OnceLock::new()));
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(case) = cases.get(index) else { return };
            reports[index].get_or_init(|| run(case));
        }
    };
    // A case waits for its disks for about half of its time.
    let threads = 2 * std::thread::available_parallelism().unwrap().get();
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    reports.into_iter().map(|report| report.into_inner().unwrap()).collect()
}

fn run(case: &Case) -> Report {
    let _logs = std::env::var("BERTH_LOG").ok().map(|filter| record::print_logs(&filter));
    let record = Record::default();
    let run = AssertUnwindSafe(|| {
        let mut sim = Sim::start(case, record.clone());
        sim.take_steps(&case.steps);
        sim.end();
    });
    if let Err(panic) = catch_unwind(run) {
        let problem = panic.downcast::<String>().map_or_else(|_| "a task panicked".to_owned(), |text| *text);
        record.violate(Invariant::NothingFails, problem);
    }
    record.into_report()
}

/// Drops the steps and traits that a failure does not need.
fn shrink(case: &Case, failure: &Report) -> (Case, Report) {
    let mut smallest = (case.clone(), failure.clone());
    loop {
        let candidates = smallest.0.without_one_part();
        let reports = run_all(&candidates);
        match candidates.into_iter().zip(reports).find(|(_, report)| report.violation == failure.violation) {
            Some(smaller) => smallest = smaller,
            None => return smallest,
        }
    }
}
