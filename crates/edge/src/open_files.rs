//! The limit of open files. Many shells and containers set a soft limit of 1,024, and a much higher hard limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS reports no hard limit, but can refuse a soft limit above its `OPEN_MAX`.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard limit. Returns the limit in force, or `None` if there is none.
pub fn raise_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    let highest = match cfg!(target_os = "macos") {
        true => Some(limit.maximum.unwrap_or(u64::MAX).min(MACOS_OPEN_MAX)),
        false => limit.maximum,
    };
    if limit.current.unwrap_or(u64::MAX) < highest.unwrap_or(u64::MAX)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: highest, ..limit })
    {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    getrlimit(Resource::Nofile).current
}
