//! Answers "Why can't I reach this device?" from the facts that the leader has.

use crate::hop::Health;
use crate::reconcile::{Drift, DriftClass};
use crate::{DeviceId, HubName, MigrationNo, Status};

/// The state of a device at its mapped hub.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionCheck {
    Connected,
    Disconnected,
    /// The identity is disabled, with this reason.
    Disabled(Option<String>),
    Missing,
    /// The connection is unknown, for this reason.
    Unread(String),
    /// The connection is unknown, because Berth's credential does not work.
    Refused(String),
}

#[derive(Debug, Clone)]
pub struct Facts {
    /// The device ID, quoted for a shell.
    pub operand: String,
    pub status: Status,
    pub is_retired: bool,
    pub has_dps: bool,
    pub hub: Option<HubName>,
    pub health: Health,
    /// The last call to its DPS instance has failed.
    pub is_dps_failing: bool,
    /// The difference between the mapping and the DPS record.
    pub drift: Option<Drift>,
    /// Another hub at which a sweep has found the device's identity connected.
    pub connected_at: Option<HubName>,
    /// The hub at which the device was last seen, while that holds its writes.
    pub marked_at: Option<String>,
    /// The other device that the DPS record names.
    pub rival: Option<DeviceId>,
    pub registration_failure: Option<String>,
    /// The last check of the connection, with its age in seconds.
    pub connection: Option<(ConnectionCheck, u64)>,
    /// The migration that has switched the device's lookups, while Azure has not confirmed that.
    pub switched_by: Option<MigrationNo>,
    /// The lost hub from which that migration has switched the device, if it answers again, and the way back to it.
    pub returned_source: Option<(HubName, String)>,
    /// The reason why the device's migration cannot move it.
    pub blocker: Option<String>,
    pub pending_move: Option<PendingMove>,
}

/// A migration that has yet to move the device.
#[derive(Debug, Clone)]
pub struct PendingMove {
    pub migration: MigrationNo,
    pub destination: HubName,
    /// The obstacle that the leader has recorded.
    pub reason: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnosis {
    pub kind: &'static str,
    pub summary: String,
    pub next_step: String,
}

impl Diagnosis {
    pub const CONNECTED: &str = "CONNECTED";
    pub const OTHER_ID: &str = "OTHER_ID";
    pub const NOT_CHECKED: &str = "NOT_CHECKED";
    const SWITCHED: &str = "SWITCHED";

    fn new(kind: &'static str, summary: String, next_step: impl Into<String>) -> Self {
        Self { kind, summary, next_step: next_step.into() }
    }
}

impl Facts {
    /// Returns the first cause that an operator has to remove, and mentions the device's move.
    pub fn diagnose(&self) -> Diagnosis {
        let mut diagnosis = self.first_cause();
        // An app that saves a revoked identity as enabled reopens it, and the mapping follows. Any other advice would
        // help the stolen device to connect.
        if self.is_half_closed() {
            diagnosis.summary += "; its enrollment is disabled, but its hub still admits it";
            diagnosis.next_step = self.revoke_or_reinstate();
        }
        if let Some(other) = &self.marked_at
            && !self.is_half_closed()
        {
            diagnosis.summary += &format!("; its writes are held, because it was last seen at {other}");
            diagnosis.next_step += &format!(
                "; if it does not use {other}, `berth reconcile resolve --dismiss {}` ends the hold; if it does, use --adopt",
                self.operand
            );
        }
        if let Some(PendingMove { migration, destination, reason }) = &self.pending_move
            && diagnosis.kind != Diagnosis::SWITCHED
        {
            diagnosis.summary += &format!("; migration {migration} is to move it to {destination}");
            diagnosis.summary.extend(reason.iter().map(|reason| format!(": {reason}")));
            diagnosis.next_step += &format!("; for the move, see `berth migrate status {migration}`");
        }
        diagnosis
    }

    /// Returns true if DPS refuses a device whose identity is enabled.
    fn is_half_closed(&self) -> bool {
        let is_listed = self.drift.as_ref().is_some_and(|drift| drift.class == DriftClass::Disabled);
        let is_disabled = matches!(self.connection, Some((ConnectionCheck::Disabled(_), _)));
        is_listed && self.has_dps && self.status == Status::Assigned && !is_disabled
    }

    /// Berth does not know who has disabled a device, so it must assume a theft.
    fn revoke_or_reinstate(&self) -> String {
        format!(
            "if it is revoked, `berth device revoke --reason TEXT {}` closes any way in that is left; only if it is meant to \
             return, follow \"Reinstate a device\" (docs/revoke.md)",
            self.operand
        )
    }

