//! Every method of the client port, with its properties. The client, the HTTP API and the server share this table.

mod properties;

use std::any::Any;
use std::time::Duration;

use prost::Message;

use crate::v1;
pub use properties::{CallClass, Kind, MethodInfo, NodeField, Permission, Role, SizeLimits};

/// gRPC's default limit for a received message. It fits 10,000 results that each name a different hub.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a page, report or export message. It fits 10,000 devices with all their labels.
pub const PAGE_BYTES_MAX: usize = 32 << 20;

const DEFAULT: SizeLimits = SizeLimits { request: MESSAGE_BYTES_MAX, response: usize::MAX };
/// The request fits an ID and a token.
const SMALL: SizeLimits = SizeLimits { request: 64 << 10, ..DEFAULT };
const SINGLE: SizeLimits = SizeLimits { response: MESSAGE_BYTES_MAX, ..SMALL };
/// 10,000 IDs of 128 bytes take 1.3 MB.
const BATCH: SizeLimits = SizeLimits { request: 2 << 20, ..SINGLE };
const BULK: SizeLimits = SizeLimits { response: MESSAGE_BYTES_MAX, ..DEFAULT };
/// An edit that prunes can report every object.
const TOPOLOGY: SizeLimits = SizeLimits { response: PAGE_BYTES_MAX, ..DEFAULT };

/// For streams that stay open through quiet periods. Others hold pinned pages or a share of the disk.
const LONG_IDLE: Option<Duration> = Some(Duration::from_secs(900));

const UNKNOWN: MethodInfo = MethodInfo {
    path: "/other",
    request_type: "",
    kind: Kind::Read,
    class: CallClass::Standard,
    permission: None,
    client_streams: false,
    server_streams: false,
    is_lookup: false,
    leader_only: false,
    names_node: None,
    mutates: false,
    audited: false,
    weight: 1,
    idle_max: None,
    server_limits: DEFAULT,
    request_bytes_max: usize::MAX,
    response_bytes_max: MESSAGE_BYTES_MAX,
};
// The profiles. Each row starts from one of them.
const ANY_NODE: MethodInfo = MethodInfo { idle_max: Some(Duration::from_secs(60)), ..UNKNOWN };
const LOOKUP: MethodInfo = MethodInfo { is_lookup: true, ..ANY_NODE };
const NAMED: MethodInfo = MethodInfo { names_node: Some(NodeField::Metadata), ..ANY_NODE };
const LEADER: MethodInfo = MethodInfo { leader_only: true, ..ANY_NODE };
const MUTATES: MethodInfo = MethodInfo { mutates: true, audited: true, ..LEADER };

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

macro_rules! token {
    ($request:ident.$field:ident) => {
        Some(NodeField::Token(|message| Some(v1::$request::decode(message).ok()?.$field)))
    };
}

macro_rules! methods {
    ($($service:literal {$(
        $kind:ident $class:ident $permission:ident $(($($role:ident),+))? $profile:ident $limits:ident
        $method:ident $(($request:ident) -> $response:ident $([$header:ident])?)? $({ $($field:ident: $value:expr),+ })?;
    )+})+) => {
        /// All methods. The first row stands for unknown ones.
        pub static TABLE: &[MethodInfo] = &[UNKNOWN, $($(MethodInfo {
            path: concat!("/", $service, "/", stringify!($method)),
            kind: Kind::$kind,
            class: CallClass::$class,
            permission: Some(Permission::$permission $(($(Role::$role),+))?),
            server_limits: $limits,
            $(request_type: stringify!($request),)?
            $($($field: $value,)+)?
            ..$profile
        },)+)+];

        $($($(
            impl Method for v1::$request {
                const INFO: MethodInfo = row(concat!("/", $service, "/", stringify!($method)));
                type Response = v1::$response;

                write_fields!($kind);
            }

            has_header!($response $($header)?);
        )?)+)+
    };
}

