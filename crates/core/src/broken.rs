//! Injects bugs into `decide` and the change log, so that `.ci/break-it` can prove that the tests detect them.
//!
//! Only builds with `--cfg berth_break="core"` contain the bugs. `BERTH_BREAK` selects one at run time.

/// Returns true if the bug `name` is selected.
#[cfg(berth_break = "core")]
pub fn is_broken(name: &str) -> bool {
    std::env::var("BERTH_BREAK").is_ok_and(|broken| broken == name)
}

/// Returns true on every third call if the `replicas` bug is selected. This makes `decide` nondeterministic.
#[cfg(berth_break = "core")]
pub(crate) fn replica_diverges() -> bool {
    static CALLS: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    is_broken("replicas") && CALLS.fetch_add(1, std::sync::atomic::Ordering::Relaxed) % 3 == 1
}

#[cfg(not(berth_break = "core"))]
pub(crate) const fn replica_diverges() -> bool {
    false
}

#[cfg(not(berth_break = "core"))]
#[inline]
pub const fn is_broken(_: &str) -> bool {
    false
}
