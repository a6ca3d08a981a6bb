//! Making DPS follow: a device's own enrollment is rewritten so that the device is assigned to the directory's hub when it
//! registers again. Until it does, the two stay in disagreement.

use std::time::Duration;

use berth_core::reconcile::Why;
use berth_core::{DeviceId, Epoch, Scope};

use super::ask::NoAnswer;
use super::authority::{ENFORCE_READS, ENFORCE_WRITES, Enforced};
use super::instruct::Says;
use super::{Finding, Found, Inner, RETRY_DELAY, Reconciler};
use crate::fence::NoWrite;

/// What came of making DPS follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Enforcement {
    /// The enrollment was rewritten.
    Written,
    /// It says so already: the device has only to register.
    Already,
    /// There is no way; why, for people.
    NoLever(String),
    /// It could not be done now.
    NotNow {
        /// What stood in the way.
        problem: String,
        /// When to try again.
        retry_after: Duration,
    },
}

impl Reconciler {
    /// Makes DPS follow the directory over a device, at this epoch.
    pub async fn enforce(&self, device: &DeviceId, epoch: Epoch) -> Enforcement {
        match self.inner.leading_term() {
            Some(term) => self.inner.enforce(term, device, epoch).await,
            None => not_now("the leadership changed", RETRY_DELAY),
        }
    }
}

impl Inner {
    /// As [`Reconciler::enforce`], in one term. At most one write takes effect for a device and epoch: this term remembers
    /// it, and another one finds the enrollment written.
    pub(super) async fn enforce(&self, term: u64, device: &DeviceId, epoch: Epoch) -> Enforcement {
        let query = match self.device_query(term, Why::Sweep, device, epoch) {
            Ok(query) => query,
            Err(found) => return not_done(found),
        };
        let hub = query.snapshot.migrations().hub_to_register_at(&query.mapping);
        let hub = hub.filter(|hub| query.scope.linked_hubs.contains(hub));
        let Some(hub) = hub.and_then(|no| query.snapshot.topology().hub(no)) else {
            let problem = "the device has no hub that its scope is linked to; link it first";
            return Enforcement::NoLever(problem.to_owned());
        };
        if query.way.is_some() && query.mapping.member.is_some_and(|member| !member.is_told) {
            // What may have been told is taken back when its migration is rolled back, and only that.
            return not_now("the device is in a migration, which has not told DPS of it yet", RETRY_DELAY);
        }
        let now_ms = self.clock.now_ms();
        let done = self.with_term(term, |state| state.enforced.get(device, epoch, now_ms)).flatten();
        if done.is_some_and(|(known, _)| known == (hub.no, Says::Hub)) {
            return Enforcement::Already;
        }
        let scope = &query.scope;
        // Nobody reads what may not be written then.
        if let Err(no_write) = self.fence.leave(term) {
            return fenced(no_write);
        }
        if let Err(no_answer) = self.leave_to_enforce(term, scope) {
            return not_done(no_answer.told().0);
        }
        // The enrollment's etag says that nobody wrote it since it was read, and this that it says what is to be.
        let leave = || match self.still_goes_to(hub.no, device, epoch) {
            true => self.fence.leave(term),
            false => Err(NoWrite::Overtaken),
        };
        self.with_term(term, |state| state.enforced.remove(device));
        let enforced = match self.authority.enforce(scope, &query.registration, &hub.name, &leave).await {
            Ok(enforced) => {
                let is_fenced = matches!(enforced, Enforced::Fenced(_));
                self.metrics.called("put enrollment", if is_fenced { "fenced" } else { "ok" });
                enforced
            }
            Err(trouble) => {
                let wait = self.troubled(term, scope, "put enrollment", &trouble);
                return not_now(trouble, wait);
            }
        };
        let enforcement = match enforced {
            Enforced::Written => Enforcement::Written,
            Enforced::Already => Enforcement::Already,
            Enforced::NoLever(why) => return Enforcement::NoLever(why.to_owned()),
            Enforced::Fenced(no_write) => return fenced(no_write),
            Enforced::Changed => {
                return not_now("somebody else changed the enrollment meanwhile", RETRY_DELAY);
            }
        };
        self.keep_lever(term, (device, hub.no), epoch, Says::Hub);
        enforcement
    }

    /// Leave for all that one enrollment may take.
    fn leave_to_enforce(&self, term: u64, scope: &Scope) -> Result<(), NoAnswer> {
        let (name, operation, rates) = (scope.name.as_str(), "put enrollment", self.at_for_writes(scope));
        self.take_leave(term, &rates, ENFORCE_WRITES, name, operation)?;
        let reads = self.take_leave(term, &rates[..1], ENFORCE_READS, name, operation);
        if reads.is_err() {
            self.with_term(term, |state| state.budgets.refund(&rates));
        }
        reads
    }
}

fn fenced(no_write: NoWrite) -> Enforcement {
    not_now(no_write, no_write.retry_after())
}

fn not_now(problem: impl ToString, retry_after: Duration) -> Enforcement {
    not_done(Found::not_verified(problem, retry_after))
}

fn not_done(found: Found) -> Enforcement {
    match found.finding {
        Finding::NotVerified { problem, .. } if found.again_after.is_zero() => Enforcement::NoLever(problem),
        Finding::NotVerified { problem, .. } => {
            Enforcement::NotNow { problem, retry_after: found.again_after }
        }
        _ => Enforcement::NotNow {
            problem: "the device changed meanwhile".to_owned(),
            retry_after: RETRY_DELAY,
        },
    }
}
