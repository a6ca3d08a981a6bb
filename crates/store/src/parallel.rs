//! Spreads the work of loading a checkpoint over the cores.

use std::ops::Range;
use std::thread;

/// Further threads gain little, because they share the page store and the kernel's page faults.
const THREADS_MAX: usize = 8;

pub(crate) fn threads() -> usize {
    thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX)
}

/// Splits `0..count` into one range per thread, and returns the results in order. Ranges can be empty.
pub(crate) fn map_ranges<T: Send>(
    count: u64,
    threads: usize,
    work: &(dyn Fn(Range<u64>) -> T + Sync),
) -> Vec<T> {
    let start = |part: usize| count * part as u64 / threads as u64;
    thread::scope(|scope| {
        let run = move |part: usize| work(start(part)..start(part + 1));
        let spawn = |part| thread::Builder::new().spawn_scoped(scope, move || run(part)).map_err(|_| part);
        let others = Vec::from_iter((1..threads).map(spawn));
        let others = others.into_iter().map(|other| match other {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Err(part) => run(part),
        });
        std::iter::once(run(0)).chain(others).collect()
    })
}
