//! The methods of `berth.v1`, as their callers see them. The client and the HTTP API share this table.

use std::any::Any;

use prost::Message;

use crate::v1;

/// gRPC's default limit for a received message.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a batch lookup's response. 10,000 rows take far less.
const BATCH_RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum size of a page, report or export message. It fits 10,000 devices with all their labels.
pub const PAGE_BYTES_MAX: usize = 32 << 20;

/// Determines where a client sends a call, and when it may retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Any node serves it, and a retry is safe.
    Read,
    /// A read that is also sent to a second node if the first is slow.
    Lookup,
    /// Only the leader serves it, and a retry is safe.
    Leader,
    /// The leader applies it once for each request ID.
    Write,
    /// Only the leader serves it. It has no request ID, so a retry is safe only if the attempt had no effect.
    Admin,
}

/// Describes a unary method.
#[derive(Debug, Clone, Copy)]
pub struct MethodInfo {
    pub path: &'static str,
    pub kind: Kind,
    /// Identifies the call in traces, for example `LookupRequest`.
    pub request_type: &'static str,
    pub request_bytes_max: usize,
    pub response_bytes_max: usize,
}

impl MethodInfo {
    const fn new(path: &'static str, kind: Kind, request_type: &'static str) -> Self {
        Self {
            path,
            kind,
            request_type,
            request_bytes_max: usize::MAX,
            response_bytes_max: MESSAGE_BYTES_MAX,
        }
    }
}

/// A request message and the unary method that takes it.
pub trait Method: Message + Clone + 'static {
    const INFO: MethodInfo;
    type Response: Message + Default + HasHeader;

    /// Returns the request ID and `validate_only` of a [`Kind::Write`].
    fn write_fields(&mut self) -> Option<(&mut String, bool)> {
        None
    }
}

/// A response.
pub trait HasHeader: Any + Send + Sync {
    fn header(&self) -> Option<&v1::ResponseHeader> {
        None
    }
}

/// Makes unary calls. Code that is generic over it works with both the client and the HTTP API.
pub trait Caller: Sync {
    type Error;

    fn call<M: Method>(&self, request: M) -> impl Future<Output = Result<M::Response, Self::Error>> + Send;

    /// Returns the error for a response that lacks `part`.
    fn missing(part: &str) -> Self::Error;
}

macro_rules! has_header {
    ($response:ident) => {
        impl HasHeader for v1::$response {
            fn header(&self) -> Option<&v1::ResponseHeader> {
                self.header.as_ref()
            }
        }
    };
    ($response:ident no_header) => {
        impl HasHeader for v1::$response {}
    };
}

macro_rules! write_fields {
    (Write) => {
        fn write_fields(&mut self) -> Option<(&mut String, bool)> {
            Some((&mut self.request_id, self.validate_only))
        }
    };
    ($other:ident) => {};
}

macro_rules! methods {
    ($($service:ident {$(
        $kind:ident $method:ident($request:ident) -> $response:ident $({ $limit:ident: $bytes:expr })? $([$header:ident])?;
    )+})+) => {
        $($(
            impl Method for v1::$request {
                const INFO: MethodInfo = MethodInfo {
                    $($limit: $bytes,)?
                    ..MethodInfo::new(
                        concat!("/berth.v1.", stringify!($service), "/", stringify!($method)),
                        Kind::$kind,
                        stringify!($request),
                    )
                };
                type Response = v1::$response;

                write_fields!($kind);
            }

            has_header!($response $($header)?);
        )+)+

        #[cfg(test)]
        const TABLE: &[(MethodInfo, &str)] = &[$($((<v1::$request as Method>::INFO, stringify!($response)),)+)+];
    };
}

