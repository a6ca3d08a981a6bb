//! Runs the random cases and the kept cases of the simulation and the fleet model.
//!
//! `BERTH_RUNS=N` runs N seeds, starting at `BERTH_SEED`. The first failure is shrunk to one line, which `BERTH_CASE`
//! replays. Add that line to the model's `kept.txt`.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A random test. Its cases print as one line.
pub trait Model: Display + Sized + Sync {
    type Report: Display + Send + Sync;

    /// The filter that selects the random test.
    const TEST: &str;
    const RUNS: u64;
    /// A run of this many seeds must pass [`Self::check_coverage`]. A longer one continues after a failure, and shrinks none.
    const COVERING_RUNS: u64;

    fn generate(seed: u64) -> Self;
    fn parse(line: &str) -> Self;
    fn run(&self) -> Self::Report;
    fn has_failed(report: &Self::Report) -> bool;
    /// Drops the parts of a seed's case that its failure does not need.
    fn shrink(seed: u64, failure: &Self::Report) -> (Self, Self::Report);
    fn summarize(seeds: &[u64], reports: &[Self::Report]) -> String;
    fn check_coverage(reports: &[Self::Report]);
}

pub fn check_random<M: Model>() {
    if let Ok(line) = std::env::var("BERTH_CASE") {
        let case = M::parse(&line);
        let report = case.run();
        assert!(!M::has_failed(&report), "{}", describe_failure(&case, &report));
        return println!("{report}");
    }
    let first = number("BERTH_SEED").unwrap_or(0);
    let runs = number("BERTH_RUNS").unwrap_or(M::RUNS);
    assert!(runs > 0, "BERTH_RUNS is 0; set it to at least 1");
    let is_long = runs > M::COVERING_RUNS;
    let seeds = Vec::from_iter(first..first + runs);
    let cases = Vec::from_iter(seeds.iter().copied().map(M::generate));
    let reports = run_until(&cases, |report| !is_long && M::has_failed(report));
    println!("{}", M::summarize(&seeds, &reports));

    let failed = Vec::from_iter((0..reports.len()).filter(|index| M::has_failed(&reports[*index])));
    for &index in &failed {
        println!("seed {}:\n{}", seeds[index], describe_failure(&cases[index], &reports[index]));
    }
    if let Some(&index) = failed.first() {
        assert!(!is_long, "{} of {runs} seeds failed; run one alone to shrink it", failed.len());
        let (case, report) = M::shrink(seeds[index], &reports[index]);
        panic!("Seed {} failed, and shrinks to:\n{}", seeds[index], describe_failure(&case, &report));
    }
    if runs >= M::COVERING_RUNS {
        M::check_coverage(&reports);
    }
}

/// Runs each line of `text` that is not a comment.
pub fn check_kept<M: Model>(text: &str) {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let cases = Vec::from_iter(lines.map(M::parse));
    let failures = cases.iter().zip(run_all(&cases)).filter(|(_, report)| M::has_failed(report));
    let failures = Vec::from_iter(failures.map(|(case, report)| describe_failure(case, &report)));
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Returns one report for each case, in order.
pub fn run_all<M: Model>(cases: &[M]) -> Vec<M::Report> {
    run_until(cases, |_| false)
}

/// Returns the message of a panic in `run`.
pub fn catch<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run))
        .map_err(|panic| panic.downcast::<String>().map_or_else(|_| "a panic".to_owned(), |text| *text))
}

/// Starts no case after a report that `stops` the run.
fn run_until<M: Model>(cases: &[M], stops: impl Fn(&M::Report) -> bool + Sync) -> Vec<M::Report> {
    let next = AtomicUsize::new(0);
    let reports = Vec::from_iter(cases.iter().map(|_| OnceLock::new()));
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(case) = cases.get(index) else { return };
            if stops(reports[index].get_or_init(|| case.run())) {
                next.store(cases.len(), Ordering::Relaxed);
            }
        }
    };
    // A case waits for its disks for about half of its time.
    let threads = 2 * std::thread::available_parallelism().unwrap().get();
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    reports.into_iter().map_while(OnceLock::into_inner).collect()
}

pub fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is `{text}`; set it to a whole number")))
}

fn describe_failure<M: Model>(case: &M, report: &M::Report) -> String {
    format!("{report}BERTH_CASE='{case}' cargo test --workspace --test azure {} -- --nocapture", M::TEST)
}
