//! Plans a migration: a dry run against one snapshot.

use std::time::Duration;

use berth_consensus::directory::data_loss;
use berth_core::limits::QuotaConfig;
use berth_core::migration::{MigrationSpec, Nudge, Population};
use berth_core::plan::{PLAN_ENROLLMENTS_MAX, PLAN_LISTED_MAX, Plan, Planner};
use berth_core::risk::RiskKinds;
use berth_core::{DeviceId, Mapping, MigrationNo, Rejection, View};
use berth_edge::listener::Allowance;
use berth_edge::scan_pool;
use berth_migrate::chunk_members;
use berth_proto::convert::{Consistency, PackedIds, migration_no, migration_spec_from, plan_message};
use berth_proto::error::ApiError;
use berth_proto::v1::plan_migration_request::Message;
use berth_proto::{PlanToken, v1};
use berth_store::machine::{RowDamage, Snapshot, ViewQuery};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tonic::Status;

use super::basis::basis;
use super::preflight::obstacles;
use crate::rpc::Api;
use crate::rpc::device::check_batch_size;
use crate::rpc::migration::unknown_migration;

/// Time limit for the first message.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for each later message. The handler holds a snapshot while it waits.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of devices scanned between cancellation points.
const STEP_DEVICES: usize = 20_000;

/// The messages of a plan. The first can come with a nudge that replaces the spec's.
type PlanMessages = BoxStream<'static, Result<(v1::PlanMigrationRequest, Option<Nudge>), Status>>;

impl Api {
    pub(crate) async fn plan(
        &self,
        allowance: Allowance,
        mut messages: PlanMessages,
    ) -> Result<v1::PlanMigrationResponse, Status> {
        let (first, nudge) = next_message(&mut messages, START_TIMEOUT).await?.unwrap_or_default();
        let Some(Message::Start(start)) = first.message else {
            return Err(
                ApiError::invalid("start", "is missing; it must be the first message of a plan").into()
            );
        };
        let consistency = Consistency::from_message(start.consistency.as_ref())?;
        if start.enrollments_max as usize > PLAN_ENROLLMENTS_MAX {
            let problem = format!("{}; at most {PLAN_ENROLLMENTS_MAX} are allowed", start.enrollments_max);
            return Err(ApiError::invalid("start.enrollments_max", problem).into());
        }
        if !start.migration.is_empty() {
            let accepts = RiskKinds::parse(&start.accept)
                .map_err(|problem| ApiError::invalid("start.accept", problem))?;
            return Ok(self
                .plan_remaining(&start.migration, accepts, consistency, start.enrollments_max)
                .await?);
        }
        let requested = migration_spec_from("", start.spec)?;
        let mut spec = requested.clone();
        spec.ramp.nudge = nudge.or(spec.ramp.nudge);
        // A scan can take seconds, so it must not delay an evacuation.
        if start.enrollments_max > 0 && !spec.is_evacuation() {
            self.learn_registrations().await;
        }
        let quotas = &self.reconciler.quotas.0;
        let begin = |snapshot: &Snapshot| {
            let spec = snapshot.topology().canonical_spec(&spec);
            let planner = snapshot.view(StartPlan(&spec, quotas)).map_err(|damage| data_loss(&damage))?;
            planner.map_err(ApiError::from)
        };
        let (fresh, planner) = self.directory.find(consistency, begin).await?;
        let snapshot = fresh.snapshot.clone();
        let spec = snapshot.topology().canonical_spec(&spec);
        let planner = match spec.population {
            Population::Listed => {
                let pins = self.directory.pins();
                let pin = pins.hold(&allowance.holder, snapshot.clone(), 1)?.pin;
                let expired = || ApiError::SnapshotExpired { revision: snapshot.revision().0 };
                let pinned = || Ok(pins.find(pin).ok_or_else(expired)?.snapshot);
                let planner = add_listed(pinned, &allowance, planner, messages).await;
                pins.release(pin);
                planner?
            }
            Population::Selected(_) => add_selected(&snapshot, planner).await?,
        };
        let mut plan = snapshot.view(FinishPlan(planner)).map_err(|damage| data_loss(&damage))?;
        let revision = snapshot.revision().0;
        let inputs_hash = basis(&snapshot, &requested)?;
        let header = self.header(&fresh);
        let obstacles = obstacles(&snapshot, &spec, &plan)?;
        drop(fresh);
        let mut message = self.assess_plan(snapshot, &spec, None, &mut plan, start.enrollments_max).await;
        message.obstacles.extend(obstacles.into_iter().map(Into::into));
        let token = PlanToken {
            revision,
            inputs_hash,
            members: plan.members,
            digest: plan.digest,
            duration_ms: plan.duration_ms,
            candidates: plan.candidates,
        };
        Ok(v1::PlanMigrationResponse {
            header: Some(header),
            plan: Some(message),
            plan_token: token.encode(),
        })
    }

