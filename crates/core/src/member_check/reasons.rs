//! The reasons that operators see for a member that does not settle.

use std::borrow::Cow;
use std::fmt;

use super::{KnownHub, MoveDirection, MoveState};
use crate::hop::Health;
use crate::migration::{Migration, accept_command};
use crate::risk::{RiskKind, RiskKinds};
use crate::{HubName, MigrationNo};

/// The reason why a member waits. Programs decide by its kind, and never by its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hindrance {
    pub kind: &'static str,
    /// Berth's own sentence. The migration's history stores only this part.
    pub summary: Cow<'static, str>,
    /// The error of the failed call, with Azure's status and text.
    detail: Option<Box<str>>,
    /// The detail ends with the command that accepts a risk.
    advises_consent: bool,
}

impl Hindrance {
    pub const fn new(kind: &'static str, summary: &'static str) -> Self {
        Self { kind, summary: Cow::Borrowed(summary), detail: None, advises_consent: false }
    }

    pub fn worded(kind: &'static str, summary: String) -> Self {
        Self { kind, summary: Cow::Owned(summary), detail: None, advises_consent: false }
    }

    /// Returns true if a member can get past this kind of hindrance without an operator.
    pub fn is_transient(kind: &str) -> bool {
        let transient = [
            DEFERRED,
            DEVICE_OFFLINE,
            NUDGE_UNANSWERED,
            IDENTITY_UNREAD,
            QUEUE_NOT_EMPTY,
            TWIN_WAITS,
            REGISTERING,
            REGISTRATION_FAILED,
            DRIFT,
            NOT_AT_SOURCE,
            CONFIRMING,
            RETIRED,
        ];
        kind == NOT_RETURNED || transient.iter().any(|hindrance| hindrance.kind == kind)
    }

    pub fn is_failed_registration(&self) -> bool {
        self.kind == REGISTRATION_FAILED.kind || self.kind == SOURCE_MAY_BE_LOST.kind
    }

    #[must_use]
    pub fn because(self, detail: &str) -> Self {
        Self { detail: Some(detail.into()), advises_consent: false, ..self }
    }

    /// Completes the advice for the migration's present phase. A reason can be older than a pause.
    #[must_use]
    pub fn in_phase_of(self, migration: &Migration) -> Self {
        match &self.detail {
            Some(detail) if self.advises_consent => {
                let detail = format!("{detail}{}", migration.pause_caveat());
                self.because(&detail)
            }
            _ => self,
        }
    }
}

impl fmt::Display for Hindrance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.detail {
            Some(detail) => write!(f, "{}; {detail}", self.summary),
            None => f.write_str(&self.summary),
        }
    }
}

/// Declares constant hindrances. The name of each is its kind.
#[macro_export]
macro_rules! hindrances {
    ($($visibility:vis $kind:ident = $summary:literal;)+) => {$(
        $visibility const $kind: $crate::member_check::Hindrance =
            $crate::member_check::Hindrance::new(stringify!($kind), $summary);
    )+};
}

hindrances! {
    pub GROUP_WITHOUT_HOOK = "a group enrolled it, and DPS has not called the allocation hook since the last leader change; make sure that the group uses Berth's hook";
    pub HUB_NOT_OFFERED = "the hub list of its enrollment or group lacks its destination, so the webhook cannot send it there; add that hub in DPS, or empty the list";
    pub GROUP_ELSEWHERE = "its enrollment group can send it to another hub than its destination; use the allocation hook, or redirect the whole group";
    pub NOT_ENROLLED = "DPS has neither an enrollment nor a registration for it; enroll it, or let it register through its group; if it is decommissioned, run `berth device remove ID`";
    pub NOT_LINKED = "its scope is not linked to the hub that it moves to; link the hub";
    pub THIRD_HUB = "its enrollment names a third hub; change the enrollment or the mapping";
    pub KEEPS_HUB = "its re-provisioning policy keeps it where it is";
    pub REGISTRATION_FAILED = "its last registration failed; see its registration record in DPS";
    pub NOT_AT_SOURCE = "its source has no identity for it, and DPS names no hub; the device must register again";
    pub DEVICE_OFFLINE = "the last nudge failed because the device is offline; it moves when it next registers, or answers a later nudge";
    pub NUDGE_UNANSWERED = "the last nudge failed because the device did not answer in time; it moves when it next registers, or answers a later nudge";
    pub REGISTERING = "DPS is still assigning the device to a hub";
    pub CONFIRMING = "Berth waits a few seconds, because DPS can show a registration late";
    pub RETIRED = "it has no identity, so the move takes only its enrollment and its stored hub along";
    pub DRIFT = "DPS disagrees with the directory; run `berth reconcile device` with its ID";
    pub REFUSED = "Azure refused a call for it, or returned an invalid response";
    pub WRITE_REFUSED = "DPS refuses its enrollment with the new hub";
    pub UNAUTHORIZED = "DPS refuses the credential of its scope, or none is set; fix it (see the leader's log)";
    pub DEFERRED = "DPS or a hub is unavailable, or its budget is spent; the leader will retry (see `berth reconcile budget`)";
    pub IDENTITY_UNREAD = "its identity could not be read; the leader will retry";
    pub QUEUE_NOT_EMPTY = "it is connected, and has yet to receive its queued messages";
    pub TWIN_WAITS = "Berth has yet to restore the twin that it left at its destination; the leader will retry";
    pub IDENTITY_REFUSED = "its hub refuses to show its twin and its identity, so it may be revoked; run `berth doctor`, and restore Berth's access to that hub";
    pub ENROLLMENT_DISABLED = "its enrollment is disabled, so DPS refuses to register it";
    pub REVOKED = "its identity is disabled, so Berth does not redirect it; if it is revoked, disable its enrollment too; only if it is meant to return, enable the identity; if its hub is lost, enable any copy and run `berth device assign ID --status assigned`";
    pub LOCKED_OUT = "it is revoked, so the migration does not wait for it";
    pub SOURCE_MAY_BE_LOST = "its last registration failed; if the source hub is down, evacuate it again with --source-lost";
    pub CANNOT_DELETE = "DPS refuses to delete its registration record; give the scope's credential RegistrationStatusWrite";
    pub TWIN_NOT_CARRIED = "DPS does not carry its twin, because its policy resets it or no registration names its hub";
}

