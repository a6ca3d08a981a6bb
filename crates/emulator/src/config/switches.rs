//! Switches for Azure behaviour that is undocumented or unconfirmed. Unless noted, the default is the
//! interpretation that gives clients fewer guarantees.

use serde::Deserialize;

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Switches {
    /// Applies to statuses 401, 403, 412 and 429 of the DPS service API. SDKs read the body if it is present.
    pub service_error_body: ErrorBody,
    /// `errorCode` of a DPS 412.
    pub precondition_failed_code: u32,
    /// The error code of a hub during an outage. Its first three digits are the HTTP status.
    pub hub_outage_code: u32,
    /// `errorCode` of a DPS 403.
    pub forbidden_code: u32,
    /// `errorCode` for an unknown operation ID.
    pub operation_not_found_code: u32,
    /// `errorCode` for an oversized bulk request.
    pub too_many_enrollments_code: u32,
    pub write_to_missing: WriteToMissing,
    pub write_without_keys: WriteWithoutKeys,
    pub registration_id_case: IdCase,
    pub bulk_over_limit: BulkOverLimit,
    /// Charges a bulk request one DPS operation per enrollment. Default false, as migration plans assume.
    pub bulk_counts_each_enrollment: bool,
    /// Charges device registrations to the operation limit too. Default false, as migration plans assume.
    pub registrations_count_as_operations: bool,
    /// Page size of a DPS query that does not set one.
    pub query_page_default: usize,
    /// Maximum page size that a query of DPS or a hub can request.
    pub query_page_max: usize,
    pub failed_registration: FailedRegistration,
    /// Reports a registration as `unassigned` after its enrollment's hubs change, until the device registers
    /// again. All evidence suggests that Azure does not do this. Default false.
    pub state_follows_enrollment: bool,
    pub method_missing: MethodMissing,
    /// Accepts a signature over `https://host/` as a signature over `host`. Default false.
    pub accept_scheme_in_resource: bool,
    pub register_while_assigning: RegisterWhileAssigning,
    pub invalid_reprovision_policy: InvalidReprovisionPolicy,
    /// Whether reprovisioning with data migration fails while the old hub is down. Default true.
    pub migrate_needs_old_hub: bool,
    /// Whether reprovisioning with a data reset fails while the old hub is down. Default true.
    pub reset_needs_old_hub: bool,
    /// The newest version that the DPS service API accepts. Unlimited by default.
    pub dps_api_version_max: Option<String>,
    /// Whether TLS verification fails for classic hub hosts in Azure Government and China, as it does for clients that
    /// no longer trust DigiCert Global Root G1. Default false.
    pub distrust_national_classic_hosts: bool,
    /// Makes a hub detach the AMQP link instead of rejecting a message. Oversized, unauthorized and misaddressed
    /// messages are still rejected. Default false.
    pub detach_on_refusal: bool,
    /// Queues messages for a disabled device. If false, the hub reports the device as not found. Default true.
    pub queue_for_disabled_device: bool,
    /// Shows connection states and last activities five minutes late, and neither for an IoT Edge device. Default false.
    pub late_presence: bool,
    /// The ID prefixes of devices that use HTTPS. They show activity, but no connection. None by default.
    pub https_devices: Vec<String>,

    // The defaults below are what Berth assumes. Other values make `berth drill` report a difference.
    /// Top-level fields that an enrollment loses when it is replaced. None by default.
    pub update_drops_fields: Vec<String>,
    /// Whether a device that registers again can change its hub. Default true.
    pub reprovision_changes_hub: bool,
    /// Whether the service API shows a device's new hub in its registration. Default true.
    pub state_follows_move: bool,
    /// Whether reprovisioning with data migration copies the twin. Default true.
    pub migrate_copies_twin: bool,
    /// Whether DPS forgets a device's hub when its registration is deleted. Default true.
    pub delete_forgets_hub: bool,
    /// Whether the DPS service API refuses a stale etag. Default true.
    pub check_etags: bool,
    /// Whether a bulk update does so too. Default true.
    pub check_bulk_etags: bool,
    /// Whether the registration record inside an enrollment has its etag. Default true.
    pub enrollment_shows_record_etag: bool,
    /// Status for an enrollment that names an unlinked hub. Default 400.
    pub unlinked_hub_status: u16,
    /// Status for an unsupported version of the DPS service API. Default 400.
    pub unsupported_version_status: u16,
    pub move_copies_status: MoveCopiesStatus,
    /// Whether an identity update keeps the keys in its body. Default true.
    pub identity_update_keeps_keys: bool,
    /// Whether queries see `statusReason`. Default true.
    pub query_finds_status_reason: bool,
    /// Whether a query can filter on `cloudToDeviceMessageCount`.
    pub query_finds_queues: bool,
    /// Whether a twin shows that its identity is disabled. Default true.
    pub twin_shows_status: bool,
    /// Whether a first registration keeps the twin of an existing identity. Default true.
    pub first_registration_keeps_twin: bool,
    /// Whether a first registration sets the enrollment's keys on an existing identity. Default true.
    pub first_registration_sets_keys: bool,
    /// Whether a move replaces an identity that the new hub already has. Default true.
    pub move_replaces_identity: bool,
    /// Whether the right ServiceConnect may list configurations. If false, no credential may. Default true.
    pub service_lists_configurations: bool,
}