methods! {
    AccessService {
        Read WhoAmI(WhoAmIRequest) -> WhoAmIResponse [no_header];
    }
    ClusterService {
        Read Status(StatusRequest) -> StatusResponse;
        Admin AddLearner(AddLearnerRequest) -> AddLearnerResponse;
        Admin Promote(PromoteRequest) -> PromoteResponse;
        Admin RemoveNode(RemoveNodeRequest) -> RemoveNodeResponse;
        Admin TransferLeader(TransferLeaderRequest) -> TransferLeaderResponse;
        Read Digest(DigestRequest) -> DigestResponse;
    }
    DeviceService {
        Write Assign(AssignRequest) -> AssignResponse;
        Write BatchAssign(BatchAssignRequest) -> BatchAssignResponse { request_bytes_max: MESSAGE_BYTES_MAX };
        Read Get(GetRequest) -> GetResponse;
        Read List(ListRequest) -> ListResponse { response_bytes_max: PAGE_BYTES_MAX };
        Write Remove(RemoveRequest) -> RemoveResponse;
    }
    DoctorService {
        Admin Diagnose(DiagnoseRequest) -> DiagnoseResponse [no_header];
    }
    DriftService {
        Leader GetDriftSummary(GetDriftSummaryRequest) -> GetDriftSummaryResponse;
    }
    FleetService {
        Leader PlanBalance(PlanBalanceRequest) -> PlanBalanceResponse { response_bytes_max: PAGE_BYTES_MAX };
        Admin CreateBalance(CreateBalanceRequest) -> CreateBalanceResponse { response_bytes_max: PAGE_BYTES_MAX };
        Leader GetCost(GetCostRequest) -> GetCostResponse { response_bytes_max: PAGE_BYTES_MAX };
    }
    LookupService {
        Lookup Lookup(LookupRequest) -> LookupResponse;
        Lookup BatchLookup(BatchLookupRequest) -> BatchLookupResponse { response_bytes_max: BATCH_RESPONSE_BYTES_MAX };
        Lookup LookupRoute(LookupRouteRequest) -> LookupRouteResponse;
        Read Report(ReportRequest) -> ReportResponse;
    }
    MigrationService {
        Write CreateMigration(CreateMigrationRequest) -> CreateMigrationResponse;
        Read GetMigration(GetMigrationRequest) -> GetMigrationResponse;
        Read ListMigrations(ListMigrationsRequest) -> ListMigrationsResponse;
        Write SealMigration(SealMigrationRequest) -> SealMigrationResponse;
        Write StartMigration(StartMigrationRequest) -> StartMigrationResponse;
        Write ReleaseWave(ReleaseWaveRequest) -> ReleaseWaveResponse;
        Write PauseMigration(PauseMigrationRequest) -> PauseMigrationResponse;
        Write ResumeMigration(ResumeMigrationRequest) -> ResumeMigrationResponse;
        Write CancelMigration(CancelMigrationRequest) -> CancelMigrationResponse;
        Write RollBackMigration(RollBackMigrationRequest) -> RollBackMigrationResponse;
        Write CompleteMigration(CompleteMigrationRequest) -> CompleteMigrationResponse;
        Write ForgetMigration(ForgetMigrationRequest) -> ForgetMigrationResponse;
        Write Evacuate(EvacuateRequest) -> EvacuateResponse;
        Read ListMembers(ListMembersRequest) -> ListMembersResponse { response_bytes_max: PAGE_BYTES_MAX };
    }
    MoveService {
        Write SetNudge(SetNudgeRequest) -> SetNudgeResponse;
        Write StartRollback(StartRollbackRequest) -> StartRollbackResponse;
        Read PlanRollback(PlanRollbackRequest) -> PlanRollbackResponse;
    }
    ReconcileService {
        Leader ReconcileDevice(ReconcileDeviceRequest) -> ReconcileDeviceResponse;
        Leader ListDrift(ListDriftRequest) -> ListDriftResponse;
        Write ResolveDrift(ResolveDriftRequest) -> ResolveDriftResponse;
        Write StartSweep(StartSweepRequest) -> StartSweepResponse;
        Leader GetSweep(GetSweepRequest) -> GetSweepResponse;
        Leader CancelSweep(CancelSweepRequest) -> CancelSweepResponse;
        Leader ResumeAzureWrites(ResumeAzureWritesRequest) -> ResumeAzureWritesResponse;
        Leader GetBudget(GetBudgetRequest) -> GetBudgetResponse;
        Leader GrantOperations(GrantOperationsRequest) -> GrantOperationsResponse;
    }
    RemovalService {
        Write BatchRemove(BatchRemoveRequest) -> BatchRemoveResponse;
    }
    TopologyService {
        Write CreateStamp(CreateStampRequest) -> CreateStampResponse;
        Read GetStamp(GetStampRequest) -> GetStampResponse;
        Read ListStamps(ListStampsRequest) -> ListStampsResponse;
        Write UpdateStamp(UpdateStampRequest) -> UpdateStampResponse;
        Write DeleteStamp(DeleteStampRequest) -> DeleteStampResponse;
        Write CreateHub(CreateHubRequest) -> CreateHubResponse;
        Read GetHub(GetHubRequest) -> GetHubResponse;
        Read ListHubs(ListHubsRequest) -> ListHubsResponse;
        Write UpdateHub(UpdateHubRequest) -> UpdateHubResponse;
        Write DeleteHub(DeleteHubRequest) -> DeleteHubResponse;
        Write CreateScope(CreateScopeRequest) -> CreateScopeResponse;
        Read GetScope(GetScopeRequest) -> GetScopeResponse;
        Read ListScopes(ListScopesRequest) -> ListScopesResponse;
        Write UpdateScope(UpdateScopeRequest) -> UpdateScopeResponse;
        Write DeleteScope(DeleteScopeRequest) -> DeleteScopeResponse;
        Write CreateRoute(CreateRouteRequest) -> CreateRouteResponse;
        Read GetRoute(GetRouteRequest) -> GetRouteResponse;
        Read ListRoutes(ListRoutesRequest) -> ListRoutesResponse;
        Write UpdateRoute(UpdateRouteRequest) -> UpdateRouteResponse;
        Write DeleteRoute(DeleteRouteRequest) -> DeleteRouteResponse;
        Write Apply(ApplyRequest) -> ApplyResponse { response_bytes_max: PAGE_BYTES_MAX };
        Write SetState(SetStateRequest) -> SetStateResponse;
        Read GetCapacity(GetCapacityRequest) -> GetCapacityResponse;
        Read SuggestPlacement(SuggestPlacementRequest) -> SuggestPlacementResponse;
    }
}

