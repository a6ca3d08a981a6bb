//! Drift, sweeps and Azure budgets.

use berth_json::format::each;
use berth_json::names::Name;
use berth_json::reconcile::{AzureBudget, Drift, Reconciled, Resolved, Sweep};
use berth_proto::v1;

use super::call::{Call, Empty, Write, inputs};
use super::reply::{Json, Page};
use super::{Route, get, post};
use crate::problem::Problem;
use crate::queries;
use crate::rpc::path;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(
            post("/v1/devices/{device_id}/reconcile", path::<v1::ReconcileDeviceRequest>()),
            "reconcileDevice",
            "Compare a device with Azure",
            device,
        ),
        Route::new(
            post("/v1/devices/{device_id}/resolve", path::<v1::ResolveDriftRequest>()),
            "resolveDrift",
            "Resolve a device's drift",
            resolve,
        ),
        Route::new(get("/v1/drift"), "listDrift", "List mismatches between the directory and Azure", drift),
        Route::new(get("/v1/sweep"), "getSweep", "Get the leader's last sweep, or null", sweep),
        Route::new(get("/v1/budget"), "listBudgets", "List the budgets of Azure calls", budgets),
    ]
}

inputs! {
    struct ResolveBody {
        how: Name<v1::DriftResolution>,
    }

    #[derive(Default)]
    #[serde(default)]
    struct DriftQuery {
        class: Option<Name<v1::DriftClass>>,
        scope: String,
        page_size: u32,
        page_token: String,
    }

    #[derive(Default)]
    #[serde(default)]
    struct BudgetQuery {
        scope: String,
        hub: String,
        page_size: u32,
        page_token: String,
    }
}

async fn device(call: Call, _: Empty, _: Empty) -> Result<Json<Reconciled>, Problem> {
    let response = call
        .rpc
        .call(v1::ReconcileDeviceRequest { device_id: call.id.clone(), ..Default::default() })
        .await?;
    Ok(Json(Reconciled::new(&call.id, &response, queries::explain(&call.rpc, &call.id).await.as_ref())))
}

async fn resolve(call: Call, write: Write, body: ResolveBody) -> Result<Json<Resolved>, Problem> {
    let request = v1::ResolveDriftRequest {
        request_id: call.request_id(),
        reason: write.reason,
        validate_only: write.dry_run,
        device_id: call.id.clone(),
        how: body.how.number(),
    };
    Ok(Json(Resolved::new(&call.id, write.dry_run, &call.rpc.call(request).await?)))
}

async fn drift(call: Call, query: DriftQuery, _: Empty) -> Result<Page<Vec<Drift>>, Problem> {
    let DriftQuery { class, scope, page_size, page_token } = query;
    let class = class.map_or(0, Name::number);
    let page = call.rpc.call(v1::ListDriftRequest { page_size, page_token, class, scope }).await?;
    Ok(Page(each(&page.drifts, Drift::new), page.next_page_token))
}

async fn sweep(call: Call, _: Empty, _: Empty) -> Result<Json<Option<Sweep>>, Problem> {
    Ok(Json(call.rpc.call(v1::GetSweepRequest {}).await?.sweep.as_ref().map(Sweep::new)))
}

async fn budgets(call: Call, query: BudgetQuery, _: Empty) -> Result<Page<Vec<AzureBudget>>, Problem> {
    let BudgetQuery { scope, mut hub, page_size, page_token } = query;
    call.rpc.expand_hub(&mut hub).await?;
    let page = call.rpc.call(v1::GetBudgetRequest { scope, hub, page_size, page_token }).await?;
    Ok(Page(each(&page.budgets, AzureBudget::new), page.next_page_token))
}
