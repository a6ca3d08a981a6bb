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
}

/// The exceptions. `docs/reference/reports.md` lists each under "What a final answer means".
#[derive(Debug)]
pub(super) enum Limit {
    /// "It was carried to another hub by hand, until a sweep lists it."
    CarriedByHand,
    /// "It is in an exempt scope."
    ExemptScope,
    /// "DPS has no record of it, and another hub cannot be read."
    UnreadHub,
}

/// Returns the limit that excuses the outcome, if it needs one.
pub(super) fn judge(world: World, outcome: &Outcome) -> Result<Option<Limit>, Violation> {
    let (violation, limit) = match world.truth {
        // It was absent for longer. A retirement stands until a check finds the device.
        Truth::Returned => return Ok(None),
        Truth::Deleted | Truth::DeletedWithRecord if is_denied_in_time(world, outcome) => return Ok(None),
        Truth::Deleted | Truth::DeletedWithRecord => match world.trouble {
            Some(Trouble::DpsDown | Trouble::DpsSpent | Trouble::OldHubDown) => return Ok(None),
            _ => (Violation::DeletedDeviceIsDenied, limit_of_deletion(world)),
        },
        _ if has_kept_its_hub(outcome) => return Ok(None),
        _ => (Violation::WorkingDeviceKeepsItsHub, limit_of_working_device(world)),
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

fn limit_of_deletion(world: World) -> Option<Limit> {
    let needs_failed_hub =
        world.truth == Truth::DeletedWithRecord && world.trouble == Some(Trouble::NewHubDown);
    needs_failed_hub.then_some(Limit::UnreadHub)
}

fn limit_of_working_device(world: World) -> Option<Limit> {
    match (world.truth, world.trouble) {
        (Truth::Carried, trouble) => {
            let is_listed = match trouble {
                Some(Trouble::NewHubWithoutCredential) => false,
                Some(Trouble::NewHubDown) => world.earlier == Some(Caller::Sweep),
                _ => world.earlier == Some(Caller::Sweep) || world.caller == Caller::Sweep,
            };
            (!is_listed).then_some(Limit::CarriedByHand)
        }
        // A report does not read the hubs of a scope that is down. The earlier checks have met that scope while it worked.
        (Truth::InSecondScope, Some(Trouble::SecondScopeDown)) => {
            (world.caller == Caller::App).then_some(Limit::ExemptScope)
        }
        _ => None,
    }
}
