//! Decides whether a device that its hub has not found is gone.
//!
//! Only [`conclude`] creates a [`Gone`]. An app's final "not found" needs one, and so does a write that takes a hub away.

use super::DPS_LAG_MS;
use crate::Assign;

/// For this long, a repeated proof replaces a check that fails.
pub const PROOF_KEPT_MS: u64 = 10 * 60_000;

/// The result of asking a hub that has not shown the device. The greatest one stands for several hubs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum HubReading {
    /// Nobody has taken this reading. It proves as little as a failed one.
    #[default]
    Unread,
    /// The hub is offline, has no configured credential, or need not be asked.
    Exempt,
    Absent,
    /// This includes a timeout and a spent budget.
    Failed,
}

/// The result of asking a scope that has not located the device. The greatest one stands for several scopes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DpsReading {
    /// Nobody has taken this reading. It proves as little as a failed one.
    #[default]
    Unread,
    /// No scope must be asked.
    Exempt,
    Absent,
    /// The device has had a registration. What DPS shows may hide a newer one for [`DPS_LAG_MS`].
    Recorded,
    Failed,
    Assigning,
}

/// The part that a migration can have in an absence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Movement {
    #[default]
    None,
    /// The device is a member that is not due to change hubs.
    Member,
    /// The device is a member that can leave its hub at any moment.
    BetweenHubs,
    /// Lookups have switched, and the device has yet to follow.
    Expected,
}

/// The facts of one check, and of the checks before it. Times are on the leader's clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Readings {
    pub dps: DpsReading,
    /// If this hub is exempt, the app's report counts as its reading.
    pub mapped_hub: HubReading,
    pub other_hubs: HubReading,
    pub is_seen_elsewhere: bool,
    /// DPS may show a new registration late, even if it shows no record now.
    pub needs_second_reading: bool,
    pub movement: Movement,
    /// The start of this check.
    pub started_ms: u64,
    /// The time at which the mapped hub first lacked the device, in a check whose readings all succeeded.
    pub first_miss_ms: u64,
    /// The time of the last repeated proof, unless something has contradicted it.
    pub proven_ms: Option<u64>,
}

impl Readings {
    pub fn has_failed(&self) -> bool {
        let has_failed = |hub| matches!(hub, HubReading::Unread | HubReading::Failed);
        matches!(self.dps, DpsReading::Unread | DpsReading::Failed)
            || has_failed(self.mapped_hub)
            || has_failed(self.other_hubs)
    }

    /// Returns true if DPS may not show a registration yet that has caused the first miss.
    pub fn awaits_dps(&self) -> bool {
        (self.dps == DpsReading::Recorded || self.needs_second_reading) && !self.outlasts_lag()
    }

    /// Returns true if DPS has had the time to show any registration that has caused the first miss.
    pub fn outlasts_lag(&self) -> bool {
        self.started_ms > self.first_miss_ms + DPS_LAG_MS
    }

    fn hubs(&self) -> HubReading {
        self.mapped_hub.max(self.other_hubs)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conclusion {
    /// The device can appear at a hub at any moment.
    Registering,
    /// See [`Movement::Expected`].
    Expected,
    /// Another hub has the device, and the mapping does not follow. `is_complete` is false if a reading has failed.
    Elsewhere {
        is_complete: bool,
    },
    /// A required reading has failed.
    Unread,
    /// DPS may not show a new registration yet.
    TooEarly,
    Gone(Gone),
}

/// The permission to give an app a final "not found".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gone {
    is_proven: bool,
    /// This check has succeeded, and began over [`DPS_LAG_MS`] after the first miss.
    is_repeated: bool,
}

/// A write that retires a device, or stores another status without a usable hub over `ASSIGNED`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubLoss(pub(super) Box<Assign>);

impl Gone {
    /// Releases the write only after two successful readings. A stored status outlasts any answer, and hides the device
    /// from batches and watches, so an earlier proof does not stand in for a failed check.
    pub fn permit(self, loss: HubLoss) -> Option<Assign> {
        (self.is_proven && self.is_repeated).then_some(*loss.0)
    }

    /// Returns true if two successful readings show the absence, and DPS's lag lies between them.
    pub fn is_repeated(self) -> bool {
        self.is_repeated
    }

    /// Returns false if every reading was exempt, so that only the app's report shows the absence.
    pub fn is_proven(self) -> bool {
        self.is_proven
    }
}

pub fn conclude(readings: &Readings, now_ms: u64) -> Conclusion {
    if readings.dps == DpsReading::Assigning {
        return Conclusion::Registering;
    }
    if readings.movement == Movement::Expected {
        return Conclusion::Expected;
    }
    if readings.is_seen_elsewhere {
        return Conclusion::Elsewhere { is_complete: !readings.has_failed() };
    }
    if readings.has_failed() {
        // Apps keep calling a deleted device, and its further checks can meet an outage or a spent budget. A recent
        // proof keeps the answer final, so that each call does not wait for its deadline. A member may have moved since
        // its proof.
        let has_proof = readings.proven_ms.is_some_and(|proven_ms| now_ms < proven_ms + PROOF_KEPT_MS);
        if has_proof && readings.movement == Movement::None {
            return Conclusion::Gone(Gone { is_proven: true, is_repeated: false });
        }
        return Conclusion::Unread;
    }
    // DPS deletes a member's old identity before it shows the new hub, so even complete readings can miss the device.
    if readings.movement == Movement::BetweenHubs {
        return Conclusion::Registering;
    }
    // DPS shows a move up to 5 s after the old hub has lost the device. Until then, its old record looks like a
    // deletion.
    if readings.awaits_dps() {
        // Berth cannot read this hub, so only the app's own call can show that the device is back. After `TooEarly`, an
        // app repeats only its report. After `Registering`, it calls the hub again.
        if readings.mapped_hub == HubReading::Exempt {
            return Conclusion::Registering;
        }
        return Conclusion::TooEarly;
    }
    let is_proven = readings.dps != DpsReading::Exempt || readings.hubs() != HubReading::Exempt;
    Conclusion::Gone(Gone { is_proven, is_repeated: readings.outlasts_lag() })
}

#[cfg(test)]
mod tests;
