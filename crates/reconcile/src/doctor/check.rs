//! Builds check results and merges those of several nodes.

use std::fmt::Display;

use berth_core::hop::Health;
use berth_proto::kinds::CheckKind;
use berth_proto::v1::{Check, CheckStatus};

/// Keeps the response below gRPC's default limit of 4 MiB.
const CHECKS_MAX: usize = 3_000;

/// The object of a check, such as `hub a.azure-devices.net`.
pub struct Subject(pub String);

impl Subject {
    pub fn new(kind: &str, name: impl Display) -> Self {
        Self(format!("{kind} {name}"))
    }

    pub fn ok(&self, kind: impl Display, message: &str) -> Check {
        self.check(CheckStatus::Ok, kind, message, "")
    }

    pub fn problem(&self, kind: impl Display, message: &str, fix: &str) -> Check {
        self.check(CheckStatus::Problem, kind, message, fix)
    }

    pub fn warning(&self, kind: impl Display, message: &str, fix: &str) -> Check {
        self.check(CheckStatus::Warning, kind, message, fix)
    }

    pub(super) fn out_of_messages(&self) -> Check {
        let health = Health::OutOfMessages;
        self.problem("MESSAGE_QUOTA", &format!("the hub {}", health.problem()), health.remedy())
    }

    pub fn unverified(&self, kind: impl Display, message: &str, fix: &str) -> Check {
        self.check(CheckStatus::Unverified, kind, message, fix)
    }

    pub fn incomplete(&self, message: &str, fix: &str) -> Check {
        self.check(CheckStatus::Incomplete, CheckKind::NotChecked, message, fix)
    }

    pub fn skipped(&self, message: &str, fix: &str) -> Check {
        self.unverified(CheckKind::NotChecked, message, fix)
    }

    pub fn timed_out(&self) -> Check {
        self.incomplete(
            "the time limit ended the check",
            "look for a spent budget with `berth reconcile budget`, then run `berth doctor --time-limit 9m`",
        )
    }

    fn check(&self, status: CheckStatus, kind: impl Display, message: &str, fix: &str) -> Check {
        Check {
            status: status.into(),
            kind: kind.to_string(),
            subject: self.0.clone(),
            message: message.to_owned(),
            fix: fix.to_owned(),
            ..Check::default()
        }
    }
}

/// Returns the Azure resource name, which is the first label of its host name.
pub fn resource_name(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

/// Lists five names and counts the rest. Returns `None` if there are none.
pub fn names<'a>(all: impl IntoIterator<Item = &'a str>) -> Option<String> {
    let all = Vec::from_iter(std::collections::BTreeSet::from_iter(all));
    match all.len() {
        0 => None,
        1..=5 => Some(all.join(", ")),
        count => Some(format!("{} and {} more", all[..5].join(", "), count - 5)),
    }
}

/// Sorts checks by severity, and combines those that differ only in node and detail.
pub fn merge(mut checks: Vec<Check>) -> Vec<Check> {
    fn key(check: &Check) -> (i32, [&str; 4]) {
        (check.status, [&check.kind, &check.subject, &check.message, &check.fix])
    }
    checks.sort_by(|a, b| (key(a), &a.nodes).cmp(&(key(b), &b.nodes)));
    checks.dedup_by(|next, kept| {
        let is_same = key(next) == key(kept);
        if is_same {
            kept.nodes.append(&mut next.nodes);
            kept.nodes.dedup();
        }
        is_same
    });
    if checks.len() > CHECKS_MAX {
        let message = format!("the {} least severe results are omitted", checks.len() - CHECKS_MAX);
        checks.truncate(CHECKS_MAX);
        let fix = "fix the listed problems and run `berth doctor` again";
        checks.push(Subject("report".to_owned()).unverified("TRUNCATED", &message, fix));
    }
    checks
}
