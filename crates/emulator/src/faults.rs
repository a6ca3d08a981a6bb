//! Fault injection: failures, latency and outages.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Maximum number of pending failures, and of latency rules.
pub(crate) const FAULTS_MAX: usize = 1_000;

/// A failure to inject into the next calls of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailNext {
    /// An operation such as `dps.enrollment.put`, or a prefix such as `dps`, `hub.twin`, `device` or `arm`.
    pub operation: String,
    /// Restricts the failure to this host.
    #[serde(default)]
    pub host: Option<String>,
    /// The HTTP status.
    pub status: u16,
    /// Error code in the body. Default: `status * 1000`.
    #[serde(default)]
    pub code: Option<u32>,
    /// The message in the body.
    #[serde(default)]
    pub message: Option<String>,
    /// `Retry-After`, in seconds; none by default.
    #[serde(default)]
    pub retry_after_s: Option<u64>,
    /// Raw text that replaces the service's error body.
    #[serde(default)]
    pub body: Option<String>,
    /// Number of calls to fail. Default 1.
    #[serde(default = "one")]
    pub count: u32,
}

fn one() -> u32 {
    1
}

/// A fault that leaves a cloud-to-device send without an outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SendInterruption {
    /// The hub queues the message, then drops the connection.
    Drop,
    /// The hub does not queue the message. It reports a timeout once the fault is cleared.
    Silent,
}

#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// The mode and the remaining count, by hub index.
    interruptions: BTreeMap<usize, (SendInterruption, u32)>,
    fail_next: Vec<FailNext>,
    latency: BTreeMap<String, Duration>,
    /// DPS hosts that are down, and `arm` if ARM is down. Each hub has its own flag.
    down_services: std::collections::BTreeSet<String>,
}

/// Operation names for faults and call counters.
pub(crate) const OPERATIONS: &[&str] = &[
    "arm.dps.list",
    "arm.endpoint.delete",
    "arm.endpoint.get",
    "arm.endpoint.patch",
    "arm.endpoint.put",
    "arm.hub.get",
    "arm.hub.groups",
    "arm.hub.health",
    "arm.hub.list",
    "arm.hub.quota",
    "arm.profile.get",
    "arm.profile.patch",
    "arm.profile.put",
    "arm.subscription.list",
    "device.lookup",
    "device.poll",
    "device.register",
    "dps.enrollment.attestation",
    "dps.enrollment.bulk",
    "dps.enrollment.delete",
    "dps.enrollment.get",
    "dps.enrollment.put",
    "dps.enrollment.query",
    "dps.group.attestation",
    "dps.group.bulk",
    "dps.group.delete",
    "dps.group.get",
    "dps.group.put",
    "dps.group.query",
    "dps.registration.delete",
    "dps.registration.get",
    "dps.registration.query",
    "hub.configuration.apply",
    "hub.configuration.list",
    "hub.feedback.abandon",
    "hub.feedback.complete",
    "hub.feedback.receive",
    "hub.identity.bulk",
    "hub.identity.delete",
    "hub.identity.get",
    "hub.identity.list",
    "hub.identity.modules",
    "hub.identity.put",
    "hub.message.send",
    "hub.message.token",
    "hub.method",
    "hub.purge",
    "hub.query",
    "hub.statistics.devices",
    "hub.statistics.service",
    "hub.twin.get",
    "hub.twin.patch",
    "hub.twin.put",
];

/// Returns `true` if `pattern` matches at least one operation.
pub(crate) fn is_operation(pattern: &str) -> bool {
    OPERATIONS.iter().any(|operation| matches(pattern, operation))
}

