//! Clients for the service API and the device API of the Device Provisioning Service (DPS).

mod attestation;
mod bulk;
mod device;
mod enrollment;
mod registration;
mod service;

pub use attestation::{Attestation, AttestationKind, SymmetricKey, Tpm};
pub use bulk::{BULK_ITEMS_MAX, BulkError, BulkMode, BulkResult};
pub use device::{Device, POLL_WAIT, POLLS_MAX};
pub use enrollment::{
    AllocationPolicy, Capabilities, CustomAllocation, EnrollmentGroup, IndividualEnrollment,
    InitialProperties, InitialTwin, ProvisioningStatus, ReprovisionPolicy,
};
pub use registration::{
    RegistrationOperation, RegistrationResult, RegistrationState, RegistrationStatus, Substatus,
    SymmetricKeyResult, TpmResult,
};
pub use service::Service;

/// Preferred version of the service API.
pub const SERVICE_API_VERSION: &str = "2026-11-01";
/// Version of the service API for instances that refuse [`SERVICE_API_VERSION`].
pub const FALLBACK_API_VERSION: &str = "2021-10-01";
/// The version that Azure's HTTP device SDKs use.
pub const DEVICE_API_VERSION: &str = "2019-03-31";
/// Device API host shared by all instances. The ID scope in the path selects the instance.
pub const GLOBAL_HOST: &str = "global.azure-devices-provisioning.net";
