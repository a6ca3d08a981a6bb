//! What the reconciler asks of Azure. A trait, so that a test can script the answers.

use std::time::Duration;

use berth_azure::dps::IndividualEnrollment;
use berth_core::reconcile::{IdentitySeen, RegistrationSeen};
use berth_core::{DeviceId, HubName, RegistrationId, Scope};
use futures_util::future::BoxFuture;

use super::listing::{Cursor, EnrollmentRow, IdentityRow, Listing, RegistrationRow};
use crate::fence::{NoWrite, WriteLeave};

/// Answers to one question each.
///
/// What an authority does not answer, it refuses: nothing then follows from it.
///
/// Obligations: each call sends at most one request, as its caller has taken leave from a budget for exactly one; it
/// ends by itself within some seconds; no error tells a secret. As an exception, a request that DPS refuses for its API
/// version or for a hub's host name is repeated with the alternative.
pub trait Authority: Send + Sync + 'static {
    /// How DPS has a registration; `None` where it has no record of one.
    fn registration<'a>(
        &'a self,
        _scope: &'a Scope,
        _id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<RegistrationSeen>, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("registrations"))))
    }

    /// What an enrollment of its own says of a device; `None` where there is none.
    fn enrollment<'a>(
        &'a self,
        _scope: &'a Scope,
        _id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<RegistrationSeen>, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("enrollments"))))
    }

    /// How a hub's registry has a device.
    fn identity<'a>(
        &'a self,
        _hub: &'a HubName,
        _device: &'a DeviceId,
    ) -> BoxFuture<'a, Result<IdentitySeen, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("identities"))))
    }

    /// Has a device assigned to this hub when it registers again: its own enrollment is rewritten, if it is as it was read.
    /// Sends up to [`ENFORCE_READS`] requests, one after the other, and then one that writes: this only with leave that was
    /// asked for right before it, and within the time that this leaves.
    fn enforce<'a>(
        &'a self,
        _scope: &'a Scope,
        _id: &'a RegistrationId,
        _hub: &'a HubName,
        _leave: &'a MayWrite<'a>,
    ) -> BoxFuture<'a, Result<Enforced, Trouble>> {
        Box::pin(std::future::ready(Err(Trouble::NoAccess("this authority changes nothing".to_owned()))))
    }

    /// An enrollment of its own, so that it may be written again; `None` where the device has none.
    fn enrolled<'a>(
        &'a self,
        _scope: &'a Scope,
        _id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<Enrolled>, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("enrollments"))))
    }

    /// The enrollment with its symmetric keys, which reads leave out and a write has to give.
    fn keys<'a>(
        &'a self,
        _scope: &'a Scope,
        _enrolled: Enrolled,
    ) -> BoxFuture<'a, Result<Enrolled, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("keys"))))
    }

    /// Has up to [`BULK_WRITE_MAX`] devices assigned to these hubs when they register again: those of their enrollments that
    /// are as they were read. Sends one request, with leave that was asked for right before it, and within the time that
    /// this leaves.
    fn rewrite<'a>(
        &'a self,
        _scope: &'a Scope,
        _changes: Vec<(Enrolled, HubName)>,
        _leave: &'a MayWrite<'a>,
    ) -> BoxFuture<'a, Result<Rewritten, Trouble>> {
        Box::pin(std::future::ready(Err(Trouble::NoAccess("this authority changes nothing".to_owned()))))
    }

    /// Calls a direct method without a payload, of a device that is connected to this hub.
    fn nudge<'a>(
        &'a self,
        _hub: &'a HubName,
        _device: &'a DeviceId,
        _method: &'a str,
    ) -> BoxFuture<'a, Result<(), Trouble>> {
        Box::pin(std::future::ready(Err(Trouble::NoAccess("this authority calls no methods".to_owned()))))
    }

    /// Sets a desired property in the twin that a device has at this hub to a text; begins at once, and ends within this time.
    fn want<'a>(
        &'a self,
        _hub: &'a HubName,
        _device: &'a DeviceId,
        (_property, _value): (&'a str, &'a str),
        _within: Duration,
    ) -> BoxFuture<'a, Result<(), Trouble>> {
        Box::pin(std::future::ready(Err(Trouble::NoAccess("this authority writes no twins".to_owned()))))
    }

    /// How many messages wait for a device on this hub; `None` where the hub does not have it, or does not tell.
    fn messages<'a>(
        &'a self,
        _hub: &'a HubName,
        _device: &'a DeviceId,
    ) -> BoxFuture<'a, Result<Option<u64>, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("messages"))))
    }

    /// A page of the enrollments of single devices. Where an authority offers no listings, nothing is swept.
    fn enrollments<'a>(
        &'a self,
        _scope: &'a Scope,
        _from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<EnrollmentRow>, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("listings"))))
    }

    /// A page of the names of enrollment groups.
    fn groups<'a>(
        &'a self,
        _scope: &'a Scope,
        _from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<String>, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("listings"))))
    }

    /// A page of the registrations of an enrollment group.
    fn registrations<'a>(
        &'a self,
        _scope: &'a Scope,
        _group: &str,
        _from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<RegistrationRow>, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("listings"))))
    }

    /// A page of the identities in a hub's registry.
    fn identities<'a>(
        &'a self,
        _hub: &'a HubName,
        _from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<IdentityRow>, Trouble>> {
        Box::pin(std::future::ready(Err(says_nothing_of("listings"))))
    }
}

