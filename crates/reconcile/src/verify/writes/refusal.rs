//! The error of a held write. It is for the app, so it says only what Berth has seen. Operators get `findings`.

use std::time::Duration;

use berth_core::doubt::Doubt;
use berth_core::{DeviceId, HubNo, Mapping};
use berth_proto::convert::migration_name;
use berth_proto::error::ApiError;
use berth_proto::follow::{DEFAULT_DELAY, DELAY_MIN, scale_delay};
use berth_store::machine::Snapshot;

use crate::term::held_writes::{UnreadCause, WriteCheck};
use crate::verify::Verifier;

/// A message to a device without recent activity waits only for this part of the usual time.
const IDLE_IMPATIENCE: u32 = 6;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

impl Verifier {
    pub(super) fn refusal(&self, device: &DeviceId, mapping: &Mapping, check: &WriteCheck) -> ApiError {
        let now_ms = self.term.clock.now_ms();
        let retry_after = match check.unread.and_then(|unread| unread.ready_ms) {
            // Waiting calls poll at this interval, and would flood the leader while its budget is spent.
            Some(ready_ms) => Duration::from_millis(ready_ms.saturating_sub(now_ms)).max(DEFAULT_DELAY),
            None => scale_delay(DEFAULT_DELAY, self.absence(device, mapping, check, now_ms)),
        };
        let problem = describe(&self.term.directory.newest(), mapping, check, now_ms);
        held_error(device, problem, retry_after.min(RETRY_AFTER_MAX))
    }

    /// Returns the time for which the device counts as late.
    fn absence(&self, device: &DeviceId, mapping: &Mapping, check: &WriteCheck, now_ms: u64) -> Duration {
        let age = Duration::from_millis(now_ms.saturating_sub(check.doubt.since().0));
        let Doubt::Leaving { .. } = check.doubt else { return age };
        // In a long move, a device that was just redirected is disconnected for seconds. Its message should wait.
        let age = self.redirected_for(device, mapping).map_or(age, |redirected_for| age.min(redirected_for));
        // An idle device is probably asleep, and its message would stall a sender that sends one at a time.
        if check.is_idle() { age * IDLE_IMPATIENCE } else { age }
    }

    fn redirected_for(&self, device: &DeviceId, mapping: &Mapping) -> Option<Duration> {
        let destination = self.term.directory.newest().migrations().hub_to_register_at(mapping)?;
        Some(self.term.cache.enrollment(device, mapping.epoch, destination)?.1)
    }
}

pub(super) fn changed_mapping(device: &DeviceId) -> ApiError {
    held_error(device, "the device's mapping has just changed".to_owned(), DELAY_MIN)
}

fn held_error(device: &DeviceId, problem: String, retry_after: Duration) -> ApiError {
    ApiError::Unverified { device: device.to_string(), problem, retry_after, is_held: true }
}

pub(super) fn hub_name(snapshot: &Snapshot, hub: Option<HubNo>) -> String {
    let hub = hub.and_then(|no| snapshot.topology().hub(no));
    hub.map_or("an unknown hub".to_owned(), |hub| format!("`{}`", hub.name))
}

/// Completes "Berth has not read the twin".
pub(super) fn describe_unread(cause: UnreadCause, hub: &str) -> String {
    match cause {
        UnreadCause::Throttled => format!("while {hub} throttles it"),
        UnreadCause::NoBudget => format!("while its budget at {hub} is spent"),
        UnreadCause::Busy => "in time".to_owned(),
        UnreadCause::Failed => format!("while its calls to {hub} fail"),
        UnreadCause::Refused => format!("while {hub} refuses twin reads"),
        UnreadCause::NoAllowance => format!("again, to save the daily messages of {hub}"),
    }
}

/// An error's metadata keeps 300 bytes of this text.
fn describe(snapshot: &Snapshot, mapping: &Mapping, check: &WriteCheck, now_ms: u64) -> String {
    let name = |hub| hub_name(snapshot, hub);
    let (payload, cause, mut seen) = match check.doubt {
        Doubt::Switched { migration, .. } => (
            "write",
            format!("{} has switched lookups", migration_name(migration)),
            ", and the device has not been seen there".to_owned(),
        ),
        Doubt::Returning { migration, target, .. } => (
            "write",
            format!("{} is rolling back", migration_name(migration)),
            format!(", and the device may use {}", name(Some(target))),
        ),
        Doubt::Leaving { migration, .. } => {
            // A twin can still show the connection of a device that was just disabled.
            let is_disabled = check.answer.is_some_and(|(fact, _)| fact.is_connected());
            let state = if is_disabled { "disabled" } else { "not connected" };
            (
                "message",
                format!("{} is moving the device", migration_name(migration)),
                format!(", which is {state}"),
            )
        }
        Doubt::Marked(mark) => {
            ("write", format!("the device was last seen at {}", name(mark.hub)), String::new())
        }
    };
    if let Some(unread) = check.unread {
        let hub = if unread.hub == mapping.hub { "the hub".to_owned() } else { name(unread.hub) };
        seen = format!(", and Berth has not read its twin {}", describe_unread(unread.cause, &hub));
        if let (UnreadCause::NoAllowance, Some((_, at_ms))) = (unread.cause, check.answer) {
            seen += &format!(" (last read {} s ago)", now_ms.saturating_sub(at_ms) / 1_000);
        }
    }
    format!("{} could lose the {payload}, because {cause}{seen}", name(mapping.hub))
}