    fn first_cause(&self) -> Diagnosis {
        let connection = self.connection.as_ref().map(|(connection, _)| connection);
        // An operator has carried the device to another hub. It works, so the advice must not be to remove it.
        if let Some(other) = &self.connected_at
            && (self.is_retired
                || (self.status == Status::Assigned && connection == Some(&ConnectionCheck::Missing)))
        {
            return Diagnosis::new(
                "OTHER_HUB",
                format!("its mapped hub has no identity for it, but a check has found it in use at {other}"),
                format!(
                    "if that is the device, run `berth device assign --hub {other} --status assigned --mapping-only {}`, and point its \
                     enrollment at that hub; otherwise delete that identity",
                    self.operand
                ),
            );
        }
        let (Some(hub), Status::Assigned | Status::Disabled) = (&self.hub, self.status) else {
            return self.diagnose_status();
        };
        if let Some(ConnectionCheck::Disabled(reason)) = connection {
            return self.diagnose_disabled(hub, reason.as_deref());
        }
        if self.status == Status::Disabled {
            return self.diagnose_revocation(hub, connection);
        }
        let is_connected = connection == Some(&ConnectionCheck::Connected);
        if let Some(rival) = &self.rival
            && !is_connected
        {
            let summary = format!(
                "its registration in DPS belongs to the device ID `{rival}`, and IDs are case-sensitive"
            );
            let next_step = format!(
                "keep the enrollment; if both IDs mean one device, run `berth device remove {}` and then `berth reconcile sweep`",
                self.operand
            );
            return Diagnosis::new(Diagnosis::OTHER_ID, summary, next_step);
        }
        let other_hub = self
            .drift
            .as_ref()
            .and_then(|drift| drift.theirs.hub.as_ref())
            .filter(|other| !other.same_hub(hub));
        if let Some(other) = other_hub
            && self.switched_by.is_none()
            && !is_connected
        {
            let operand = &self.operand;
            let next_step = if self.drift.as_ref().is_some_and(Drift::is_adoptable) {
                format!("if that hub is right, run `berth reconcile resolve --adopt {operand}`")
            } else if self.drift.as_ref().is_some_and(|drift| drift.class == DriftClass::Pending) {
                format!(
                    "make it register again, or take it out of its migration with \
                     `berth device move --to {other} --mapping-only {operand}`"
                )
            } else {
                "run `berth doctor`, and compare the scope's links with DPS".to_owned()
            };
            return Diagnosis::new(
                "OTHER_HUB",
                format!("lookups name {hub}, but Azure has the device on {other}"),
                next_step,
            );
        }
        // A hub that is only marked offline may work.
        let works = self.health == Health::Offline && is_connected;
        if self.health.is_down_as_destination() && !works {
            return Diagnosis::new(
                "HUB_DOWN",
                format!("its hub {hub} {}", self.health.observation()),
                self.health.next_step(),
            );
        }
        if let Some(no) = self.switched_by
            && !is_connected
        {
            if !self.has_dps {
                let next_step = if connection == Some(&ConnectionCheck::Missing) {
                    "if it still uses its old hub, give it an identity at the new one, and that host name"
                } else {
                    "if it still uses its old hub, give it the new host name; otherwise check its power and network"
                };
                return Diagnosis::new(
                    Diagnosis::SWITCHED,
                    format!(
                        "migration {no} has switched its lookups to {hub}, but Berth does not see it connected there"
                    ),
                    next_step,
                );
            }
            let summary = format!(
                "migration {no} has switched its lookups to {hub}, but the device has not yet registered there"
            );
            // The device may work at its old hub. A registration would replace its twin until Berth has restored that.
            if let Some((source, way_back)) = &self.returned_source {
                let summary =
                    format!("{summary}; its old hub {source} answers again, so it may be connected there");
                return Diagnosis::new(Diagnosis::SWITCHED, summary, way_back);
            }
            let next_step = self
                .blocker
                .clone()
                .unwrap_or_else(|| format!("make it register again, and check `berth migrate status {no}`"));
            return Diagnosis::new(Diagnosis::SWITCHED, summary, next_step);
        }
        self.diagnose_connection(hub)
    }

