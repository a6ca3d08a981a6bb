//! Topology calls: stamps, hubs, scopes, routes, capacity and placement.

use berth_proto::v1;
use berth_proto::v1::topology_service_client::TopologyServiceClient;

use crate::call::{Client, calls};
use crate::error::Error;

calls! {
    TopologyServiceClient;
    write /// Creates a stamp.
    create_stamp(CreateStampRequest) -> CreateStampResponse;
    read /// Reads a stamp.
    get_stamp(GetStampRequest) -> GetStampResponse;
    read /// Lists stamps by name.
    list_stamps(ListStampsRequest) -> ListStampsResponse;
    write /// Changes the masked fields of a stamp.
    update_stamp(UpdateStampRequest) -> UpdateStampResponse;
    write /// Deletes a stamp that nothing refers to.
    delete_stamp(DeleteStampRequest) -> DeleteStampResponse;
    write /// Creates a hub.
    create_hub(CreateHubRequest) -> CreateHubResponse;
    read /// Reads a hub.
    get_hub(GetHubRequest) -> GetHubResponse;
    read /// Lists hubs by name.
    list_hubs(ListHubsRequest) -> ListHubsResponse;
    write /// Changes the masked fields of a hub.
    update_hub(UpdateHubRequest) -> UpdateHubResponse;
    write /// Deletes a hub that nothing refers to.
    delete_hub(DeleteHubRequest) -> DeleteHubResponse;
    write /// Creates a scope.
    create_scope(CreateScopeRequest) -> CreateScopeResponse;
    read /// Reads a scope.
    get_scope(GetScopeRequest) -> GetScopeResponse;
    read /// Lists scopes by name.
    list_scopes(ListScopesRequest) -> ListScopesResponse;
    write /// Changes the masked fields of a scope.
    update_scope(UpdateScopeRequest) -> UpdateScopeResponse;
    write /// Deletes a scope that nothing refers to.
    delete_scope(DeleteScopeRequest) -> DeleteScopeResponse;
    write /// Creates a route.
    create_route(CreateRouteRequest) -> CreateRouteResponse;
    read /// Reads a route.
    get_route(GetRouteRequest) -> GetRouteResponse;
    read /// Lists routes by key.
    list_routes(ListRoutesRequest) -> ListRoutesResponse;
    write /// Changes a route.
    update_route(UpdateRouteRequest) -> UpdateRouteResponse;
    write /// Deletes a route.
    delete_route(DeleteRouteRequest) -> DeleteRouteResponse;
    write /// Applies a topology description in one revision.
    apply(ApplyRequest) -> ApplyResponse;
    write /// Cordons, uncordons, drains or takes offline a stamp or hub.
    set_state(SetStateRequest) -> SetStateResponse;
    read /// Returns the usage and cost of stamps and hubs.
    get_capacity(GetCapacityRequest) -> GetCapacityResponse;
    read /// Suggests hubs for new devices.
    suggest_placement(SuggestPlacementRequest) -> SuggestPlacementResponse;
}
