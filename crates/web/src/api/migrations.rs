//! Plans, creates and reads migrations.

use std::num::NonZeroU32;

use berth_json::format::each;
use berth_json::migration::{
    ListedMigration, Member, Migration, MigrationChange, MigrationStatus, Place, may_be_blocked, selector,
};
use berth_json::names::Name;
use berth_json::plan::{ENROLLMENTS_MAX, Plan, Unreachable};
use berth_ops::read;
use berth_ops::review::{Planner, Review};
use berth_ops::spec::{Invalid, SpecInput, TrafficInput};
use berth_ops::start::{Disconnect, NewMove, Request};
use berth_proto::method::{PLAN_MIGRATION, WATCH_MIGRATION};
use berth_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::call::{Call, Consistency, Empty, Read, Write, inputs};
use super::reply::{Json, Lines, Page, Versioned};
use super::{Route, get, post};
use crate::problem::Problem;
use crate::queries::{self, LEADER_TIMEOUT_MS, ListPlanner};
use crate::rpc::path;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(get("/v1/migrations"), "listMigrations", "List migrations", list),
        Route::new(
            post("/v1/migrations", path::<v1::CreateMigrationRequest>()),
            "createMigration",
            "Create a migration",
            create,
        ),
        Route::new(
            post("/v1/migrations/plan", PLAN_MIGRATION),
            "planMigration",
            "Estimate a migration",
            plan,
        ),
        Route::new(
            post("/v1/migrations/evacuate", path::<v1::EvacuateRequest>()),
            "evacuate",
            "Empty a hub or stamp at once",
            evacuate,
        ),
        Route::new(get("/v1/migrations/{number}"), "getMigration", "Get a migration", read),
        Route::new(
            get("/v1/migrations/{number}/members"),
            "listMembers",
            "List a migration's members",
            members,
        ),
        Route::new(
            get("/v1/migrations/{number}/watch"),
            "watchMigration",
            "Follow a migration to its end",
            watch,
        ),
    ]
}

inputs! {
    #[derive(Default)]
    #[serde(default)]
    struct ListQuery {
        phase: Option<Name<v1::MigrationPhase>>,
        /// Lists only migrations that have not ended.
        open: bool,
        page_size: u32,
        page_token: String,
        consistency: Consistency,
    }

    #[derive(Default)]
    #[serde(default)]
    struct MemberQuery {
        /// Lists members in these phases, in addition to `outcome`.
        phase: Vec<Name<v1::MemberPhase>>,
        /// Lists members that left with these outcomes, in addition to `phase`.
        outcome: Vec<Name<v1::MemberOutcome>>,
        /// 1 to 10,000; 0 means 1,000.
        page_size: u32,
        /// Valid for 10 minutes, on the node that returned it.
        page_token: String,
        consistency: Consistency,
    }

    struct PlanBody {
        spec: SpecInput,
        /// The devices of a listed migration, at most 10,000.
        device_ids: Option<Vec<String>>,
        /// Nudges by disabling each identity for this time, 10 to 1,800 seconds.
        disconnect_seconds: Option<NonZeroU32>,
    }

    struct CreateBody {
        spec: SpecInput,
        display_name: Option<String>,
        /// Fails with `STALE_PLAN` if the plan no longer holds.
        plan_token: Option<String>,
        /// Nudges by disabling each identity for this time, 10 to 1,800 seconds.
        disconnect_seconds: Option<NonZeroU32>,
    }

    struct EvacuateBody {
        source: Place,
        target: Place,
        display_name: Option<String>,
        /// Reserves capacity beyond the target's hard limit.
        #[serde(default)]
        overcommit: bool,
        #[serde(default)]
        routes: Vec<String>,
        #[serde(default)]
        traffic: Vec<TrafficInput>,
        /// A direct method that makes a device register again.
        nudge: Option<String>,
        /// A desired twin property that does so instead.
        nudge_property: Option<String>,
        /// Nudges by disabling each identity for this time, 10 to 1,800 seconds.
        disconnect_seconds: Option<NonZeroU32>,
        /// Lets devices register at the target while the source is down. They get their enrollment's initial twin.
        #[serde(default)]
        source_lost: bool,
        /// Kinds of risk that a rollback may take. The evacuation itself needs no consent.
        #[serde(default)]
        accept: Vec<String>,
    }
}

/// A new migration, with its risks.
#[derive(Serialize, JsonSchema)]
struct Creation {
    #[serde(flatten)]
    change: MigrationChange,
    #[serde(flatten)]
    review: Review,
}

/// The result of an evacuation.
#[derive(Serialize, JsonSchema)]
struct Evacuation {
    #[serde(flatten)]
    creation: Creation,
    /// Null if the source has no enabled devices, or the prediction failed.
    unreachable: Option<Unreachable>,
}

async fn list(call: Call, query: ListQuery, _: Empty) -> Result<Page<Vec<ListedMigration>>, Problem> {
    let ListQuery { phase, open, page_size, page_token, consistency: Consistency(consistency) } = query;
    let phase = phase.map_or(0, Name::number);
    let page =
        call.rpc.call(v1::ListMigrationsRequest { page_size, page_token, phase, open, consistency }).await?;
    let mut observed = v1::GetObservationsResponse::default();
    if page.migrations.iter().any(may_be_blocked) {
        observed = read::verdicts(&call.rpc.with_timeout(LEADER_TIMEOUT_MS)).await.unwrap_or_default();
    }
    Ok(Page(
        each(&page.migrations, |migration| ListedMigration::new(migration, &observed)),
        page.next_page_token,
    ))
}