impl Default for Switches {
    fn default() -> Self {
        Self {
            service_error_body: ErrorBody::Envelope,
            precondition_failed_code: 412_001,
            hub_outage_code: 503_001,
            forbidden_code: 403_000,
            operation_not_found_code: 404_203,
            too_many_enrollments_code: 400_205,
            write_to_missing: WriteToMissing::NotFound,
            write_without_keys: WriteWithoutKeys::Regenerate,
            registration_id_case: IdCase::Preserve,
            bulk_over_limit: BulkOverLimit::BadRequest,
            bulk_counts_each_enrollment: false,
            registrations_count_as_operations: false,
            query_page_default: 1_000,
            query_page_max: 1_000,
            failed_registration: FailedRegistration::NotFound,
            state_follows_enrollment: false,
            method_missing: MethodMissing::Nested,
            accept_scheme_in_resource: false,
            register_while_assigning: RegisterWhileAssigning::Conflict,
            invalid_reprovision_policy: InvalidReprovisionPolicy::BadRequest,
            migrate_needs_old_hub: true,
            reset_needs_old_hub: true,
            dps_api_version_max: None,
            distrust_national_classic_hosts: false,
            detach_on_refusal: false,
            queue_for_disabled_device: true,
            late_presence: false,
            https_devices: Vec::new(),
            update_drops_fields: Vec::new(),
            reprovision_changes_hub: true,
            state_follows_move: true,
            migrate_copies_twin: true,
            delete_forgets_hub: true,
            check_etags: true,
            check_bulk_etags: true,
            enrollment_shows_record_etag: true,
            unlinked_hub_status: 400,
            unsupported_version_status: 400,
            move_copies_status: MoveCopiesStatus::Both,
            identity_update_keeps_keys: true,
            query_finds_status_reason: true,
            query_finds_queues: true,
            twin_shows_status: true,
            first_registration_keeps_twin: true,
            first_registration_sets_keys: true,
            move_replaces_identity: true,
            service_lists_configurations: true,
        }
    }
}

/// Which of `status` and `statusReason` DPS copies to a device's new hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveCopiesStatus {
    No,
    Status,
    Both,
}

/// The body of a DPS error response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorBody {
    /// The standard JSON error body.
    Envelope,
    Empty,
}

/// Result of a PUT with `If-Match` for an enrollment that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteToMissing {
    /// 404.
    NotFound,
    /// 412.
    PreconditionFailed,
    Create,
}

/// Result of a PUT that omits the keys of an existing symmetric-key enrollment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteWithoutKeys {
    /// Generates new keys, which invalidates the device's keys.
    Regenerate,
    /// Keeps the stored keys.
    Keep,
    /// 400.
    Refuse,
}

/// Letter case of stored registration IDs. Comparison is always case-insensitive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IdCase {
    /// Keeps the case of the first write.
    Preserve,
    Lower,
    /// Rejects upper case with 400004, as DPS did before 2021.
    RefuseUpper,
}

/// Status for a bulk request with more than ten enrollments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BulkOverLimit {
    /// 400.
    BadRequest,
    /// 413.
    PayloadTooLarge,
}

/// Result of a GET for a registration that has never succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailedRegistration {
    /// 404.
    NotFound,
    /// A registration state with status `failed`.
    State,
}

/// Error format of a direct method call to an unknown device (404001).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MethodMissing {
    /// JSON in `Message`, as for 404103.
    Nested,
    /// `ErrorCode:DeviceNotFound;…` in `Message`, as for registry and twin requests.
    Plain,
}

/// Result of a registration request while an earlier one is pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RegisterWhileAssigning {
    /// 409203.
    Conflict,
    /// Returns the pending operation.
    SameOperation,
}

/// Result of the undocumented policy `updateHubAssignment: false, migrateDeviceData: true`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InvalidReprovisionPolicy {
    /// 400.
    BadRequest,
    /// Treats it as "never reprovision".
    Never,
}