pub(super) const REVOKED_AND_DELETED: Hindrance = Hindrance::new(
    "REVOKED",
    "it was revoked, and its identity has since been deleted; if it is decommissioned, run `berth device remove ID`",
);

pub(super) const USES_COPY: Hindrance = Hindrance::new(
    "NOT_AT_SOURCE",
    "DPS names no hub, and it is connected to the target; point the device at its source, or leave it there with \
     `berth device move ID --to TARGET --mapping-only`",
);

/// The kind of a member that has not followed an immediate rollback.
pub const NOT_RETURNED: &str = "NOT_RETURNED";

pub(super) fn not_returned(no: MigrationNo) -> Hindrance {
    let summary = format!(
        "lookups name the source, but DPS has not seen it there; restart the device, set a nudge with `berth migrate \
         nudge {no} --method METHOD`, or let lookups follow it with `berth migrate rollback {no} --follow`"
    );
    Hindrance::worded(NOT_RETURNED, summary)
}

/// A revocation disables the enrollment some seconds before the mapping, so the history must not keep this advice.
pub(super) fn enrollment_disabled() -> Hindrance {
    ENROLLMENT_DISABLED.because(
        "to lock it out, run `berth device revoke ID --reason TEXT`; only if it is meant to return, enable the enrollment",
    )
}

/// The hindrance has the kind of the loss.
pub(super) fn loss(kind: RiskKind) -> Hindrance {
    let summary = match kind {
        RiskKind::TwinNotCarried => "the move would not carry its twin",
        RiskKind::TwinOverwritten => "the move would overwrite the identity and twin at its destination",
        RiskKind::IotEdge => {
            "it runs IoT Edge, and the move would lose its modules and deployments, also at a lost hub to which it returns"
        }
        RiskKind::IotEdgeChild => "the move would lose its IoT Edge parent",
        RiskKind::QueuedMessages => "it is disconnected, and the move would lose its queued messages",
        _ => "the move would lose its modules, at its hub or at a lost hub to which it returns",
    };
    Hindrance::new(kind.name(), summary)
}

/// Explains why the allocation hook has kept a member at its hub. Returns `None` without a loss.
pub fn held_by_hook(no: MigrationNo, losses: RiskKinds) -> Option<Hindrance> {
    let reason = loss(losses.iter().next()?).because("the allocation hook has kept it at its hub");
    Some(until_accepted(reason, no, losses))
}

/// Adds Azure's answer to the reason of a hub that counts as down.
pub(super) fn with_failure(reason: Hindrance, unread: Option<&Hindrance>) -> Hindrance {
    match unread.and_then(|unread| unread.detail.as_ref()) {
        Some(failure) => reason.because(failure),
        None => reason,
    }
}

pub(super) fn until_accepted(reason: Hindrance, no: MigrationNo, kinds: RiskKinds) -> Hindrance {
    let mut detail = reason.detail.as_ref().map(|detail| format!("{detail}; ")).unwrap_or_default();
    detail += &format!("it waits until that changes, or until you run `{}`", accept_command(no, kinds));
    Hindrance { advises_consent: true, ..reason.because(&detail) }
}

pub(super) fn destination_down(hub: &KnownHub) -> Hindrance {
    let problem = hub.health.problem();
    let next_step = match hub.health {
        Health::OutOfMessages => hub.health.remedy(),
        _ => "Berth waits until that hub is back",
    };
    Hindrance::worded("DESTINATION_DOWN", format!("its destination {} {problem}; {next_step}", hub.name))
}

pub(super) fn origin_down(hub: &HubName, member: &MoveState) -> Hindrance {
    let mut summary = format!(
        "its source hub is down, so DPS may not move it; if {hub} is lost, evacuate that hub with --source-lost, or \
         delete the registration"
    );
    if member.direction == MoveDirection::Rollback {
        summary += &format!(
            "; lookups name that hub until you run `berth migrate rollback {} --now`",
            member.migration
        );
    }
    Hindrance::worded("ORIGIN_DOWN", summary)
}
