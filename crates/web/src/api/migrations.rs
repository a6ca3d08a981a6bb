//! Plans, creates and reads migrations.

use berth_json::format::each;
use berth_json::migration::{
    ListedMigration, Member, Migration, MigrationChange, MigrationStatus, Place, done,
};
use berth_json::names::Name;
use berth_json::plan::{ENROLLMENTS_MAX, Plan, Unreachable, evacuation_spec};
use berth_ops::spec::{Invalid, SpecInput, TrafficInput};
use berth_proto::method::{PLAN_MIGRATION, WATCH_MIGRATION};
use berth_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::call::{Call, Consistency, Empty, Read, Write, inputs};
use super::reply::{Json, Lines, Page, Versioned};
use super::{Route, get, post};
use crate::problem::Problem;
use crate::queries;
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
    }

    struct CreateBody {
        spec: SpecInput,
        display_name: Option<String>,
        /// Fails with `STALE_PLAN` if the plan no longer holds.
        plan_token: Option<String>,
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
        /// Lets devices register at the target while the source is down. They get their enrollment's initial twin.
        #[serde(default)]
        source_lost: bool,
    }
}

/// The result of an evacuation.
#[derive(Serialize, JsonSchema)]
struct Evacuation {
    #[serde(flatten)]
    change: MigrationChange,
    /// Null if the source has no enabled devices, or the prediction failed.
    unreachable: Option<Unreachable>,
}

async fn list(call: Call, query: ListQuery, _: Empty) -> Result<Page<Vec<ListedMigration>>, Problem> {
    let ListQuery { phase, open, page_size, page_token, consistency: Consistency(consistency) } = query;
    let phase = phase.map_or(0, Name::number);
    let page =
        call.rpc.call(v1::ListMigrationsRequest { page_size, page_token, phase, open, consistency }).await?;
    Ok(Page(each(&page.migrations, ListedMigration::new), page.next_page_token))
}

async fn read(call: Call, read: Read, _: Empty) -> Result<Versioned<MigrationStatus>, Problem> {
    let request =
        v1::GetMigrationRequest { name: call.migration()?, consistency: read.consistency.0.clone() };
    let response = call.rpc.call(request).await?;
    let migration = response.migration.ok_or_else(Problem::incomplete)?;
    let waiting = queries::waiting(&call.rpc, &migration, read.consistency.0).await;
    Ok(Versioned(MigrationStatus::new(&migration, waiting, &response.header), Some(migration.revision)))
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
    let page = call.rpc.call(request).await?;
    Ok(Page(each(&page.members, Member::new), page.next_page_token))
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

async fn plan(call: Call, read: Read, body: PlanBody) -> Result<Json<Plan>, Problem> {
    let (spec, ids) = (body.spec.into_message().map_err(invalid_spec)?, body.device_ids.unwrap_or_default());
    queries::plan(&call.rpc, spec, &ids, read.consistency.0).await.map(Json)
}

async fn create(call: Call, write: Write, body: CreateBody) -> Result<Json<MigrationChange>, Problem> {
    let request = v1::CreateMigrationRequest {
        request_id: call.request_id(),
        reason: write.reason,
        validate_only: write.dry_run,
        display_name: body.display_name.unwrap_or_default(),
        spec: Some(body.spec.into_message().map_err(invalid_spec)?),
        plan_token: body.plan_token.unwrap_or_default(),
    };
    let v1::CreateMigrationResponse { header, migration } = call.rpc.call(request).await?;
    Ok(Json(MigrationChange::new(
        "the migration",
        done::CREATED,
        write.dry_run,
        header.as_ref(),
        migration.as_ref(),
    )))
}

async fn evacuate(call: Call, write: Write, body: EvacuateBody) -> Result<Json<Evacuation>, Problem> {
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
    };
    // Sampling can take seconds, so it must not delay an evacuation. Nor must a failed plan block one.
    let enrollments_max = if write.dry_run { ENROLLMENTS_MAX } else { 0 };
    let start = v1::PlanMigrationStart {
        spec: Some(evacuation_spec(&request)),
        enrollments_max,
        ..Default::default()
    };
    let first =
        [v1::PlanMigrationRequest { message: Some(v1::plan_migration_request::Message::Start(start)) }];
    let planned: Option<v1::PlanMigrationResponse> = call.rpc.call_at(PLAN_MIGRATION, &first).await.ok();
    let unreachable = planned.and_then(|planned| planned.plan?.unreachable).as_ref().map(Unreachable::new);
    let v1::EvacuateResponse { header, migration } = call.rpc.call(request).await?;
    let change =
        MigrationChange::new(&name, done::EVACUATING, write.dry_run, header.as_ref(), migration.as_ref());
    Ok(Json(Evacuation { change, unreachable }))
}