// Columns: client kind, class, permission, profile, the server's size limits, method, and differences from the profile.
// A row that names its messages also implements `Method`.
methods! {
    "berth.v1.AccessService" {
        Read Standard AnyCaller ANY_NODE SMALL WhoAmI(WhoAmIRequest) -> WhoAmIResponse [no_header];
    }
    "berth.v1.ClusterService" {
        // Clients discover the nodes through it.
        Read  Admin  Needs(Lookup) NAMED    DEFAULT Status(StatusRequest) -> StatusResponse;
        Admin Admin  Needs(Admin)  MUTATES  DEFAULT AddLearner(AddLearnerRequest) -> AddLearnerResponse;
        Admin Admin  Needs(Admin)  MUTATES  DEFAULT Promote(PromoteRequest) -> PromoteResponse;
        Admin Admin  Needs(Admin)  MUTATES  DEFAULT RemoveNode(RemoveNodeRequest) -> RemoveNodeResponse;
        Admin Admin  Needs(Admin)  MUTATES  DEFAULT TransferLeader(TransferLeaderRequest) -> TransferLeaderResponse;
        Read  Admin  Needs(Viewer) NAMED    DEFAULT Digest(DigestRequest) -> DigestResponse;
        Read  Backup Needs(Viewer) ANY_NODE DEFAULT Backup { server_streams: true, audited: true };
    }
    "berth.v1.DeviceService" {
        Write Writes  Needs(Operator) MUTATES  BULK Assign(AssignRequest) -> AssignResponse;
        Write Writes  Needs(Operator) MUTATES  BULK BatchAssign(BatchAssignRequest) -> BatchAssignResponse
            { request_bytes_max: MESSAGE_BYTES_MAX };
        Read  Lookups NeedsEither(Report, Viewer) ANY_NODE BULK Get(GetRequest) -> GetResponse;
        Read  Bulk    Needs(Viewer)   ANY_NODE BULK List(ListRequest) -> ListResponse
            { response_bytes_max: PAGE_BYTES_MAX, names_node: token!(ListRequest.page_token) };
        Write Writes  Needs(Operator) MUTATES  BULK Remove(RemoveRequest) -> RemoveResponse;
        Read  Bulk    Needs(Viewer)   ANY_NODE BULK Export
            { server_streams: true, audited: true, names_node: token!(ExportRequest.snapshot_token) };
        Write Bulk    Needs(Operator) MUTATES  BULK Import { client_streams: true, server_streams: true };
    }
    "berth.v1.DoctorService" {
        Admin Admin Needs(Viewer) LEADER DEFAULT Diagnose(DiagnoseRequest) -> DiagnoseResponse [no_header];
    }
    "berth.v1.ObservationService" {
        Leader Bulk   Needs(Viewer) LEADER SMALL GetObservations(GetObservationsRequest) -> GetObservationsResponse;
        Leader Lookups NeedsEither(Report, Viewer) LEADER SMALL ExplainDevice(ExplainDeviceRequest) -> ExplainDeviceResponse;
        Leader Bulk   Needs(Viewer) LEADER SMALL GetLinks(GetLinksRequest) -> GetLinksResponse;
    }
    "berth.v1.DriftService" {
        Leader Lookups Needs(Viewer) LEADER SMALL GetDriftSummary(GetDriftSummaryRequest) -> GetDriftSummaryResponse;
    }
    "berth.v1.FleetService" {
        Leader Bulk Needs(Viewer)   ANY_NODE SMALL PlanBalance(PlanBalanceRequest) -> PlanBalanceResponse
            { response_bytes_max: PAGE_BYTES_MAX };
        Admin  Bulk Needs(Operator) MUTATES  SMALL CreateBalance(CreateBalanceRequest) -> CreateBalanceResponse
            { response_bytes_max: PAGE_BYTES_MAX };
        Leader Bulk Needs(Viewer)   ANY_NODE SMALL GetCost(GetCostRequest) -> GetCostResponse { response_bytes_max: PAGE_BYTES_MAX };
    }
    "berth.v1.FollowService" {
        // Nearly all requests are lookups. The reconciler bounds the number that wait for Azure.
        Read Lookups Needs(Report) ANY_NODE SINGLE Follow(FollowRequest) -> FollowResponse [no_header];
    }
    "berth.v1.ImportService" {
        Write Bulk Needs(Operator) MUTATES BULK ImportAndCompare { client_streams: true, server_streams: true };
    }
    "berth.v1.LookupService" {
        Lookup Lookups Needs(Lookup) LOOKUP   SINGLE Lookup(LookupRequest) -> LookupResponse;
        Lookup Lookups Needs(Lookup) LOOKUP   SINGLE LookupRoute(LookupRouteRequest) -> LookupRouteResponse;
        // It may wait for Azure, so it takes no lookup permit. Only the repairs that follow it are audited.
        Read   Writes  Needs(Report) ANY_NODE SINGLE Report(ReportRequest) -> ReportResponse;
        Read   Streams Needs(Lookup) LOOKUP   SINGLE LookupStream { client_streams: true, server_streams: true, idle_max: LONG_IDLE };
        // 10,000 results take about 400 KiB, while one takes a few hundred bytes.
        Lookup Lookups Needs(Lookup) LOOKUP   BATCH  BatchLookup(BatchLookupRequest) -> BatchLookupResponse
            { weight: 16, response_bytes_max: 8 << 20 };
    }
    "berth.v1.MigrationService" {
        Write Writes  Needs(Operator) MUTATES  BULK CreateMigration(CreateMigrationRequest) -> CreateMigrationResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE BULK GetMigration(GetMigrationRequest) -> GetMigrationResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE BULK ListMigrations(ListMigrationsRequest) -> ListMigrationsResponse;
        Write Writes  Needs(Operator) MUTATES  BULK SealMigration(SealMigrationRequest) -> SealMigrationResponse;
        Write Writes  Needs(Operator) MUTATES  BULK StartMigration(StartMigrationRequest) -> StartMigrationResponse;
        Write Writes  Needs(Operator) MUTATES  BULK ReleaseWave(ReleaseWaveRequest) -> ReleaseWaveResponse;
        Write Writes  Needs(Operator) MUTATES  BULK PauseMigration(PauseMigrationRequest) -> PauseMigrationResponse;
        Write Writes  Needs(Operator) MUTATES  BULK ResumeMigration(ResumeMigrationRequest) -> ResumeMigrationResponse;
        Write Writes  Needs(Operator) MUTATES  BULK CancelMigration(CancelMigrationRequest) -> CancelMigrationResponse;
        Write Writes  Needs(Operator) MUTATES  BULK RollBackMigration(RollBackMigrationRequest) -> RollBackMigrationResponse;
        Write Writes  Needs(Operator) MUTATES  BULK CompleteMigration(CompleteMigrationRequest) -> CompleteMigrationResponse;
        Write Writes  Needs(Operator) MUTATES  BULK ForgetMigration(ForgetMigrationRequest) -> ForgetMigrationResponse;
        Write Writes  Needs(Operator) MUTATES  BULK Evacuate(EvacuateRequest) -> EvacuateResponse;
        Read  Bulk    Needs(Viewer)   ANY_NODE BULK ListMembers(ListMembersRequest) -> ListMembersResponse
            { response_bytes_max: PAGE_BYTES_MAX, names_node: token!(ListMembersRequest.page_token) };
        Read  Streams Needs(Viewer)   ANY_NODE BULK WatchMigration { server_streams: true, idle_max: LONG_IDLE };
        Read  Bulk    Needs(Viewer)   ANY_NODE BULK PlanMigration { client_streams: true };
        Write Bulk    Needs(Operator) MUTATES  BULK StageMigration { client_streams: true, server_streams: true };
    }
    "berth.v1.MoveService" {
        Write Writes  Needs(Operator) MUTATES  BULK SetNudge(SetNudgeRequest) -> SetNudgeResponse;
        Write Writes  Needs(Operator) MUTATES  BULK StartRollback(StartRollbackRequest) -> StartRollbackResponse;
        Read  Bulk    Needs(Viewer)   ANY_NODE BULK PlanRollback(PlanRollbackRequest) -> PlanRollbackResponse;
        Read  Bulk    Needs(Viewer)   ANY_NODE BULK PlanWithNudge { client_streams: true };
        Leader Bulk   Needs(Viewer)   ANY_NODE SMALL PlanBalanceCutOver(PlanBalanceCutOverRequest) -> PlanBalanceCutOverResponse
            { response_bytes_max: PAGE_BYTES_MAX };
    }
    "berth.v1.ReconcileService" {
        // The gateway calls it after it enables a device. As with a report, Azure decides the result.
        Leader Writes  Needs(Report)   LEADER  SINGLE ReconcileDevice(ReconcileDeviceRequest) -> ReconcileDeviceResponse
            { audited: true };
        Leader Writes  Needs(Operator) MUTATES SINGLE RevokeDevice(RevokeDeviceRequest) -> RevokeDeviceResponse;
        Leader Lookups Needs(Viewer)   LEADER  SINGLE ListDrift(ListDriftRequest) -> ListDriftResponse;
        Write  Writes  Needs(Operator) MUTATES SINGLE ResolveDrift(ResolveDriftRequest) -> ResolveDriftResponse;
        Write  Writes  Needs(Operator) MUTATES SINGLE StartSweep(StartSweepRequest) -> StartSweepResponse;
        Leader Lookups Needs(Viewer)   LEADER  SINGLE GetSweep(GetSweepRequest) -> GetSweepResponse;
        Leader Writes  Needs(Operator) LEADER  SINGLE CancelSweep(CancelSweepRequest) -> CancelSweepResponse { audited: true };
        Leader Writes  Needs(Operator) LEADER  SINGLE ResumeAzureWrites(ResumeAzureWritesRequest) -> ResumeAzureWritesResponse
            { audited: true };
        Leader Lookups Needs(Viewer)   LEADER  SINGLE GetBudget(GetBudgetRequest) -> GetBudgetResponse;
        // Front-ends call it too often for the audit log.
        Leader Writes  Needs(Report)   LEADER  SINGLE GrantOperations(GrantOperationsRequest) -> GrantOperationsResponse;
    }
    "berth.v1.RemovalService" {
        Write Writes Needs(Operator) MUTATES BULK BatchRemove(BatchRemoveRequest) -> BatchRemoveResponse;
    }
    "berth.v1.RoutingService" {
        Lookup Lookups Needs(Lookup)   ANY_NODE TOPOLOGY LookupWithRouting { request_type: "LookupRequest" };
        Lookup Lookups Needs(Lookup)   ANY_NODE TOPOLOGY BatchLookupWithRouting { weight: 16, request_type: "BatchLookupRequest" };
        Write  Writes  Needs(Topology) MUTATES  TOPOLOGY ApplyWithRouting
            { request_type: "ApplyWithRoutingRequest", response_bytes_max: PAGE_BYTES_MAX };
    }
    "berth.v1.TopologyService" {
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY CreateStamp(CreateStampRequest) -> CreateStampResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY GetStamp(GetStampRequest) -> GetStampResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY ListStamps(ListStampsRequest) -> ListStampsResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY UpdateStamp(UpdateStampRequest) -> UpdateStampResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY DeleteStamp(DeleteStampRequest) -> DeleteStampResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY CreateHub(CreateHubRequest) -> CreateHubResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY GetHub(GetHubRequest) -> GetHubResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY ListHubs(ListHubsRequest) -> ListHubsResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY UpdateHub(UpdateHubRequest) -> UpdateHubResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY DeleteHub(DeleteHubRequest) -> DeleteHubResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY CreateScope(CreateScopeRequest) -> CreateScopeResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY GetScope(GetScopeRequest) -> GetScopeResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY ListScopes(ListScopesRequest) -> ListScopesResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY UpdateScope(UpdateScopeRequest) -> UpdateScopeResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY DeleteScope(DeleteScopeRequest) -> DeleteScopeResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY CreateRoute(CreateRouteRequest) -> CreateRouteResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY GetRoute(GetRouteRequest) -> GetRouteResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY ListRoutes(ListRoutesRequest) -> ListRoutesResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY UpdateRoute(UpdateRouteRequest) -> UpdateRouteResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY DeleteRoute(DeleteRouteRequest) -> DeleteRouteResponse;
        Write Writes  Needs(Topology) MUTATES  TOPOLOGY Apply(ApplyRequest) -> ApplyResponse { response_bytes_max: PAGE_BYTES_MAX };
        Write Writes  Needs(Operator) MUTATES  TOPOLOGY SetState(SetStateRequest) -> SetStateResponse;
        Read  Lookups NeedsEither(Report, Viewer) ANY_NODE TOPOLOGY GetCapacity(GetCapacityRequest) -> GetCapacityResponse;
        Read  Lookups Needs(Viewer)   ANY_NODE TOPOLOGY SuggestPlacement(SuggestPlacementRequest) -> SuggestPlacementResponse;
    }
    "berth.v1.WatchService" {
        Read Streams Needs(Viewer) ANY_NODE BULK Watch { server_streams: true, audited: true, idle_max: None };
    }
    "grpc.health.v1.Health" {
        Read Standard Public ANY_NODE DEFAULT Check;
        Read Streams  Public ANY_NODE DEFAULT Watch { server_streams: true, idle_max: None };
    }
    "grpc.reflection.v1.ServerReflection" {
        Read Standard Public ANY_NODE DEFAULT ServerReflectionInfo { client_streams: true, server_streams: true };
    }
    "grpc.reflection.v1alpha.ServerReflection" {
        Read Standard Public ANY_NODE DEFAULT ServerReflectionInfo { client_streams: true, server_streams: true };
    }
}

/// Finds a row at compile time. An unknown path fails the build.
const fn row(path: &str) -> MethodInfo {
    let mut index = 0;
    // `==` is not available in constants.
    while !TABLE[index].path.eq_ignore_ascii_case(path) {
        index += 1;
    }
    TABLE[index]
}

// These methods share their request messages with the plain lookups.
pub const LOOKUP_WITH_ROUTING: MethodInfo = row("/berth.v1.RoutingService/LookupWithRouting");
pub const BATCH_LOOKUP_WITH_ROUTING: MethodInfo = row("/berth.v1.RoutingService/BatchLookupWithRouting");

// Paths of the streaming methods that are called without a generated client.
pub const PLAN_MIGRATION: &str = "/berth.v1.MigrationService/PlanMigration";
pub const STAGE_MIGRATION: &str = "/berth.v1.MigrationService/StageMigration";
pub const WATCH: &str = "/berth.v1.WatchService/Watch";
pub const WATCH_MIGRATION: &str = "/berth.v1.MigrationService/WatchMigration";

impl Method for v1::ApplyWithRoutingRequest {
    const INFO: MethodInfo = row("/berth.v1.RoutingService/ApplyWithRouting");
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
