//! Judges the outcome of a world by its truth alone.

use berth_core::Status;

use super::play::{Outcome, Told};
use super::world::{CALLER_STARTS_MS, Caller, Trouble, Truth, World};

const DENIED_WITHIN_MS: u64 = 10_000;

#[derive(Debug)]
pub(super) enum Violation {
    /// A device that was never absent for longer than DPS's lag was denied, or has lost its stored hub.
    WorkingDeviceKeepsItsHub,
    /// A deleted device was not denied in time, although its own hub and scope are healthy.
    DeletedDeviceIsDenied,
    /// An import was right and has lost its hub, or was wrong and has kept it although Azure answers.
    ImportEndsAtTheTrueHub,
    /// A retired device is back at its hub, which answers, and an app was denied.
    RestoredDeviceIsServed,
}

/// The exceptions. `docs/reference/reports.md` lists each under "What a final answer means".
#[derive(Debug)]
pub(super) enum Limit {
    /// "It is at an exempt hub, or has a record and is at a hub that does not answer."
    UnseenHub,
    /// "It has reached another hub that its record does not name, until a sweep or an event finds it there."
    AheadOfRecord,
    /// "Another hub cannot be read, and DPS has no record of it, or an older one than its import that names that hub."
    UnreadHub,
    /// "A scope is down, and one of its hubs has the identity."
    UnreadScope,
}

/// Returns the limit that excuses the outcome, if it needs one.
pub(super) fn judge(world: World, outcome: &Outcome) -> Result<Option<Limit>, Violation> {
    let (violation, limit) = match world.truth {
        // It was absent for longer. A retirement stands until a check finds the device.
        Truth::Returned => return Ok(None),
        Truth::Restored => {
            let is_denied = matches!(outcome.told, Some((Told::NotFound, _)));
            let is_wrong = is_denied && world.trouble != Some(Trouble::OldHubDown);
            return if is_wrong { Err(Violation::RestoredDeviceIsServed) } else { Ok(None) };
        }
        Truth::CarriedAndImported | Truth::CarriedAndImportedWithLeftover | Truth::ImportedStale
            if !is_import_right(world, outcome) =>
        {
            (Violation::ImportEndsAtTheTrueHub, None)
        }
        Truth::Deleted
        | Truth::DeletedWithRecord
        | Truth::DeletedWithLeftover
        | Truth::DeletedAndImportedStale => {
            let is_blind =
                matches!(world.trouble, Some(Trouble::DpsDown | Trouble::DpsSpent | Trouble::OldHubDown));
            if is_blind || is_denied_in_time(world, outcome) {
                return Ok(None);
            }
            (Violation::DeletedDeviceIsDenied, limit_of_deletion(world))
        }
        _ if has_kept_its_hub(outcome) => return Ok(None),
        _ => (Violation::WorkingDeviceKeepsItsHub, limit_of_working_device(world, outcome)),
    };
    limit.map(Some).ok_or(violation)
}

fn has_kept_its_hub(outcome: &Outcome) -> bool {
    let is_denied = matches!(outcome.told, Some((Told::NotFound, _)));
    !is_denied && outcome.stored.iter().all(|(status, ..)| *status == Status::Assigned)
}

/// Nobody waits for an event or a sweep, so they must store the retirement.
fn is_denied_in_time(world: World, outcome: &Outcome) -> bool {
    let deadline_ms = CALLER_STARTS_MS + DENIED_WITHIN_MS;
    match world.caller {
        Caller::App => matches!(outcome.told, Some((Told::NotFound, ms)) if ms <= deadline_ms),
        _ => matches!(outcome.stored[..], [(Status::Unassigned, _, ms)] if ms <= deadline_ms),
    }
}

/// An app is served by the leftover of a stale import, so only an event or a sweep must repair that.
fn is_import_right(world: World, outcome: &Outcome) -> bool {
    if world.truth != Truth::ImportedStale {
        return outcome.stored.is_empty();
    }
    let has_answers =
        matches!(world.trouble, None | Some(Trouble::SecondScopeDown | Trouble::NewHubWithoutCredential));
    !has_answers || world.caller == Caller::App || matches!(outcome.stored[..], [(Status::Assigned, "b", _)])
}

fn is_new_hub_down(world: World) -> bool {
    matches!(world.trouble, Some(Trouble::NewHubDown | Trouble::SecondStampDown))
}

fn limit_of_deletion(world: World) -> Option<Limit> {
    match (world.truth, world.trouble) {
        (Truth::DeletedWithRecord | Truth::DeletedAndImportedStale, _) if is_new_hub_down(world) => {
            Some(Limit::UnreadHub)
        }
        // The record wins without a reading, and no check retires a device at a hub that it cannot read.
        (Truth::DeletedAndImportedStale, Some(Trouble::NewHubWithoutCredential)) => Some(Limit::UnreadHub),
        (Truth::DeletedWithLeftover, Some(Trouble::SecondScopeDown)) => Some(Limit::UnreadScope),
        _ => None,
    }
}

fn limit_of_working_device(world: World, outcome: &Outcome) -> Option<Limit> {
    let is_ahead = match world.truth {
        // An earlier sweep has listed the identity.
        Truth::Carried | Truth::CarriedAsleep => {
            world.earlier != Some(Caller::Sweep) || world.trouble == Some(Trouble::NewHubWithoutCredential)
        }
        Truth::RegistersLate => true,
        Truth::InSecondScope => {
            matches!(world.trouble, Some(Trouble::SecondScopeDown | Trouble::SecondStampDown))
        }
        _ => false,
    };
    let is_exempt = world.trouble == Some(Trouble::NewHubWithoutCredential);
    if is_ahead && (is_exempt || is_new_hub_down(world)) {
        return Some(Limit::UnseenHub);
    }
    // A report does not search the hubs for a device with a record. No such check may store anything.
    let is_stored = outcome.stored.iter().any(|(status, ..)| *status != Status::Assigned);
    (is_ahead && world.caller == Caller::App && !is_stored).then_some(Limit::AheadOfRecord)
}
