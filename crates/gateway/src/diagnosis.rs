//! The details of a gateway error for the log. They can include causes that the app must not see.

use berth_edge::failure_log::FailedCall;
use berth_proto::follow::NO_ACCESS;

use crate::fault::Fault;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Diagnosis {
    pub(crate) kind: FailureKind,
    pub(crate) hub: Option<String>,
    /// Replaces the app's message. It can name a file or a credential.
    pub(crate) cause: Option<String>,
}

/// Each kind has its own limit of log lines, so that a flood of one hides no other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FailureKind {
    Fault(Fault),
    /// The device is between two hubs.
    Moving,
    /// The directory could not check the device in Azure.
    Unverified,
    #[default]
    Other,
}

impl Diagnosis {
    /// Returns the line for an error that the app has seen as `message`.
    pub(crate) fn line<'a>(&'a self, message: &'a str) -> FailedCall<'a> {
        let kind = match self.kind {
            FailureKind::Fault(fault) => fault.label(),
            FailureKind::Moving => "moving",
            FailureKind::Unverified => "unverified",
            FailureKind::Other => "other",
        };
        let cause = self.cause.as_deref().unwrap_or(message);
        FailedCall { kind, cause, hub: self.hub.as_deref(), ..FailedCall::default() }
    }
}

/// Removes the part of a node's problem that can name a file or a credential.
pub(crate) fn for_apps(problem: &str) -> String {
    match problem.split_once(NO_ACCESS) {
        Some((context, _)) => format!("{context}{NO_ACCESS} (see the gateway's log)"),
        None => problem.to_owned(),
    }
}