    /// Plans the remaining work of an existing migration.
    async fn plan_remaining(
        &self,
        name: &str,
        accepts: RiskKinds,
        consistency: Consistency,
        sample_size: u32,
    ) -> Result<v1::PlanMigrationResponse, ApiError> {
        let no = migration_no(name).map_err(|problem| ApiError::invalid("start.migration", problem))?;
        let quotas = &self.reconciler.quotas.0;
        let begin = |snapshot: &Snapshot| {
            let migration = snapshot.migrations().get(no).ok_or_else(|| unknown_migration(no))?;
            let mut spec = MigrationSpec::clone(&migration.spec);
            spec.ramp.nudge = migration.nudge().cloned();
            spec.accepted |= accepts;
            let planner =
                snapshot.view(StartRemainingPlan(&spec, quotas)).map_err(|damage| data_loss(&damage))?;
            Ok((planner, migration.head.chunks, spec))
        };
        let (fresh, (mut planner, chunks, spec)) = self.directory.find(consistency, begin).await?;
        for chunk in 0..chunks {
            let snapshot = fresh.snapshot.clone();
            let task = move || add_unsettled(&snapshot, planner, no, chunk);
            planner = scan_pool::run(task).await?.map_err(|damage| data_loss(&damage))?;
        }
        let mut plan = fresh.snapshot.view(FinishPlan(planner)).map_err(|damage| data_loss(&damage))?;
        let header = Some(self.header(&fresh));
        let plan = if sample_size > 0 {
            self.assess_plan(fresh.snapshot, &spec, Some(no), &mut plan, sample_size).await
        } else {
            let warnings = plan.advice.iter().map(|advice| advice.text.clone()).collect();
            v1::MigrationPlan { warnings, ..plan_message(&plan) }
        };
        Ok(v1::PlanMigrationResponse { header, plan: Some(plan), plan_token: String::new() })
    }
}

/// Adds a chunk's unsettled members to the planner, as if they were still at their source.
fn add_unsettled(
    snapshot: &Snapshot,
    mut planner: Planner,
    no: MigrationNo,
    chunk: u32,
) -> Result<Planner, RowDamage> {
    for (device, mapping, member) in chunk_members(snapshot, no, chunk)? {
        if !member.is_settled {
            let mapping = Mapping { hub: Some(member.source), member: None, ..mapping };
            planner.add(snapshot.topology(), &device, Some(&mapping), snapshot.labels(mapping.labels));
        }
    }
    Ok(planner)
}

async fn next_message(
    messages: &mut PlanMessages,
    timeout: Duration,
) -> Result<Option<(v1::PlanMigrationRequest, Option<Nudge>)>, Status> {
    match tokio::time::timeout(timeout, messages.next()).await {
        Ok(message) => message.transpose(),
        Err(_) => {
            let waiting_for = "waiting for the next message of the plan".to_owned();
            Err(ApiError::DeadlineExceeded { waiting_for }.into())
        }
    }
}

