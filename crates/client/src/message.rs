//! Traits and helpers for the generated messages.

use std::time::Duration;

use berth_proto::v1;

/// A write request that carries a request ID.
pub trait Mutation: Clone + Send + Sync + 'static {
    /// Empty if not yet set.
    fn request_id(&self) -> &str;
    fn set_request_id(&mut self, id: String);
    /// True for a dry run.
    fn validate_only(&self) -> bool;
}

pub trait HasHeader {
    fn header(&self) -> Option<&v1::ResponseHeader>;
}

impl HasHeader for v1::WhoAmIResponse {
    fn header(&self) -> Option<&v1::ResponseHeader> {
        None
    }
}

macro_rules! impl_mutation {
    ($($request:ident),+ $(,)?) => {$(
        impl Mutation for v1::$request {
            fn request_id(&self) -> &str {
                &self.request_id
            }

            fn set_request_id(&mut self, id: String) {
                self.request_id = id;
            }

            fn validate_only(&self) -> bool {
                self.validate_only
            }
        }
    )+};
}

macro_rules! impl_has_header {
    ($($response:ident),+ $(,)?) => {$(
        impl HasHeader for v1::$response {
            fn header(&self) -> Option<&v1::ResponseHeader> {
                self.header.as_ref()
            }
        }
    )+};
}

impl_mutation!(
    AssignRequest,
    BatchAssignRequest,
    RemoveRequest,
    CreateStampRequest,
    UpdateStampRequest,
    DeleteStampRequest,
    CreateHubRequest,
    UpdateHubRequest,
    DeleteHubRequest,
    CreateScopeRequest,
    UpdateScopeRequest,
    DeleteScopeRequest,
    CreateRouteRequest,
    UpdateRouteRequest,
    DeleteRouteRequest,
    ApplyRequest,
    SetStateRequest,
    ResolveDriftRequest,
    StartSweepRequest,
    CreateMigrationRequest,
    SealMigrationRequest,
    StartMigrationRequest,
    ReleaseWaveRequest,
    PauseMigrationRequest,
    ResumeMigrationRequest,
    CancelMigrationRequest,
    RollBackMigrationRequest,
    CompleteMigrationRequest,
    ForgetMigrationRequest,
    EvacuateRequest,
    StageMigrationStart,
);

impl_has_header!(
    PlanBalanceResponse,
    CreateBalanceResponse,
    GetCostResponse,
    PlanMigrationResponse,
    LookupResponse,
    BatchLookupResponse,
    LookupRouteResponse,
    ReportResponse,
    AssignResponse,
    BatchAssignResponse,
    GetResponse,
    ListResponse,
    RemoveResponse,
    ImportResponse,
    ExportResponse,
    CreateStampResponse,
    GetStampResponse,
    ListStampsResponse,
    UpdateStampResponse,
    DeleteStampResponse,
    CreateHubResponse,
    GetHubResponse,
    ListHubsResponse,
    UpdateHubResponse,
    DeleteHubResponse,
    CreateScopeResponse,
    GetScopeResponse,
    ListScopesResponse,
    UpdateScopeResponse,
    DeleteScopeResponse,
    CreateRouteResponse,
    GetRouteResponse,
    ListRoutesResponse,
    UpdateRouteResponse,
    DeleteRouteResponse,
    ApplyResponse,
    SetStateResponse,
    GetCapacityResponse,
    SuggestPlacementResponse,
    ReconcileDeviceResponse,
    ListDriftResponse,
    ResolveDriftResponse,
    StartSweepResponse,
    GetSweepResponse,
    CancelSweepResponse,
    ResumeAzureWritesResponse,
    GetBudgetResponse,
    GrantOperationsResponse,
    StatusResponse,
    AddLearnerResponse,
    PromoteResponse,
    RemoveNodeResponse,
    TransferLeaderResponse,
    DigestResponse,
    CreateMigrationResponse,
    SealMigrationResponse,
    StartMigrationResponse,
    ReleaseWaveResponse,
    PauseMigrationResponse,
    ResumeMigrationResponse,
    CancelMigrationResponse,
    RollBackMigrationResponse,
    CompleteMigrationResponse,
    ForgetMigrationResponse,
    EvacuateResponse,
    GetMigrationResponse,
    ListMigrationsResponse,
    StageMigrationResponse,
    ListMembersResponse,
);

/// Packs device IDs into one field, each with a one-byte length prefix. Returns `None` if an ID is empty or
/// longer than 255 bytes. No valid device ID is.
pub fn pack_ids<I: AsRef<str>>(ids: impl IntoIterator<Item = I>) -> Option<Vec<u8>> {
    let mut packed = Vec::new();
    for id in ids {
        let id = id.as_ref();
        let length = u8::try_from(id.len()).ok().filter(|length| *length > 0)?;
        packed.push(length);
        packed.extend_from_slice(id.as_bytes());
    }
    Some(packed)
}

pub(crate) fn duration(value: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(value.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(value.subsec_nanos()).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_ids_carry_their_lengths() {
        assert_eq!(pack_ids(["a", "bcd"]).unwrap(), b"\x01a\x03bcd");
        assert_eq!(pack_ids([""]), None);
        assert_eq!(pack_ids(["x".repeat(256)]), None);
    }
}
