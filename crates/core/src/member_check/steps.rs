//! The requests, observations and actions that a check exchanges with the leader.

use std::time::Duration;

use super::{CachedEnrollment, EnrollmentPolicy, GroupLever, Hindrance};
use crate::hop::{Belongings, Hop, HopEnd, OldTwin};
use crate::reconcile::{Drift, NoHubReason, ObservedIdentity, ObservedRegistration, Verdict};
use crate::{HubName, HubNo, MemberEvent, Status};

/// An operation whose result the check waits for. Any request can also end as `Changed` or `Failed`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckRequest {
    /// Read the individual enrollment with a new DPS call. Yields `Enrollment`, `NoEnrollment` or `NotLinked`.
    ReadEnrollment,
    /// Find out where the member's group sends it. Yields `Group`.
    ReadGroup,
    /// Read the device's identity at this hub, and store a change of its status. Yields `Identity`.
    ReadIdentity(HubNo),
    /// Read what else the device could lose, after `ReadIdentity` at this hub. First restore a twin that it has left at its
    /// destination. Yields `Hubs`.
    ReadLosses(HubNo),
    /// Read the device's queue at this hub again. Yields `Done` if it is empty, and otherwise `Changed`.
    ConfirmEmptyQueue(HubNo),
    /// Read the enrollment's keys and reserve budget. Yields `Done`.
    PrepareWrite { reserves_registration: bool },
    /// Reserve budget for the registration of a device whose enrollment needs no write. Yields `Done`.
    ReserveRegistration,
    /// Commit the event at the member's epoch. Yields `Done`.
    Record(MemberEvent),
    /// Point the enrollment at the destination, if its etag, the epoch and the destination are unchanged. Clear the
    /// cached enrollment before the write, and set it afterwards. Yields `Done`.
    WriteEnrollment,
    /// Verify the registration. Yields `Polled`, or `Changed` if the verification has recorded a move.
    Poll,
    /// Read the registration record. Yields `Registration`. A record that names a lost hub may come, once, from the
    /// last `ReadEnrollment`.
    ReadRegistration,
    /// Delete the record that was read, if its etag, the epoch and the destination are unchanged. Yields `Done`.
    DeleteRegistration,
}

/// The result of a [`CheckRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckObservation {
    Enrollment(Box<ObservedEnrollment>),
    NoEnrollment,
    Group {
        lever: GroupLever,
        /// The group's reprovisioning policy gives a moved device its initial twin.
        resets_twin: bool,
    },
    Identity(ObservedIdentity),
    Hubs(Box<HubReadings>),
    /// The scope is not linked to the destination.
    NotLinked,
    /// The state of the registration record, which is `Unassigned` if DPS has none, and the hub that it names.
    Registration {
        state: ObservedRegistration,
        hub: Option<HubName>,
        /// The record names the hub that lookups return, and the mapping needs no change.
        is_confirmed: bool,
    },
    Polled {
        result: PollResult,
        /// True if the result may come from a DPS call that began before the request.
        may_be_stale: bool,
    },
    Done,
    /// The mapping, the enrollment, the migration's direction or the leader has changed.
    Changed,
    Failed {
        failure: CheckFailure,
        /// The error, with Azure's status and text if it has responded.
        problem: String,
        retry_after: Duration,
    },
}

/// The result of reading a device at both hubs of its hop.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HubReadings {
    pub origin: HopEnd,
    pub destination: HopEnd,
    pub belongings: Belongings,
    pub old_twin: OldTwin,
    /// The reason why a fact is missing, unless Berth has no credential for its hub.
    pub unread: Option<Hindrance>,
}

impl HubReadings {
    /// Adds the readings to a hop, which keeps the health of its hubs.
    pub fn add_to(&self, hop: &mut Hop) {
        hop.origin = HopEnd { health: hop.origin.health, ..self.origin };
        hop.destination = HopEnd { health: hop.destination.health, ..self.destination };
        hop.belongings = self.belongings;
        hop.old_twin = self.old_twin;
    }
}

/// An individual enrollment, with the registration that it contains and the verdict on that registration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedEnrollment {
    pub policy: EnrollmentPolicy,
    pub registration: ObservedRegistration,
    /// The hub in the registration record, even if the last registration failed.
    pub recorded_hub: Option<HubName>,
    pub verdict: Verdict,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PollResult {
    /// DPS names the hub that lookups return.
    Confirmed,
    Drift(Drift),
    NoHub(NoHubReason),
    /// DPS has no record. A rollback's lookups return the source, but only the target shows the device connected.
    UsesCopy,
}

impl PollResult {
    /// Returns true if the device's last registration failed.
    pub(super) fn has_failed(&self) -> bool {
        match self {
            Self::Confirmed | Self::UsesCopy => false,
            Self::Drift(drift) => drift.theirs.status == Some(Status::Failed),
            Self::NoHub(reason) => *reason == NoHubReason::Failed,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckFailure {
    /// A temporary failure. A write may have been applied.
    Unavailable,
    /// The credential is missing or was rejected. A write was not applied.
    Unauthorized,
    /// Azure refused the call, or its response is invalid.
    Refused,
    /// A retry cannot succeed.
    Permanent,
}

/// An effect that needs no response. If it is lost while the member is pending, a later check repeats it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckAction {
    Cache(CachedEnrollment),
    /// Remember for this term that the migration need not write an enrollment that names the destination.
    MarkRestored,
    /// Commit the event at the member's epoch. It may wait for a batch.
    Record(MemberEvent),
    /// Nudge the device at the hub that it must leave. `is_charged` is true if budget for its registration is already reserved.
    Nudge {
        is_charged: bool,
        /// False if DPS may assign the same hub again. Such a device must not be disconnected.
        is_directed: bool,
    },
    /// The device may move within seconds, so look for that more often for a while.
    Watch,
    /// Set or clear the reason that member listings show.
    ShowReason(Option<Hindrance>),
    /// Add the reason to the migration's history, because an operator has to act.
    ReportBlocked(Hindrance),
    /// Add a consequence of the move to the migration's history. The member moves on.
    Remark(Hindrance),
    /// Count the member against the migration's start rate.
    CountStart,
    /// The member has changed or soon will, so the next check should not back off.
    CountProgress,
    RetryAfter(Duration),
    /// Skip the scope's other members for now. They would fail in the same way.
    SuspendScope,
}