fn says_nothing_of(what: &str) -> Trouble {
    Trouble::NoAccess(format!("this authority says nothing of {what}"))
}

/// Requests that [`Authority::enforce`] may send before it writes: the enrollment and its keys.
pub const ENFORCE_READS: u64 = 2;
/// Requests by which it writes: the enrollment.
pub const ENFORCE_WRITES: u64 = 1;

/// Gives leave for one write to Azure that starts at once.
pub type MayWrite<'a> = dyn Fn() -> Result<WriteLeave, NoWrite> + Send + Sync + 'a;

/// What came of making DPS follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Enforced {
    /// The enrollment was rewritten.
    Written,
    /// It named this hub already, and no other.
    Already,
    /// Somebody else changed it meanwhile. Nothing was written.
    Changed,
    /// It was not the time to write. Nothing was.
    Fenced(NoWrite),
    /// It is not a matter of this device's enrollment; why, for people.
    NoLever(&'static str),
}

/// Most enrollments that are rewritten together (DPS REST API, bulk enrollment operations).
pub const BULK_WRITE_MAX: usize = 10;

/// An enrollment as it was read, to be written again.
#[derive(Debug)]
pub struct Enrolled {
    /// Its name.
    pub registration: RegistrationId,
    /// How the device is registered, or that it never was.
    pub seen: RegistrationSeen,
    /// What of it decides where the device is assigned.
    pub shape: Shape,
    /// All of it.
    pub(super) body: Option<Box<IndividualEnrollment>>,
}

impl Enrolled {
    /// One without a body, of an authority that has none to write.
    pub fn new(registration: RegistrationId, seen: RegistrationSeen, shape: Shape) -> Self {
        Self { registration, seen, shape, body: None }
    }

    /// Returns false if the registration or the enrollment names another device.
    pub(super) fn belongs_to(&self, device: &DeviceId) -> bool {
        if let RegistrationSeen::Assigned { device: named, .. } = &self.seen {
            return named == device;
        }
        let named = self.body.as_ref().and_then(|body| body.device_id.as_ref());
        named.is_none_or(|named| named.as_str() == device.as_str())
    }
}

/// What of an enrollment decides where its device is assigned.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Shape {
    /// The hubs that it names; none means all that are linked.
    pub hubs: Vec<HubName>,
    /// Whether it says so in the way that Berth writes it: by a list, and with the static policy.
    pub is_static: bool,
    /// Whether a webhook chooses the hub.
    pub asks_webhook: bool,
    /// Whether the device stays where it is once it was assigned.
    pub keeps_hub: bool,
    /// Whether the reprovisioning policy is unset. Devices with old SDKs then stay on their hub.
    pub lacks_policy: bool,
    /// Whether it has symmetric keys, which a write has to give.
    pub has_keys: bool,
}

/// By what an enrollment can be made to assign its device to a hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lever {
    /// It does so already.
    Already,
    /// It has to be written.
    Write,
    /// Its webhook has to answer so.
    Webhook,
    /// Nothing; why, for people.
    None(&'static str),
}

impl Shape {
    /// By what it can be made to assign its device to this hub alone.
    pub fn lever(&self, hub: &HubName) -> Lever {
        // A webhook is offered no other hub then (DPS, custom allocation).
        if self.keeps_hub {
            return Lever::None("its re-provisioning policy keeps it where it is");
        }
        if self.asks_webhook {
            return Lever::Webhook;
        }
        let names_it_alone = self.only_hub().is_some_and(|named| named.same_hub(hub));
        if names_it_alone && self.is_static && !self.lacks_policy { Lever::Already } else { Lever::Write }
    }

    /// Whether it names one hub, and that is none of these: somebody has decided otherwise.
    pub fn is_elsewhere(&self, hubs: [&HubName; 2]) -> bool {
        self.only_hub().is_some_and(|named| !hubs.iter().any(|hub| named.same_hub(hub)))
    }

    /// Returns the hub if all listed host names address the same one.
    fn only_hub(&self) -> Option<&HubName> {
        self.hubs.first().filter(|first| self.hubs.iter().all(|hub| hub.same_hub(first)))
    }
}

/// What came of rewriting several enrollments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rewritten {
    /// They were, but for some.
    AllBut {
        /// Somebody else has changed these since they were read.
        changed: Vec<RegistrationId>,
        /// DPS does not take these as they would have to be.
        refused: Vec<RegistrationId>,
    },
    /// It was not the time to write. Nothing was.
    Fenced(NoWrite),
}

/// Why there is no answer. The directory stands in each case.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Trouble {
    /// Azure has too much to do.
    #[error("Azure throttles: {problem}")]
    Throttled {
        /// What Azure said.
        problem: String,
        /// How long it asked to be left alone.
        retry_after: Option<Duration>,
    },
    /// Azure cannot be reached, or failed.
    #[error("Azure is away: {0}")]
    Away(String),
    /// The answer is not what such an answer must be.
    #[error("Azure's answer makes no sense: {0}")]
    Nonsense(String),
    /// There is no credential for this, or Azure does not take it.
    #[error("Azure may not be asked: {0}")]
    NoAccess(String),
}

impl Trouble {
    /// Its name in metrics.
    pub(crate) fn outcome(&self) -> &'static str {
        match self {
            Self::Throttled { .. } => "throttled",
            Self::Away(_) => "away",
            Self::Nonsense(_) => "nonsense",
            Self::NoAccess(_) => "no_access",
        }
    }
}