/// Returns `true` if `pattern` equals `operation` or is a whole-segment prefix of it.
fn matches(pattern: &str, operation: &str) -> bool {
    let rest = operation.strip_prefix(pattern);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

impl Faults {
    /// Queues a failure. Returns `false` if the queue is full.
    pub(crate) fn fail_next(&mut self, fault: FailNext) -> bool {
        let fits = self.fail_next.len() < FAULTS_MAX;
        if fits && fault.count > 0 {
            self.fail_next.push(fault);
        }
        fits
    }

    /// Consumes one use of the oldest failure that matches the call.
    pub(crate) fn take(&mut self, operation: &str, host: &str) -> Option<FailNext> {
        let applies = |fault: &FailNext| {
            matches(&fault.operation, operation)
                && fault
                    .host
                    .as_deref()
                    .is_none_or(|fault_host| crate::hosts::same_hub(&fault_host.to_ascii_lowercase(), host))
        };
        let index = self.fail_next.iter().position(applies)?;
        let matched = self.fail_next[index].clone();
        self.fail_next[index].count -= 1;
        if self.fail_next[index].count == 0 {
            self.fail_next.remove(index);
        }
        Some(matched)
    }

    /// Sets the latency for an operation or prefix. Returns `false` if the rule limit is reached.
    pub(crate) fn set_latency(&mut self, operation: &str, latency: Duration) -> bool {
        if latency.is_zero() {
            self.latency.remove(operation);
            return true;
        }
        let fits = self.latency.len() < FAULTS_MAX || self.latency.contains_key(operation);
        if fits {
            self.latency.insert(operation.to_owned(), latency);
        }
        fits
    }

    /// Returns the highest latency among the matching rules.
    pub(crate) fn latency(&self, operation: &str) -> Duration {
        let matched = self.latency.iter().filter(|(pattern, _)| matches(pattern, operation));
        matched.map(|(_, latency)| *latency).max().unwrap_or_default()
    }

    /// Replaces a hub's interruption. A count of zero clears it.
    pub(crate) fn interrupt_sends(&mut self, hub: usize, mode: SendInterruption, count: u32) {
        match count {
            0 => self.interruptions.remove(&hub),
            _ => self.interruptions.insert(hub, (mode, count)),
        };
    }

    /// Consumes one use of a hub's interruption.
    pub(crate) fn take_interruption(&mut self, hub: usize) -> Option<SendInterruption> {
        let (mode, count) = self.interruptions.get_mut(&hub)?;
        *count = count.checked_sub(1)?;
        Some(*mode)
    }

    /// Returns `true` while a hub withholds the outcomes of interrupted sends.
    pub(crate) fn is_silent(&self, hub: usize) -> bool {
        matches!(self.interruptions.get(&hub), Some((SendInterruption::Silent, _)))
    }

    pub(crate) fn set_down(&mut self, service: &str, is_down: bool) {
        match is_down {
            true => self.down_services.insert(service.to_owned()),
            false => self.down_services.remove(service),
        };
    }

    pub(crate) fn is_down(&self, service: &str) -> bool {
        self.down_services.contains(service)
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_list_matches_handlers() {
        let sources = [
            include_str!("http/amqp.rs"),
            include_str!("http/arm.rs"),
            include_str!("http/device.rs"),
            include_str!("http/dps_service.rs"),
            include_str!("http/feedback.rs"),
            include_str!("http/hub.rs"),
        ];
        let is_operation_name = |word: &&str| {
            ["arm.", "device.", "dps.", "hub."].iter().any(|start| word.starts_with(start))
                && word.chars().all(|c| c.is_ascii_lowercase() || c == '.')
        };
        let mut names: Vec<&str> =
            sources.iter().flat_map(|source| source.split('"')).filter(is_operation_name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names, OPERATIONS);
        assert!(is_operation("hub.twin") && is_operation("dps") && !is_operation("hub.tw"));
    }

    #[test]
    fn fault_applies_count_times() {
        let mut faults = Faults::default();
        let fault = |operation: &str, count| FailNext {
            operation: operation.to_owned(),
            host: None,
            status: 503,
            code: None,
            message: None,
            retry_after_s: None,
            body: None,
            count,
        };
        assert!(faults.fail_next(fault("dps.enrollment", 2)));
        assert!(faults.take("dps.enrollments.get", "h").is_none());
        assert!(faults.take("dps.enrollment.get", "h").is_some());
        assert!(faults.take("dps.enrollment.put", "h").is_some());
        assert!(faults.take("dps.enrollment.put", "h").is_none());
    }

    #[test]
    fn highest_matching_latency_applies() {
        let mut faults = Faults::default();
        faults.set_latency("hub", Duration::from_secs(1));
        faults.set_latency("hub.twin", Duration::from_secs(2));
        assert_eq!(faults.latency("hub.twin.get"), Duration::from_secs(2));
        assert_eq!(faults.latency("hub.query"), Duration::from_secs(1));
        assert_eq!(faults.latency("dps"), Duration::ZERO);
    }
}
