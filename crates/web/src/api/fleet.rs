//! The topology, capacity, cost and cluster status.

use berth_json::cluster::{Caller, ClusterStatus};
use berth_json::cost::CostReport;
use berth_json::format::each;
use berth_json::names::Name;
use berth_json::topology::{self, CapacityReport, Hub, Scope, Stamp, StateChange};
use berth_ops::read;
use berth_proto::v1;
use v1::set_state_request::Target;

use super::call::{Call, Consistency, Empty, Write, inputs};
use super::reply::{Json, Page};
use super::{Route, get, put};
use crate::problem::Problem;
use crate::queries::LEADER_TIMEOUT_MS;
use crate::rpc::path;

pub(super) fn routes() -> Vec<Route> {
    let hub_state = |call, write, body| set_state(Target::Hub, call, write, body);
    let stamp_state = |call, write, body| set_state(Target::Stamp, call, write, body);
    vec![
        Route::new(get("/v1/stamps"), "listStamps", "List stamps", stamps),
        Route::new(get("/v1/hubs"), "listHubs", "List hubs", hubs),
        Route::new(get("/v1/scopes"), "listScopes", "List DPS scopes", scopes),
        Route::new(get("/v1/routes"), "listRoutes", "List routes", list_routes),
        Route::new(
            put("/v1/hubs/{name}/state", path::<v1::SetStateRequest>()),
            "setHubState",
            "Cordon, drain or reopen a hub",
            hub_state,
        ),
        Route::new(
            put("/v1/stamps/{name}/state", path::<v1::SetStateRequest>()),
            "setStampState",
            "Cordon, drain or reopen a stamp",
            stamp_state,
        ),
        Route::new(get("/v1/capacity"), "getCapacity", "Get the device counts of stamps and hubs", capacity),
        Route::new(get("/v1/cost"), "getCost", "Get the monthly cost", cost),
        Route::new(get("/v1/cluster"), "getCluster", "Get the cluster's status from this node", cluster),
        Route::new(get("/v1/whoami"), "whoAmI", "Get the caller's name and roles", who_am_i),
    ]
}

inputs! {
    #[derive(Default)]
    #[serde(default)]
    struct ListQuery {
        page_size: u32,
        page_token: String,
        consistency: Consistency,
    }

    #[derive(Default)]
    #[serde(default)]
    struct StampQuery {
        /// Lists only this stamp's entries.
        stamp: String,
        page_size: u32,
        page_token: String,
        consistency: Consistency,
    }

    #[derive(Default)]
    #[serde(default)]
    struct CostQuery {
        /// `stamp` (the default), `hub` or `label:KEY`.
        by: String,
        consistency: Consistency,
    }

    struct StateBody {
        state: Name<v1::AcceptState>,
    }
}

async fn stamps(call: Call, query: ListQuery, _: Empty) -> Result<Page<Vec<Stamp>>, Problem> {
    let ListQuery { page_size, page_token, consistency: Consistency(consistency) } = query;
    let page = call.rpc.call(v1::ListStampsRequest { page_size, page_token, consistency }).await?;
    Ok(Page(each(&page.stamps, Stamp::new), page.next_page_token))
}

async fn hubs(call: Call, query: StampQuery, _: Empty) -> Result<Page<Vec<Hub>>, Problem> {
    let StampQuery { stamp, page_size, page_token, consistency: Consistency(consistency) } = query;
    let page = call.rpc.call(v1::ListHubsRequest { page_size, page_token, consistency, stamp }).await?;
    Ok(Page(each(&page.hubs, |hub| Hub::new(hub, &page.routing)), page.next_page_token))
}

async fn scopes(call: Call, query: ListQuery, _: Empty) -> Result<Page<Vec<Scope>>, Problem> {
    let ListQuery { page_size, page_token, consistency: Consistency(consistency) } = query;
    let page = call.rpc.call(v1::ListScopesRequest { page_size, page_token, consistency }).await?;
    Ok(Page(each(&page.scopes, Scope::new), page.next_page_token))
}

async fn list_routes(call: Call, query: StampQuery, _: Empty) -> Result<Page<Vec<topology::Route>>, Problem> {
    let StampQuery { stamp, page_size, page_token, consistency: Consistency(consistency) } = query;
    let page = call.rpc.call(v1::ListRoutesRequest { page_size, page_token, consistency, stamp }).await?;
    Ok(Page(each(&page.routes, topology::Route::new), page.next_page_token))
}

async fn capacity(call: Call, query: StampQuery, _: Empty) -> Result<Page<CapacityReport>, Problem> {
    let StampQuery { stamp, page_size, page_token, consistency: Consistency(consistency) } = query;
    let page = call.rpc.call(v1::GetCapacityRequest { stamp, consistency, page_size, page_token }).await?;
    let observed = read::observe_fleet(&call.rpc.clone().with_timeout(LEADER_TIMEOUT_MS)).await;
    Ok(Page(CapacityReport::new(&page, &observed), page.next_page_token))
}

async fn set_state(
    target: fn(String) -> Target,
    call: Call,
    write: Write,
    body: StateBody,
) -> Result<Json<StateChange>, Problem> {
    let mut target = target(call.id.clone());
    if let Target::Hub(name) = &mut target {
        call.rpc.expand_hub(name).await?;
    }
    let request = v1::SetStateRequest {
        request_id: call.request_id(),
        reason: write.reason,
        validate_only: write.dry_run,
        target: Some(target),
        state: body.state.number(),
    };
    Ok(Json(StateChange::new(&call.id, write.dry_run, &call.rpc.call(request).await?)))
}

async fn cost(call: Call, query: CostQuery, _: Empty) -> Result<Json<CostReport>, Problem> {
    let request = v1::GetCostRequest { by: query.by, consistency: query.consistency.0 };
    Ok(Json(CostReport::new(&call.rpc.call(request).await?)))
}

async fn cluster(call: Call, _: Empty, _: Empty) -> Result<Json<ClusterStatus>, Problem> {
    let status = call.rpc.call(v1::StatusRequest {}).await?;
    let observed = read::fleet_observations(&call.rpc.with_timeout(LEADER_TIMEOUT_MS), &status).await;
    Ok(Json(ClusterStatus::new(&status, &observed)))
}

async fn who_am_i(call: Call, _: Empty, _: Empty) -> Result<Json<Caller>, Problem> {
    Ok(Json(Caller::new(&call.rpc.call(v1::WhoAmIRequest {}).await?)))
}