async fn read(call: Call, read: Read, _: Empty) -> Result<Versioned<MigrationStatus>, Problem> {
    let request =
        v1::GetMigrationRequest { name: call.migration()?, consistency: read.consistency.0.clone() };
    let mut response = call.rpc.call(request).await?;
    let migration = response.migration.take().ok_or_else(Problem::incomplete)?;
    let waiting = queries::waiting(&call.rpc, &migration, read.consistency.0).await;
    let observed = queries::observations(&call.rpc, &migration).await;
    Ok(Versioned(MigrationStatus::new(&migration, waiting, &response, &observed), Some(migration.revision)))
}

async fn members(call: Call, query: MemberQuery, _: Empty) -> Result<Page<Vec<Member>>, Problem> {
    let request = v1::ListMembersRequest {
        parent: call.migration()?,
        page_size: query.page_size,
        page_token: query.page_token,
        phases: each(&query.phase, |phase| phase.number()),
        outcomes: each(&query.outcome, |outcome| outcome.number()),
        consistency: query.consistency.0,
    };
    let get =
        v1::GetMigrationRequest { name: request.parent.clone(), consistency: request.consistency.clone() };
    let migration = call.rpc.call(get).await?.migration.ok_or_else(Problem::incomplete)?;
    let page = call.rpc.call(request).await?;
    Ok(Page(each(&page.members, |member| Member::new(&migration, member)), page.next_page_token))
}

async fn watch(call: Call, _: Empty, _: Empty) -> Result<Lines<Migration>, Problem> {
    let mut updates =
        call.rpc.stream(WATCH_MIGRATION, &[v1::WatchMigrationRequest { name: call.migration()? }]).await?;
    Ok(Lines(Box::pin(async_stream::try_stream! {
        while let Some(v1::WatchMigrationResponse { migration, .. }) = updates.next().await? {
            yield Migration::new(&migration.ok_or_else(Problem::incomplete)?);
        }
    })))
}

fn invalid_spec(Invalid { field, problem }: Invalid) -> Problem {
    Problem::invalid(format_args!("spec.{field}"), problem)
}

async fn plan(call: Call, read: Read, mut body: PlanBody) -> Result<Json<Plan>, Problem> {
    call.rpc.expand_spec(&mut body.spec).await?;
    let mut spec = body.spec.into_message().map_err(invalid_spec)?;
    if let Some(seconds) = body.disconnect_seconds {
        Disconnect(seconds).add_to(&mut spec.ramp);
    }
    let ids = body.device_ids.unwrap_or_default();
    let is_listed = selector(&spec).is_none();
    if !is_listed && !ids.is_empty() {
        return Err(Problem::invalid("device_ids", "cannot be combined with a selector; remove one of them"));
    }
    let start = v1::PlanMigrationStart {
        spec: Some(spec),
        consistency: read.consistency.0,
        enrollments_max: ENROLLMENTS_MAX,
        ..Default::default()
    };
    let planner = ListPlanner { rpc: &call.rpc, ids: is_listed.then_some(&ids) };
    let response = planner.plan(start).await?;
    planner.describe(&response).await.map(Json)
}

async fn create(call: Call, write: Write, mut body: CreateBody) -> Result<Json<Creation>, Problem> {
    call.rpc.expand_spec(&mut body.spec).await?;
    let request = v1::CreateMigrationRequest {
        request_id: call.request_id(),
        reason: write.reason,
        validate_only: write.dry_run,
        display_name: body.display_name.unwrap_or_default(),
        spec: Some(body.spec.into_message().map_err(invalid_spec)?),
        plan_token: body.plan_token.unwrap_or_default(),
    };
    let new = NewMove {
        request: Request::Create(Box::new(request)),
        disconnect: body.disconnect_seconds.map(Disconnect),
    };
    start(&call, &new, "the migration", write.dry_run).await.map(Json)
}

async fn evacuate(call: Call, write: Write, mut body: EvacuateBody) -> Result<Json<Evacuation>, Problem> {
    call.rpc.expand_place(&mut body.source).await?;
    call.rpc.expand_place(&mut body.target).await?;
    let name = body.source.name().to_owned();
    let request = v1::EvacuateRequest {
        request_id: call.request_id(),
        reason: write.reason,
        validate_only: write.dry_run,
        source: Some(body.source.into_message()),
        target: Some(body.target.into_message()),
        overcommit: body.overcommit,
        routes: body.routes,
        display_name: body.display_name.unwrap_or_default(),
        traffic: body.traffic.into_iter().map(TrafficInput::into_message).collect(),
        nudge_method: body.nudge.unwrap_or_default(),
        nudge_property: body.nudge_property.unwrap_or_default(),
        source_lost: body.source_lost,
        accept: body.accept,
        ..Default::default()
    };
    let new = NewMove {
        request: Request::Evacuate(Box::new(request)),
        disconnect: body.disconnect_seconds.map(Disconnect),
    };
    let creation = start(&call, &new, &name, write.dry_run).await?;
    Ok(Json(Evacuation { unreachable: creation.review.unreachable.clone(), creation }))
}

/// `name` stands for the migration in a dry run.
async fn start(call: &Call, new: &NewMove, name: &str, dry_run: bool) -> Result<Creation, Problem> {
    let review = Review::of_plan(&new.plan(&ListPlanner::without_list(&call.rpc)).await);
    review.refuse(review.losses())?;
    let outcome = Box::pin(new.create(&call.rpc, dry_run)).await?;
    let change = MigrationChange::new(
        name,
        &outcome.done,
        dry_run,
        outcome.header.as_ref(),
        outcome.migration.as_ref(),
    );
    Ok(Creation { change, review })
}
