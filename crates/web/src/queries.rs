//! Reads that take several calls. The API and the console share them.

use berth_json::plan::{ENROLLMENTS_MAX, Plan, PlanContext};
use berth_json::waiting::{Sample, Waiting};
use berth_ops::read;
use berth_proto::method::PLAN_MIGRATION;
use berth_proto::v1;
use v1::plan_migration_request::Message;

use crate::input::pack_ids;
use crate::problem::Problem;
use crate::rpc::Rpc;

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

/// Plans a migration. `ids` are the devices of a listed one.
pub(crate) async fn plan(
    rpc: &Rpc,
    spec: v1::MigrationSpec,
    ids: &[String],
    consistency: Option<v1::Consistency>,
) -> Result<Plan, Problem> {
    let is_listed = berth_json::migration::selector(&spec).is_none();
    if !is_listed && !ids.is_empty() {
        return Err(Problem::invalid("device_ids", "cannot be combined with a selector; remove one of them"));
    }
    let start = v1::PlanMigrationStart {
        spec: Some(spec),
        consistency,
        enrollments_max: ENROLLMENTS_MAX,
        ..Default::default()
    };
    let mut messages = vec![Message::Start(start)];
    if is_listed {
        messages.push(Message::Chunk(v1::StageMigrationChunk { packed_device_ids: pack_ids(ids)? }));
    }
    let requests = Vec::from_iter(
        messages.into_iter().map(|message| v1::PlanMigrationRequest { message: Some(message) }),
    );
    let response: v1::PlanMigrationResponse = rpc.call_at(PLAN_MIGRATION, &requests).await?;
    let plan = response.plan.as_ref().ok_or_else(Problem::incomplete)?;
    let capacity = if plan.costs.is_empty() { Default::default() } else { capacity(rpc, "").await? };
    let line = |ordinal| is_listed.then_some(ordinal + 1);
    Ok(Plan::new(plan, &response, PlanContext { line: &line, capacity: &capacity, next_steps: Vec::new() }))
}
