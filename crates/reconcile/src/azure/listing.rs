//! Pages of Azure's listings. Rows can be stale, so only a row that is newer than a mapping may move its device.

use std::sync::Arc;

use berth_core::member_check::EnrollmentPolicy;
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration};
use berth_core::{DeviceId, HubName, RegistrationId};
use xxhash_rust::xxh3::xxh3_64;

use super::twins::TwinValues;

/// Requested page size. IoT Hub allows at most 1,000. DPS documents no limit and may return fewer rows.
pub const PAGE_ROWS: u32 = 1_000;

/// The page size that estimates assume. IoT Hub documents it, and users report it for DPS.
pub const EXPECTED_PAGE_ROWS: u64 = 100;

/// Maximum rows of one listing in a sweep: ten times the largest hub (IoT Hub, quotas).
pub const ROWS_MAX: usize = 10_000_000;

/// Maximum pages of one scan for registration IDs: twice those of a full DPS instance.
pub const PAGES_MAX: u32 = 20_000;

/// Maximum enrollment groups. DPS allows 100 per attestation type (DPS, quotas and limits).
pub const GROUPS_MAX: usize = 1_000;

/// Hashes an ID without its case, which DPS ignores.
pub fn id_hash(id: &str) -> u64 {
    xxh3_64(id.to_ascii_lowercase().as_bytes())
}

/// An opaque continuation token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor(pub String);

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing<T> {
    /// In no particular order.
    pub rows: Vec<T>,
    /// Number of rows that could not be parsed. A device that is absent from `rows` may be one of them.
    pub malformed: usize,
    /// `None` on the last page.
    pub next: Option<Cursor>,
}

/// An individual enrollment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnrollmentRow {
    pub registration: RegistrationId,
    pub device: DeviceId,
    pub is_disabled: bool,
    pub policy: EnrollmentPolicy,
    /// The registration state, which DPS usually omits from query results (DPS REST API, query).
    pub state: Option<ObservedRegistration>,
}

impl EnrollmentRow {
    pub(crate) fn ids(&self) -> (DeviceId, RegistrationId) {
        (self.device.clone(), self.registration.clone())
    }
}

/// An enrollment group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupRow {
    pub name: String,
    pub is_disabled: bool,
    pub updated: Option<berth_core::Timestamp>,
    pub initial_twin: Arc<TwinValues>,
    /// The fields that an update with `az` erases, because its API version lacks them.
    pub newer_fields: Vec<String>,
    pub allocation_policy: Option<String>,
    pub policy: EnrollmentPolicy,
}

/// The hubs and the allocation policy of a DPS instance, as Azure spells them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Allocation {
    pub links: Vec<String>,
    /// A Device Registry namespace can link further hubs.
    pub is_partial: bool,
    pub policy: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistrationRow {
    pub registration: RegistrationId,
    pub device: DeviceId,
    pub state: ObservedRegistration,
    /// The hub that the record names, even if the last registration failed.
    pub recorded_hub: Option<HubName>,
}

/// An identity in a hub's registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityRow {
    pub device: DeviceId,
    pub identity: ObservedIdentity,
}
