//! The operations that the reconciler needs from Azure. They form a trait so that tests can script the responses.

use std::time::Duration;

use berth_azure::dps::{AttestationKind, IndividualEnrollment, RegistrationState, Substatus};
use berth_azure::hub::{self, Twin};
use berth_azure::id::{self, Etag};
use berth_consensus::fence::{FenceError, WritePermit};
use berth_core::member_check::EnrollmentPolicy;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_core::{DeviceId, HubName, RegistrationId, Scope, Timestamp};
use futures_util::future::BoxFuture;

use super::errors::{AzureApiError, unless_missing};
use super::listing::{Cursor, EnrollmentRow, GroupRow, IdentityRow, Listing, RegistrationRow};

/// Maximum enrollments per bulk request (DPS REST API, bulk enrollment operations).
pub const BULK_WRITE_MAX: usize = 10;

pub type AzureApiFuture<'a, T> = BoxFuture<'a, Result<T, AzureApiError>>;

/// Returns a permit for one write that starts immediately.
pub type MayWrite<'a> = dyn Fn() -> Result<WritePermit, FenceError> + Send + Sync + 'a;

/// Calls to DPS and hubs. A call that a mock does not implement fails.
///
/// A call must end within seconds and keep secrets out of its errors. It sends at most one request, because the
/// caller has charged the budget for one. As an exception, a request that DPS refuses for its API version or for a
/// hub's host name is repeated with the alternative.
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait AzureApi: Send + Sync + 'static {
    /// The state in [`Self::read_registration`]. A mock can script it without a whole record.
    fn registration<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> AzureApiFuture<'a, Option<ObservedRegistration>> {
        Box::pin(async move { Ok(self.read_registration(scope, id).await?.map(|record| record.state)) })
    }

    /// The state in [`Self::read_enrollment`], for the same purpose.
    fn enrollment<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> AzureApiFuture<'a, Option<ObservedRegistration>> {
        Box::pin(async move { Ok(self.read_enrollment(scope, id).await?.map(|record| record.state)) })
    }

    /// Reads a whole identity, with its keys. Returns `None` if the hub does not find the device.
    fn read_identity<'a>(
        &'a self,
        hub: &'a HubName,
        device: &'a id::DeviceId,
    ) -> AzureApiFuture<'a, Option<hub::Identity>> {
        Box::pin(async move { unless_missing(self.hub_service(hub).await?.identity(device).await) })
    }

    /// Returns `None` if the hub does not find the device.
    fn count_modules<'a>(
        &'a self,
        hub: &'a HubName,
        device: &'a id::DeviceId,
    ) -> AzureApiFuture<'a, Option<usize>> {
        Box::pin(async move { unless_missing(self.hub_service(hub).await?.count_modules(device).await) })
    }

    /// Returns `None` if the hub does not find the device.
    fn twin<'a>(&'a self, hub: &'a HubName, device: &'a id::DeviceId) -> AzureApiFuture<'a, Option<Twin>> {
        Box::pin(async move { unless_missing(self.hub_service(hub).await?.twin(device).await) })
    }

    /// Reads a whole individual enrollment, for a later write.
    fn read_enrollment<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> AzureApiFuture<'a, Option<EnrollmentRecord>> {
        unsupported("enrollments")
    }

    /// Adds the symmetric keys to `record`. Reads omit them, but a write replaces the whole enrollment.
    fn read_keys<'a>(&'a self, scope: &'a Scope, record: &'a mut EnrollmentRecord) -> AzureApiFuture<'a, ()> {
        unsupported("keys")
    }

    /// Points each enrollment at its hub if its etag is unchanged. Calls `permit` immediately before each request, and
    /// ends the request within the permit's time limit.
    fn write_enrollments<'a>(
        &'a self,
        scope: &'a Scope,
        changes: Vec<(EnrollmentRecord, HubName)>,
        method: WriteMethod,
        permit: &'a MayWrite<'a>,
    ) -> AzureApiFuture<'a, SkippedWrites> {
        unsupported("writes")
    }

    /// Writes one enrollment under its etag, or creates one that has none. Returns false if DPS has another version.
    /// Calls `permit` as [`Self::write_enrollments`] does.
    fn put_enrollment<'a>(
        &'a self,
        scope: &'a Scope,
        enrollment: &'a IndividualEnrollment,
        permit: &'a MayWrite<'a>,
    ) -> AzureApiFuture<'a, bool> {
        unsupported("writes")
    }

    /// Reads a whole registration record, for a later deletion. Returns `None` if DPS has none.
    fn read_registration<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> AzureApiFuture<'a, Option<RegistrationRecord>> {
        unsupported("registration records")
    }

    /// Deletes a registration record, and returns false if it has changed since the read. Calls `permit` as
    /// [`Self::write_enrollments`] does.
    fn delete_registration<'a>(
        &'a self,
        scope: &'a Scope,
        record: &'a RegistrationRecord,
        permit: &'a MayWrite<'a>,
    ) -> AzureApiFuture<'a, bool> {
        unsupported("deletions")
    }

    /// Calls a direct method without a payload.
    fn invoke_method<'a>(
        &'a self,
        hub: &'a HubName,
        device: &'a DeviceId,
        method: &'a str,
    ) -> AzureApiFuture<'a, ()> {
        unsupported("direct methods")
    }

    /// Sets a desired property in the device twin. The write starts immediately and ends `within` the given time.
    fn set_desired_property<'a>(
        &'a self,
        hub: &'a HubName,
        device: &'a DeviceId,
        (property, value): (&'a str, &'a str),
        within: Duration,
    ) -> AzureApiFuture<'a, ()> {
        unsupported("twins")
    }

    /// Returns true if the configuration names a credential for the hub, whether or not it works.
    fn has_hub_credential(&self, hub: &HubName) -> bool {
        true
    }

    /// Returns a client for calls that need whole identities or twins. It makes no call itself.
    fn hub_service<'a>(&'a self, hub: &'a HubName) -> AzureApiFuture<'a, hub::Service> {
        unsupported("hub calls")
    }

    /// Lists individual enrollments.
    fn enrollments<'a>(
        &'a self,
        scope: &'a Scope,
        cursor: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<EnrollmentRow>> {
        unsupported("listings")
    }

    /// Lists enrollment groups.
    fn groups<'a>(
        &'a self,
        scope: &'a Scope,
        cursor: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<GroupRow>> {
        unsupported("listings")
    }

    fn registrations<'a>(
        &'a self,
        scope: &'a Scope,
        group: &str,
        cursor: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<RegistrationRow>> {
        unsupported("listings")
    }

    fn identities<'a>(
        &'a self,
        hub: &'a HubName,
        cursor: Option<&Cursor>,
    ) -> AzureApiFuture<'a, Listing<IdentityRow>> {
        unsupported("listings")
    }
}

