//! Injects bugs into the read barrier, so that `.ci/break-it` can prove that the tests detect them.

/// Returns true if `BERTH_BREAK` selects the bug `name`. Only this crate's unit tests contain the bugs.
pub(super) fn is_broken(name: &str) -> bool {
    cfg!(test) && std::env::var("BERTH_BREAK").is_ok_and(|broken| broken == name)
}
