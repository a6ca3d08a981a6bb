//! The default log of failed calls. Anyone can cause a flood of failures, so each kind has a limit.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::DeviceIdRef;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::trace_context::TraceContext;

const TARGET: &str = "berth::failure";
/// The lines of one kind in each [`WINDOW`].
const LINES_MAX: u64 = 100;
const WINDOW: Duration = Duration::from_secs(10);

/// Admits a limited number of log lines for each kind, and counts the others.
#[derive(Debug, Default)]
pub struct LineLimit(Mutex<BTreeMap<&'static str, Window>>);

#[derive(Debug)]
struct Window {
    start: Instant,
    lines: u64,
}

impl LineLimit {
    /// Counts a line. If it may be logged, returns the number that were omitted since the previous one.
    pub fn admit(&self, kind: &'static str) -> Option<u64> {
        self.admit_at(kind, Instant::now())
    }

    fn admit_at(&self, kind: &'static str, now: Instant) -> Option<u64> {
        let next = Window { start: now, lines: 1 };
        let mut windows = self.0.lock();
        let window = windows.entry(kind).or_insert(Window { lines: 0, ..next });
        if now - window.start >= WINDOW {
            return Some(std::mem::replace(window, next).lines.saturating_sub(LINES_MAX));
        }
        window.lines += 1;
        (window.lines <= LINES_MAX).then_some(0)
    }
}

/// One line of the log. A part that is unknown is `None`.
#[derive(Default)]
pub struct FailedCall<'a> {
    pub kind: &'static str,
    pub cause: &'a str,
    pub device: Option<&'a str>,
    pub hub: Option<&'a str>,
    pub tracking_id: Option<&'a str>,
    pub trace: Option<TraceContext>,
}

impl FailedCall<'_> {
    /// Writes a warning, or a debug line past the limit.
    pub fn log(self, limit: &LineLimit, message: &'static str) {
        let Self { kind, cause, hub, tracking_id, .. } = self;
        // An invalid ID could be long or hold a secret.
        let device = self.device.filter(|device| DeviceIdRef::is_valid(device.as_bytes()));
        let trace_id = self.trace.map(|trace| format!("{:032x}", trace.trace_id));
        let Some(omitted) = limit.admit(kind) else {
            return tracing::debug!(target: TARGET, kind, device, hub, cause, tracking_id, trace_id, "{message}");
        };
        let omitted = (omitted > 0).then_some(omitted);
        tracing::warn!(target: TARGET, kind, device, hub, cause, tracking_id, trace_id, omitted, "{message}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_lines_are_counted_in_the_next_line_of_their_kind() {
        let limit = LineLimit::default();
        let start = Instant::now();
        assert_eq!(
            (0..LINES_MAX + 7).filter_map(|_| limit.admit_at("flood", start)).count() as u64,
            LINES_MAX
        );
        assert_eq!(limit.admit_at("other", start), Some(0));
        assert_eq!(
            [1, 1, 2].map(|windows| limit.admit_at("flood", start + windows * WINDOW)),
            [Some(7), Some(0), Some(0)]
        );
    }
}
