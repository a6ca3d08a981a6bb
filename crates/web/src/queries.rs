//! Reads that take several calls. The API and the console share them.

use berth_json::plan::{Plan, PlanContext};
use berth_json::waiting::{Sample, Waiting};
use berth_ops::read;
use berth_ops::review::Planner;
use berth_proto::method::PLAN_MIGRATION;
use berth_proto::v1;
use v1::plan_migration_request::Message;

use crate::input::pack_ids;
use crate::problem::Problem;
use crate::rpc::Rpc;

/// Time limit for the optional parts of a response that only the leader knows.
pub(crate) const LEADER_TIMEOUT_MS: u32 = 2_000;

pub(crate) async fn capacity(rpc: &Rpc, stamp: &str) -> Result<v1::GetCapacityResponse, Problem> {
    read::capacity(rpc, v1::GetCapacityRequest { stamp: stamp.to_owned(), ..Default::default() }).await
}

/// Samples the pending members. If they cannot be listed, the result is empty.
pub(crate) async fn waiting(
    rpc: &Rpc,
    migration: &v1::Migration,
    consistency: Option<v1::Consistency>,
) -> Vec<Waiting> {
    let Some((mut sample, mut request)) = Sample::start(migration, consistency) else { return Vec::new() };
    while let Ok(page) = rpc.call(request.clone()).await
        && sample.add(&page)
    {
        request.page_token = page.next_page_token;
    }
    sample.finish()
}

/// The result is empty without a leader.
pub(crate) async fn observations(rpc: &Rpc, migration: &v1::Migration) -> v1::GetObservationsResponse {
    let request = v1::GetObservationsRequest { migration: migration.name.clone(), ..Default::default() };
    rpc.clone().with_timeout(LEADER_TIMEOUT_MS).call(request).await.unwrap_or_default()
}

pub(crate) async fn explain(rpc: &Rpc, device: &str) -> Option<v1::ExplainDeviceResponse> {
    let request = v1::ExplainDeviceRequest { device_id: device.to_owned() };
    rpc.clone().with_timeout(LEADER_TIMEOUT_MS).call(request).await.ok()
}

/// Requests plans. `ids` are the devices of a listed migration.
pub(crate) struct ListPlanner<'a> {
    pub(crate) rpc: &'a Rpc,
    pub(crate) ids: Option<&'a [String]>,
}

impl Planner for ListPlanner<'_> {
    type Error = Problem;

    async fn plan(&self, start: v1::PlanMigrationStart) -> Result<v1::PlanMigrationResponse, Problem> {
        let mut messages = vec![Message::Start(start)];
        if let Some(ids) = self.ids {
            messages.push(Message::Chunk(v1::StageMigrationChunk { packed_device_ids: pack_ids(ids)? }));
        }
        let requests = Vec::from_iter(
            messages.into_iter().map(|message| v1::PlanMigrationRequest { message: Some(message) }),
        );
        self.rpc.call_at(PLAN_MIGRATION, &requests).await
    }
}

impl<'a> ListPlanner<'a> {
    pub(crate) fn without_list(rpc: &'a Rpc) -> Self {
        Self { rpc, ids: None }
    }

    pub(crate) async fn describe(&self, response: &v1::PlanMigrationResponse) -> Result<Plan, Problem> {
        let plan = response.plan.as_ref().ok_or_else(Problem::incomplete)?;
        let capacity =
            if plan.costs.is_empty() { Default::default() } else { capacity(self.rpc, "").await? };
        let line = |ordinal: u64| if self.ids.is_some() { Some(ordinal + 1) } else { None };
        Ok(Plan::new(
            plan,
            response,
            PlanContext { line: &line, capacity: &capacity, next_steps: Vec::new() },
        ))
    }
}