// These methods share their request messages with the plain lookups.
pub const LOOKUP_WITH_ROUTING: MethodInfo =
    MethodInfo::new("/berth.v1.RoutingService/LookupWithRouting", Kind::Lookup, "LookupRequest");
pub const BATCH_LOOKUP_WITH_ROUTING: MethodInfo =
    MethodInfo::new("/berth.v1.RoutingService/BatchLookupWithRouting", Kind::Lookup, "BatchLookupRequest");

// Paths of the streaming methods that are called without a generated client.
pub const PLAN_MIGRATION: &str = "/berth.v1.MigrationService/PlanMigration";
pub const STAGE_MIGRATION: &str = "/berth.v1.MigrationService/StageMigration";
pub const WATCH: &str = "/berth.v1.WatchService/Watch";
pub const WATCH_MIGRATION: &str = "/berth.v1.MigrationService/WatchMigration";

impl Method for v1::ApplyWithRoutingRequest {
    const INFO: MethodInfo = MethodInfo {
        response_bytes_max: PAGE_BYTES_MAX,
        ..MethodInfo::new("/berth.v1.RoutingService/ApplyWithRouting", Kind::Write, "ApplyWithRoutingRequest")
    };
    type Response = v1::ApplyResponse;

    fn write_fields(&mut self) -> Option<(&mut String, bool)> {
        self.apply.get_or_insert_default().write_fields()
    }
}

impl HasHeader for v1::LookupWithRoutingResponse {
    fn header(&self) -> Option<&v1::ResponseHeader> {
        self.lookup.as_ref()?.header()
    }
}

impl HasHeader for v1::BatchLookupWithRoutingResponse {
    fn header(&self) -> Option<&v1::ResponseHeader> {
        self.lookup.as_ref()?.header()
    }
}

has_header!(PlanMigrationResponse);

/// Each message of a stream has its own header.
impl<R: 'static> HasHeader for tonic::Streaming<R> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_lists_every_unary_method() {
        let routing = [
            (LOOKUP_WITH_ROUTING, "LookupWithRoutingResponse"),
            (BATCH_LOOKUP_WITH_ROUTING, "BatchLookupWithRoutingResponse"),
            (v1::ApplyWithRoutingRequest::INFO, "ApplyResponse"),
        ];
        let mut listed = Vec::from_iter(TABLE.iter().chain(&routing).map(|(info, response)| {
            format!("{} .berth.v1.{} .berth.v1.{response}", info.path, info.request_type)
        }));
        let files = prost_types::FileDescriptorSet::decode(crate::FILE_DESCRIPTOR_SET).unwrap().file;
        let mut defined = Vec::new();
        for service in files.iter().filter(|file| file.package() == "berth.v1").flat_map(|file| &file.service)
        {
            for method in service.method.iter().filter(|m| !m.client_streaming() && !m.server_streaming()) {
                let path = format!("/berth.v1.{}/{}", service.name(), method.name());
                defined.push(format!("{path} {} {}", method.input_type(), method.output_type()));
            }
        }
        listed.sort();
        defined.sort();
        assert_eq!(listed, defined);
    }
}
