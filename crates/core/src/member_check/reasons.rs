//! The reasons that operators see for a member that does not settle.

pub const GROUP_WITHOUT_HOOK: &str = "a group enrolled it, and DPS has not called the allocation hook; configure the group to use Berth's hook";
pub(super) const NOT_ENROLLED: &str = "DPS has neither an enrollment nor a registration for it; enroll it, or let it register through its group";
pub(super) const NOT_LINKED: &str = "its scope is not linked to the hub that it moves to; link the hub";
pub(super) const THIRD_HUB: &str = "its enrollment names a third hub; change the enrollment or the mapping";
pub(super) const REGISTRATION_FAILED: &str =
    "its last registration failed; see its registration record in DPS";
pub(super) const REGISTERING: &str = "DPS is still assigning the device to a hub";
pub(super) const DRIFT: &str = "DPS disagrees with the directory; run `berth reconcile device` with its ID";
pub(super) const INVALID_RESPONSE: &str = "DPS returned an invalid response for it; see the leader's log";
pub(super) const UNAUTHORIZED: &str =
    "DPS refuses the credential of its scope, or none is set; fix it (see the leader's log)";
pub(super) const DEFERRED: &str =
    "DPS is unavailable or its budget is spent; the leader will retry (see `berth reconcile budget`)";
pub(super) const DISABLED: &str =
    "its enrollment is disabled, so DPS refuses to register it; enable the enrollment";
pub(super) const SOURCE_MAY_BE_LOST: &str = "its last registration failed; if the source hub is down, roll back and evacuate again with --source-lost";
pub const NOT_RETURNED: &str = "lookups name the source, but DPS has not seen it there; restart the device, set a nudge with `berth migrate nudge`, or let lookups follow it with `berth migrate rollback --follow`";
pub(super) const CANNOT_DELETE: &str =
    "DPS refuses to delete its registration record; give the scope's credential RegistrationStatusWrite";