fn unsupported<'a, T>(feature: &'static str) -> AzureApiFuture<'a, T> {
    Box::pin(async move { Err(AzureApiError::NoAccess(format!("this api does not support {feature}"))) })
}

/// An individual enrollment as DPS returned it.
#[derive(Debug)]
pub struct EnrollmentRecord {
    pub registration: RegistrationId,
    pub state: ObservedRegistration,
    pub policy: EnrollmentPolicy,
    /// The complete enrollment with its etag. A mock has none.
    pub body: Option<Box<IndividualEnrollment>>,
}

impl EnrollmentRecord {
    pub(crate) fn etag(&self) -> Option<&Etag> {
        self.body.as_ref()?.etag.as_ref()
    }

    /// Returns false if the registration or the enrollment names another device.
    pub fn belongs_to(&self, device: &DeviceId) -> bool {
        if let ObservedRegistration::Assigned { device: named, .. } = &self.state {
            return named == device;
        }
        let named = self.body.as_ref().and_then(|body| body.device_id.as_ref());
        named.is_none_or(|named| named.as_str() == device.as_str())
    }

    /// Returns the hub in the registration record, whatever the state of the registration or the enrollment.
    pub fn recorded_hub(&self) -> Option<HubName> {
        if let ObservedRegistration::Assigned { hub, .. } = &self.state {
            return Some(hub.clone());
        }
        recorded_hub(self.body.as_ref()?.registration_state.as_ref()?)
    }