    /// Only the mapping is known to be disabled.
    fn diagnose_revocation(&self, hub: &HubName, connection: Option<&ConnectionCheck>) -> Diagnosis {
        match connection {
            // The identity of a switched device is still at its source.
            Some(ConnectionCheck::Missing) if self.switched_by.is_none() => Diagnosis::new(
                "DISABLED",
                format!("the device was revoked, and {hub} has no identity for it"),
                format!("if it is decommissioned, run `berth device remove {}`", self.operand),
            ),
            Some(ConnectionCheck::Missing) => Diagnosis::new(
                "DISABLED",
                format!(
                    "the device was revoked, and a move has mapped it to {hub}, which has no identity for it"
                ),
                format!(
                    "run `berth device revoke --reason TEXT {}`, which disables its identity at its other hubs",
                    self.operand
                ),
            ),
            Some(ConnectionCheck::Connected | ConnectionCheck::Disconnected) => Diagnosis::new(
                "DISABLED",
                format!("its mapping is disabled, but {hub} has an enabled identity for it"),
                format!(
                    "if it is revoked, run `berth device revoke --reason TEXT {0}`; only if it is meant to return, run \
                     `berth device assign --hub {hub} --status assigned --mapping-only {0}`",
                    self.operand
                ),
            ),
            _ => self.diagnose_disabled(hub, None),
        }
    }

    fn diagnose_status(&self) -> Diagnosis {
        if self.is_retired {
            let next_step = format!(
                "let it register again, or run `berth device remove {0}`; if it uses a copy of its identity, run \
                 `berth reconcile resolve --adopt {0}`",
                self.operand
            );
            return Diagnosis::new(
                "RETIRED",
                "the device is retired: it has no identity that Berth has seen it use".to_owned(),
                next_step,
            );
        }
        let cause = match self.status {
            Status::Enrolling => "DPS is still assigning one",
            Status::Failed => self.registration_failure.as_deref().unwrap_or("its last registration failed"),
            Status::Disabled => "its enrollment is disabled",
            _ => "it has not registered",
        };
        let next_step = match self.status {
            Status::Disabled => self.revoke_or_reinstate(),
            _ => "check its enrollment in DPS, and let it register".to_owned(),
        };
        Diagnosis::new("NOT_REGISTERED", format!("the device has no hub, because {cause}"), next_step)
    }

    fn diagnose_connection(&self, hub: &HubName) -> Diagnosis {
        let check = format!("run `berth reconcile device {}`", self.operand);
        let Some((connection, age_s)) = &self.connection else {
            return Diagnosis::new(
                Diagnosis::NOT_CHECKED,
                format!("Berth has not checked whether the device is connected to {hub}"),
                check,
            );
        };
        let age = if *age_s < 5 { String::new() } else { format!(" (checked {age_s} s ago)") };
        let next_step = match self.drift.as_ref().map(|drift| drift.class) {
            Some(DriftClass::Orphan) => {
                "enroll it, unless it belongs to an enrollment group; DPS then creates its record when it next registers"
            }
            _ if *connection == ConnectionCheck::Missing && !self.has_dps => {
                "it was moved or deleted; if Berth could not read a hub or DPS, check again"
            }
            _ if *connection == ConnectionCheck::Missing && self.is_dps_failing => {
                "it may have moved, but Berth cannot read DPS; run `berth doctor`, and then check again"
            }
            _ if *connection == ConnectionCheck::Missing => "make the device register again",
            _ => {
                "check its power and network, and that its firewall and firmware allow this host name; Azure can show a connection five minutes late"
            }
        };
        match connection {
            ConnectionCheck::Connected => Diagnosis::new(
                Diagnosis::CONNECTED,
                format!("the device is connected to {hub}{age}"),
                "if calls still fail, check the caller's credential and the device's handler",
            ),
            ConnectionCheck::Disconnected => Diagnosis::new(
                "DISCONNECTED",
                format!("{hub} shows the device as disconnected{age}"),
                next_step,
            ),
            ConnectionCheck::Missing => {
                Diagnosis::new("NO_IDENTITY", format!("{hub} has no identity for the device{age}"), next_step)
            }
            ConnectionCheck::Disabled(reason) => self.diagnose_disabled(hub, reason.as_deref()),
            ConnectionCheck::Unread(cause) => Diagnosis::new(
                Diagnosis::NOT_CHECKED,
                format!("Berth does not know whether the device is connected to {hub}; {cause}"),
                "look at the device in the Azure portal",
            ),
            ConnectionCheck::Refused(cause) => Diagnosis::new(
                Diagnosis::NOT_CHECKED,
                format!(
                    "Berth has no access to {hub}, so it does not know whether the device is connected; {cause}"
                ),
                "run `berth doctor`, which tests the hub's credential on each node",
            ),
        }
    }

    fn diagnose_disabled(&self, hub: &HubName, reason: Option<&str>) -> Diagnosis {
        let mut next_step = self.revoke_or_reinstate();
        if self.status != Status::Disabled {
            next_step.insert_str(0, "if a move has disconnected it, wait; ");
        }
        // Backticks would make the reason look like one of Berth's commands.
        let reason = reason
            .map(|reason| format!(", with the reason \"{}\"", reason.replace('`', "'")))
            .unwrap_or_default();
        Diagnosis::new("DISABLED", format!("its identity at {hub} is disabled{reason}"), next_step)
    }
}
