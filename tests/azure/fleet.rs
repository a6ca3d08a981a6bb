//! The fleet model: one random test of the whole product.
//!
//! It models nothing of Berth. Each case runs a real node, real commands and a real `Resolver`, and the emulator is the
//! judge. A case is a list of random steps. The test then ends all outages and migrations, and checks the invariants.
//!
//! `BERTH_RUNS=N` runs N seeds, starting at `BERTH_SEED`. The first failure is shrunk to one line. Add that line to
//! `fleet/kept.txt`.

mod answers;
mod azure;
mod case;
mod checks;
mod copies;
mod coverage;
mod ending;
mod exemptions;
mod guards;
mod moves;
mod refusals;
mod risks;
mod steps;
mod without_dps;
mod world;

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::ValueEnum;
use futures_util::FutureExt;
use proptest::strategy::ValueTree;

use self::case::{Case, Kind};
use self::checks::Invariant;
use self::world::{Fleet, Report};

const RUNS: u64 = 40;
/// With this many cases, each kind of step succeeds at least once.
const COVERING_RUNS: u64 = 120;
/// Cases spend much of their time waiting for the node to rest.
const THREADS: usize = 6;

#[test]
fn random_cases_keep_the_invariants() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("BERTH_SEED").unwrap_or(0);
    let runs = number("BERTH_RUNS").unwrap_or(RUNS);
    let seeds = Vec::from_iter(first..first + runs);
    let reports = run_all(&Vec::from_iter(seeds.iter().map(|seed| case::generate(*seed).current())));

    if let [report] = &reports[..] {
        println!("{report}");
    }

    let commands: usize = reports.iter().map(|report| report.commands).sum();
    let refusals: usize = reports.iter().map(|report| report.refusals).sum();
    let count = |kind| reports.iter().filter(|report| report.succeeded.contains(kind)).count();
    println!("{refusals} of {commands} commands were refused. Cases in which each kind of step succeeded:");
    println!("{:?}", Vec::from_iter(Kind::value_variants().iter().map(|kind| (kind, count(kind)))));

    let failures =
        Vec::from_iter(seeds.iter().zip(&reports).filter(|(_, report)| report.violation.is_some()));
    for (seed, report) in &failures {
        println!("seed {seed}: {}\n{report}", case::generate(**seed).current());
    }
    if let Some((seed, report)) = failures.first() {
        assert!(
            runs <= COVERING_RUNS,
            "{} of {runs} seeds failed; run one alone to shrink it",
            failures.len()
        );
        let (case, report) = shrink(**seed, report);
        panic!("{} of {runs} seeds failed. Seed {seed} shrinks to:\n{case}\n{report}", failures.len());
    }

    if runs >= COVERING_RUNS {
        assert!(refusals * 3 < commands, "too many commands were refused");
        let unused = BTreeSet::from_iter(Kind::value_variants().iter().filter(|kind| count(kind) == 0));
        assert!(unused.is_empty(), "these kinds of step never succeeded: {unused:?}");
    }
}

#[test]
fn kept_cases_keep_the_invariants() {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/azure/fleet/kept.txt")).unwrap();
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let cases = Vec::from_iter(lines.map(Case::parse));
    let reports = cases.iter().zip(run_all(&cases));
    let failures = reports.filter(|(_, report)| report.violation.is_some());
    let failures = Vec::from_iter(failures.map(|(case, report)| format!("{case}\n{report}")));
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Returns one report for each case, in order. Except in a long run, no case starts after a failure.
fn run_all(cases: &[Case]) -> Vec<Report> {
    let stops_early = cases.len() as u64 <= COVERING_RUNS;
    let next = AtomicUsize::new(0);
    let reports = Vec::from_iter(cases.iter().map(|_| OnceLock::new()));
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(case) = cases.get(index) else { return };
            let report: &Report = reports[index].get_or_init(|| run(case));
            if stops_early && report.violation.is_some() {
                next.store(cases.len(), Ordering::Relaxed);
            }
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));
    reports.into_iter().map(|report| report.into_inner().unwrap_or_default()).collect()
}

/// The node, the emulator and the test share one thread, so a busy machine delays them all alike.
fn run(case: &Case) -> Report {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let case = AssertUnwindSafe(Box::pin(async {
        let fleet = Fleet::start(&case.traits).await;
        let mut fleet = Box::pin(fleet.take(&case.steps)).await;
        fleet.end().await;
        fleet.stop().await
    }));
    runtime.block_on(case.catch_unwind()).unwrap_or_else(|panic| {
        let problem = panic.downcast::<String>().map_or_else(|_| "a panic".to_owned(), |text| *text);
        Report {
            events: vec![problem.clone()],
            violation: Some((Invariant::NothingFails, problem)),
            ..Report::default()
        }
    })
}

/// Drops the steps and traits that a failure does not need. Timing is not replayed, so each case gets two tries.
fn shrink(seed: u64, failure: &Report) -> (Case, Report) {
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
        let reports = run_all(&[case.clone(), case.clone()]);
        match reports.into_iter().find(|report| invariant(report) == invariant(failure)) {
            Some(report) => {
                smallest = (case, report);
                has_next = tree.simplify();
            }
            None => has_next = tree.complicate(),
        }
    }
    smallest
}
