//! The gRPC methods that the API and the console call.

use berth_proto::v1;
use prost::Message;

/// A request message and the method that takes it.
pub(crate) trait Method: Message {
    const PATH: &'static str;
    type Response: Message + Default;
}

macro_rules! methods {
    ($($service:ident { $($method:ident($request:ident) -> $response:ident;)+ })+) => {$($(
        impl Method for v1::$request {
            const PATH: &'static str = concat!("/berth.v1.", stringify!($service), "/", stringify!($method));
            type Response = v1::$response;
        }
    )+)+};
}

methods! {
    AccessService {
        WhoAmI(WhoAmIRequest) -> WhoAmIResponse;
    }
    ClusterService {
        Status(StatusRequest) -> StatusResponse;
    }
    LookupService {
        Lookup(LookupRequest) -> LookupResponse;
        BatchLookup(BatchLookupRequest) -> BatchLookupResponse;
        LookupRoute(LookupRouteRequest) -> LookupRouteResponse;
        Report(ReportRequest) -> ReportResponse;
    }
    DeviceService {
        Get(GetRequest) -> GetResponse;
        List(ListRequest) -> ListResponse;
        Assign(AssignRequest) -> AssignResponse;
        Remove(RemoveRequest) -> RemoveResponse;
    }
    TopologyService {
        ListStamps(ListStampsRequest) -> ListStampsResponse;
        ListHubs(ListHubsRequest) -> ListHubsResponse;
        ListScopes(ListScopesRequest) -> ListScopesResponse;
        ListRoutes(ListRoutesRequest) -> ListRoutesResponse;
        GetCapacity(GetCapacityRequest) -> GetCapacityResponse;
        SetState(SetStateRequest) -> SetStateResponse;
    }
    DriftService {
        GetDriftSummary(GetDriftSummaryRequest) -> GetDriftSummaryResponse;
    }
    FleetService {
        GetCost(GetCostRequest) -> GetCostResponse;
    }
    ReconcileService {
        ReconcileDevice(ReconcileDeviceRequest) -> ReconcileDeviceResponse;
        ListDrift(ListDriftRequest) -> ListDriftResponse;
        ResolveDrift(ResolveDriftRequest) -> ResolveDriftResponse;
        StartSweep(StartSweepRequest) -> StartSweepResponse;
        GetSweep(GetSweepRequest) -> GetSweepResponse;
        GetBudget(GetBudgetRequest) -> GetBudgetResponse;
    }
    MigrationService {
        PlanMigration(PlanMigrationRequest) -> PlanMigrationResponse;
        CreateMigration(CreateMigrationRequest) -> CreateMigrationResponse;
        GetMigration(GetMigrationRequest) -> GetMigrationResponse;
        ListMigrations(ListMigrationsRequest) -> ListMigrationsResponse;
        ListMembers(ListMembersRequest) -> ListMembersResponse;
        WatchMigration(WatchMigrationRequest) -> WatchMigrationResponse;
        StageMigration(StageMigrationRequest) -> StageMigrationResponse;
        SealMigration(SealMigrationRequest) -> SealMigrationResponse;
        StartMigration(StartMigrationRequest) -> StartMigrationResponse;
        ReleaseWave(ReleaseWaveRequest) -> ReleaseWaveResponse;
        PauseMigration(PauseMigrationRequest) -> PauseMigrationResponse;
        ResumeMigration(ResumeMigrationRequest) -> ResumeMigrationResponse;
        CancelMigration(CancelMigrationRequest) -> CancelMigrationResponse;
        RollBackMigration(RollBackMigrationRequest) -> RollBackMigrationResponse;
        CompleteMigration(CompleteMigrationRequest) -> CompleteMigrationResponse;
        ForgetMigration(ForgetMigrationRequest) -> ForgetMigrationResponse;
        Evacuate(EvacuateRequest) -> EvacuateResponse;
    }
}

// These methods share their request messages with the lookups above.
pub(crate) const LOOKUP_WITH_ROUTING: &str = "/berth.v1.RoutingService/LookupWithRouting";
pub(crate) const BATCH_LOOKUP_WITH_ROUTING: &str = "/berth.v1.RoutingService/BatchLookupWithRouting";
