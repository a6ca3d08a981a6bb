//! Asking Azure about one member: whether it was told where it goes, and whether it has come.

use std::time::Duration;

use berth_core::reconcile::{Absence, DriftClass};
use berth_core::{ScopeNo, Status};

use super::course::{ActiveMigration, PendingMember, Way, stands};
use super::follow::POLL_INTERVAL;
use crate::directory::Directory;
use crate::reconcile::{Cause, Draft, Finding, Reconciler, Says, Survey, UNREADABLE};

/// How long a device is given to register again before DPS is asked whether it has.
pub(super) const FIRST_LOOK_AFTER: Duration = Duration::from_secs(3);
/// Why nobody tells a device where it goes that a group has enrolled.
pub(super) const OF_GROUP: &str = "a group enrolled it, and DPS asks no allocation hook: nobody tells it where it goes; have the group \
                        allocate by Berth's hook";
/// Why nobody tells a device where it goes that DPS does not know.
const UNKNOWN: &str =
    "DPS has neither an enrollment nor a registration of it: enroll it, or let it register through its group";
const REGISTRATION_FAILED: &str = "its last registration failed; see its registration record in DPS";
const REGISTERING: &str = "DPS is still assigning the device to a hub";
const DRIFT: &str = "DPS disagrees with the directory; run `berth reconcile device` with its ID";
/// Interval at which the enrollment of a pending member is read again, in case another tool has overwritten it.
const REREAD_AFTER: Duration = Duration::from_secs(300);

/// Has Azure asked about a member, by what is known of it.
pub(super) async fn attend(
    directory: Directory,
    reconciler: Reconciler,
    member: PendingMember,
    course: ActiveMigration,
    scope: Option<ScopeNo>,
) -> (PendingMember, Came) {
    if !stands(&directory, course) {
        return (member, Came::Changed);
    }
    let way = course.way;
    let known = reconciler.knows_lever(&member.device, member.epoch, member.goes_to);
    let known = known.filter(|(says, age)| *says != Says::Hub || *age < REREAD_AFTER);
    // Only the hook of its group could tell the device where it goes, and notes it then. Where none ever asks, nobody does.
    let is_untold = !way.is_back() && !member.is_told && !member.is_at_target();
    let lacks_hook = is_untold && !scope.is_some_and(|scope| reconciler.has_hook(scope));
    let came = match known {
        // It has to come, or to return, by itself.
        Some((Says::NoLever(why), _)) => match look(&reconciler, &member, way).await {
            Came::Nothing | Came::Blocked(_) => Came::NoLever(why.to_owned()),
            came => came,
        },
        Some((Says::OfGroup, _)) if lacks_hook => unhooked(&reconciler, &member, way).await,
        // Whoever noted that it was told did not succeed.
        Some((Says::Hub | Says::OfGroup, _)) if !way.is_back() && !member.is_told => Came::Told,
        Some(_) if way.is_back() && !member.is_at_target() => stayed(&reconciler, &member, way).await,
        Some((_, since)) if since < FIRST_LOOK_AFTER => Came::Early,
        Some(_) => look(&reconciler, &member, way).await,
        // DPS is told of nobody, but who was told may come.
        None if way == Way::Paused => look(&reconciler, &member, way).await,
        None => match reconciler.survey(&member.device, member.epoch).await {
            Survey::Write(draft) => Came::Draft(draft),
            // Where it is was not asked yet.
            Survey::OfGroup if way.is_back() && !member.is_at_target() => {
                stayed(&reconciler, &member, way).await
            }
            Survey::OfGroup if lacks_hook => unhooked(&reconciler, &member, way).await,
            Survey::OfGroup if member.is_told => look(&reconciler, &member, way).await,
            Survey::Agreed => Came::Agreed,
            Survey::Told | Survey::OfGroup => Came::Told,
            Survey::NoLever(why) => Came::NoLever(why),
            Survey::Changed => Came::Changed,
            Survey::NotNow { is_refused: true, retry_after } => Came::Refused(retry_after),
            Survey::NotNow { is_refused: false, retry_after } => Came::NotNow(retry_after),
        },
    };
    (member, came)
}

/// Has DPS asked where a member is.
async fn look(reconciler: &Reconciler, member: &PendingMember, way: Way) -> Came {
    let found = reconciler.look(&member.device, member.epoch).await;
    match found.finding {
        Finding::Changed => Came::Changed,
        Finding::Confirmed if member.is_at_target() && !way.is_back() => Came::Agreed,
        Finding::NotVerified { cause: Cause::NoAccess, .. } => Came::Refused(found.again_after),
        Finding::NotVerified { cause: Cause::Nonsense, .. } => Came::NoLever(UNREADABLE.to_owned()),
        Finding::NotVerified { .. } if !found.again_after.is_zero() => Came::NotNow(found.again_after),
        Finding::Negative { kind: Absence::Unknown, .. } => Came::Unsent(UNKNOWN),
        Finding::Negative { kind: Absence::Failed, .. } => Came::Blocked(REGISTRATION_FAILED),
        Finding::Negative { kind: Absence::Enrolling, .. } => Came::Blocked(REGISTERING),
        Finding::Drift(drift) if drift.theirs.status == Some(Status::Failed) => {
            Came::Blocked(REGISTRATION_FAILED)
        }
        Finding::Drift(drift) if drift.class != DriftClass::Pending => Came::Blocked(DRIFT),
        _ => Came::Nothing,
    }
}

/// Has DPS asked whether a member has come all the same whom only the hook of its group could send, while none is known to ask.
async fn unhooked(reconciler: &Reconciler, member: &PendingMember, way: Way) -> Came {
    match look(reconciler, member, way).await {
        Came::Nothing | Came::Blocked(_) => Came::Unsent(OF_GROUP),
        came => came,
    }
}

/// Has DPS asked whether a member that may have been told its target is at its source: then it is let go there.
async fn stayed(reconciler: &Reconciler, member: &PendingMember, way: Way) -> Came {
    if way == Way::BackAtOnce {
        return Came::Told;
    }
    let found = reconciler.look(&member.device, member.epoch).await;
    match found.finding {
        Finding::Changed | Finding::Superseded => Came::Changed,
        // It may be on its way to its target.
        Finding::Negative { kind: Absence::Enrolling, .. } => Came::NotNow(found.again_after),
        Finding::NotVerified { .. } => Came::NotNow(found.again_after.max(POLL_INTERVAL)),
        Finding::Confirmed | Finding::Drift(_) | Finding::Negative { .. } => Came::Told,
    }
}

/// What came of asking about one member.
pub(super) enum Came {
    /// Its enrollment has to be written.
    Draft(Box<Draft>),
    /// Its enrollment says where it is to register.
    Told,
    /// DPS has it where the directory has it.
    Agreed,
    /// Its row has changed.
    Changed,
    /// It was told a moment ago.
    Early,
    /// There is no way to have it register where it belongs; why, for people.
    NoLever(String),
    /// As far as is known there is none, and this is why: it has no enrollment of its own.
    Unsent(&'static str),
    /// The device has not arrived, and DPS shows this reason.
    Blocked(&'static str),
    Nothing,
    NotNow(Duration),
    /// The same, for want of a credential that DPS takes.
    Refused(Duration),
}