    /// Returns the embedded registration record, if it is settled and a deletion can name its etag.
    pub fn embedded_record(&self) -> Option<RegistrationRecord> {
        let is_settled =
            matches!(self.state, ObservedRegistration::Assigned { .. } | ObservedRegistration::Failed { .. });
        let body = self.body.as_ref()?.registration_state.as_ref()?;
        if !is_settled || body.etag.is_none() {
            return None;
        }
        let body = Box::new(body.clone());
        Some(RegistrationRecord { state: self.state.clone(), id: self.registration.clone(), body })
    }

    pub fn needs_keys(&self) -> bool {
        self.body.as_ref().is_some_and(|body| body.attestation.kind == AttestationKind::SymmetricKey)
    }
}

/// A registration record as DPS returned it.
#[derive(Debug, Clone)]
pub struct RegistrationRecord {
    pub state: ObservedRegistration,
    pub(crate) id: RegistrationId,
    pub(crate) body: Box<RegistrationState>,
}

impl RegistrationRecord {
    /// Returns the hub that the record names, even if the last registration failed.
    pub fn recorded_hub(&self) -> Option<HubName> {
        recorded_hub(&self.body)
    }

    /// Returns the time of the first registration since the record was last deleted.
    pub fn created(&self) -> Option<Timestamp> {
        crate::timestamp(self.body.created_date_time_utc)
    }

    /// Returns true if DPS has brought a twin along to the record's hub, or has reset it.
    pub fn has_replaced_twin(&self) -> bool {
        matches!(self.body.substatus, Some(Substatus::Migrated | Substatus::Reset))
    }

    /// Returns false if the record names another device.
    pub fn belongs_to(&self, device: &DeviceId) -> bool {
        self.body.device_id.as_ref().is_none_or(|named| named.as_str() == device.as_str())
    }
}

pub(super) fn recorded_hub(state: &RegistrationState) -> Option<HubName> {
    HubName::parse(state.assigned_hub.as_ref()?.as_str()).ok()
}

/// The DPS operation that writes a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteMethod {
    /// For exactly one enrollment. Its errors are more detailed.
    Put,
    /// For up to [`BULK_WRITE_MAX`] enrollments.
    Bulk,
}

impl WriteMethod {
    pub fn metric_label(self) -> &'static str {
        match self {
            Self::Put => "put enrollment",
            Self::Bulk => "bulk enrollments",
        }
    }
}

/// The exceptions in an otherwise successful batch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SkippedWrites {
    /// The etag has changed or the outcome is unknown. The caller must read these again.
    pub changed: Vec<RegistrationId>,
    pub refused: Vec<RefusedWrite>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedWrite {
    pub registration: RegistrationId,
    /// Azure's status and text.
    pub problem: String,
    /// DPS rejects the new content, so a retry would fail too.
    pub is_final: bool,
    /// DPS has failed or throttled this item, and has not judged it.
    pub is_temporary: bool,
}

pub fn observe_identity(identity: &hub::Identity) -> ObservedIdentity {
    observe_status(identity.is_enabled(), identity.status_reason.as_deref())
}

pub fn observe_status(is_enabled: bool, reason: Option<&str>) -> ObservedIdentity {
    match reason {
        Some(hub::MOVE_MARKER) => ObservedIdentity::Marked,
        _ if is_enabled => ObservedIdentity::Enabled,
        _ => ObservedIdentity::Disabled,
    }
}

pub fn twin_identity(twin: &Twin) -> ObservedIdentity {
    observe_status(twin.is_enabled(), twin.status_reason.as_deref())
}

pub(crate) fn registry_identity(identity: &hub::Identity) -> ObservedIdentity {
    observe_status(identity.is_enabled(), identity.status_reason.as_deref())
}