/// Passes all devices to the planner. Works in steps, so that dropping the future stops the scan.
pub(crate) async fn add_selected(snapshot: &Snapshot, mut planner: Planner) -> Result<Planner, ApiError> {
    let mut page = 0;
    while page < snapshot.device_pages() {
        let snapshot = snapshot.clone();
        let task = move || scan_step(&snapshot, planner, page);
        (planner, page) = scan_pool::run(task).await?.map_err(|damage| data_loss(&damage))?;
    }
    Ok(planner)
}

/// Passes about [`STEP_DEVICES`] devices to the planner. Returns the next storage page.
fn scan_step(snapshot: &Snapshot, mut planner: Planner, from: u32) -> Result<(Planner, u32), RowDamage> {
    let (mut page, mut scanned) = (from, 0);
    while page < snapshot.device_pages() && scanned < STEP_DEVICES {
        snapshot.devices_in_page(page, |device, mapping| {
            scanned += 1;
            if let Ok(device) = DeviceId::parse(device) {
                let labels = snapshot.labels(mapping.labels);
                planner.add(snapshot.topology(), &device, Some(&mapping), labels);
            }
        })?;
        page += 1;
    }
    Ok((planner, page))
}

/// Passes the devices listed in the stream to the planner.
async fn add_listed(
    pinned: impl Fn() -> Result<Snapshot, ApiError>,
    allowance: &Allowance,
    mut planner: Planner,
    mut messages: PlanMessages,
) -> Result<Planner, Status> {
    let mut reserved = None;
    while let Some((message, _)) = next_message(&mut messages, CHUNK_TIMEOUT).await? {
        let Some(Message::Chunk(chunk)) = message.message else {
            return Err(ApiError::invalid(
                "message",
                "is not a chunk; only chunks can follow the start message",
            )
            .into());
        };
        let count = PackedIds::new(&chunk.packed_device_ids).count_ids();
        check_batch_size(count)?;
        if planner.candidates().saturating_add(count as u64) > PLAN_LISTED_MAX {
            let problem = format!("more than {PLAN_LISTED_MAX} devices; plan them in parts");
            return Err(ApiError::invalid("packed_device_ids", problem).into());
        }
        // The planner keeps a hash of each device.
        drop(reserved.take());
        reserved = Some(allowance.reserve((planner.candidates() as usize + count) * size_of::<u64>())?);
        let snapshot = pinned()?;
        planner = scan_pool::run(move || add_packed(&snapshot, planner, &chunk.packed_device_ids)).await??;
    }
    Ok(planner)
}

fn add_packed(snapshot: &Snapshot, mut planner: Planner, ids: &[u8]) -> Result<Planner, ApiError> {
    for id in PackedIds::new(ids) {
        let parsed = id.map_err(|error| error.to_string());
        let parsed = parsed.and_then(|id| DeviceId::parse(id).map_err(|error| error.to_string()));
        let device = parsed.map_err(|problem| {
            ApiError::invalid("packed_device_ids", format!("position {}: {problem}", planner.candidates()))
        })?;
        let mapping = snapshot.device(&device).map_err(|damage| data_loss(&damage))?;
        let labels = mapping.as_ref().and_then(|mapping| snapshot.labels(mapping.labels));
        planner.add(snapshot.topology(), &device, mapping.as_ref(), labels);
    }
    Ok(planner)
}

struct StartPlan<'a>(&'a MigrationSpec, &'a QuotaConfig);

impl ViewQuery for StartPlan<'_> {
    type Output = Result<Planner, Rejection>;

    fn run(self, view: &impl View) -> Self::Output {
        Ok(Planner::new(view, self.0.clone())?.with_quotas(self.1.clone()))
    }
}

/// Creates a planner for the remaining work of a migration.
struct StartRemainingPlan<'a>(&'a MigrationSpec, &'a QuotaConfig);

impl ViewQuery for StartRemainingPlan<'_> {
    type Output = Planner;

    fn run(self, view: &impl View) -> Self::Output {
        Planner::for_remaining(view, self.0).with_quotas(self.1.clone())
    }
}

pub(crate) struct FinishPlan(pub(crate) Planner);

impl ViewQuery for FinishPlan {
    type Output = Plan;

    fn run(self, view: &impl View) -> Self::Output {
        self.0.finish(view)
    }
}
