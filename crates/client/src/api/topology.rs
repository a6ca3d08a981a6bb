//! Topology calls: stamps, hubs, scopes, routes, capacity and placement.

use berth_proto::v1;

use crate::error::Error;
use crate::transport::call::Client;
use crate::transport::dispatch::calls;

calls! {
    /// Creates a stamp.
    pub create_stamp(CreateStampRequest) -> CreateStampResponse;
    /// Reads a stamp.
    pub get_stamp(GetStampRequest) -> GetStampResponse;
    /// Lists stamps by name.
    pub list_stamps(ListStampsRequest) -> ListStampsResponse;
    /// Changes the masked fields of a stamp.
    pub update_stamp(UpdateStampRequest) -> UpdateStampResponse;
    /// Deletes a stamp that nothing refers to.
    pub delete_stamp(DeleteStampRequest) -> DeleteStampResponse;
    /// Creates a hub.
    pub create_hub(CreateHubRequest) -> CreateHubResponse;
    /// Reads a hub.
    pub get_hub(GetHubRequest) -> GetHubResponse;
    /// Lists hubs by name.
    pub list_hubs(ListHubsRequest) -> ListHubsResponse;
    /// Changes the masked fields of a hub.
    pub update_hub(UpdateHubRequest) -> UpdateHubResponse;
    /// Deletes a hub that nothing refers to.
    pub delete_hub(DeleteHubRequest) -> DeleteHubResponse;
    /// Creates a scope.
    pub create_scope(CreateScopeRequest) -> CreateScopeResponse;
    /// Reads a scope.
    pub get_scope(GetScopeRequest) -> GetScopeResponse;
    /// Lists scopes by name.
    pub list_scopes(ListScopesRequest) -> ListScopesResponse;
    /// Changes the masked fields of a scope.
    pub update_scope(UpdateScopeRequest) -> UpdateScopeResponse;
    /// Deletes a scope that nothing refers to.
    pub delete_scope(DeleteScopeRequest) -> DeleteScopeResponse;
    /// Creates a route.
    pub create_route(CreateRouteRequest) -> CreateRouteResponse;
    /// Reads a route.
    pub get_route(GetRouteRequest) -> GetRouteResponse;
    /// Lists routes by key.
    pub list_routes(ListRoutesRequest) -> ListRoutesResponse;
    /// Changes a route.
    pub update_route(UpdateRouteRequest) -> UpdateRouteResponse;
    /// Deletes a route.
    pub delete_route(DeleteRouteRequest) -> DeleteRouteResponse;
    /// Applies a topology description in one revision.
    pub apply(ApplyRequest) -> ApplyResponse;
    /// Cordons, uncordons, drains or takes offline a stamp or hub.
    pub set_state(SetStateRequest) -> SetStateResponse;
    /// Returns the usage and cost of stamps and hubs.
    pub get_capacity(GetCapacityRequest) -> GetCapacityResponse;
    /// Suggests hubs for new devices.
    pub suggest_placement(SuggestPlacementRequest) -> SuggestPlacementResponse;
}
