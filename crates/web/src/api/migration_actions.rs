//! Actions that change a migration.

use berth_json::migration::{MigrationChange, RollbackPlan, Staging};
use berth_json::names::Name;
use berth_ops::action::{Action, Context, Outcome};
use berth_ops::read;
use berth_ops::review::Review;
use berth_proto::method::STAGE_MIGRATION;
use berth_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::call::{Call, Empty, IF_MATCH, Write, inputs};
use super::reply::Versioned;
use super::{Endpoint, Route, delete, post};
use crate::problem::Problem;
use crate::queries::ListPlanner;
use crate::rpc::path;
use crate::{input, staging};

pub(super) fn routes() -> Vec<Route> {
    let seal = |Empty {}| Action::Seal;
    let start = |StartBody { accept_no_lever, accept }| Action::Start { accept_no_lever, accept };
    let release = |ReleaseBody { wave, accept }| Action::Release { wave, accept };
    let pause = |Empty {}| Action::Pause;
    let resume = |ResumeBody { accept }| Action::Resume { accept };
    let cancel = |Empty {}| Action::Cancel;
    let complete = |CompleteBody { stragglers }| Action::Complete { stragglers_max: stragglers };
    vec![
        Route::new(
            post("/v1/migrations/{number}/stage", STAGE_MIGRATION),
            "stageMigration",
            "Add members",
            stage,
        ),
        action(
            post("/v1/migrations/{number}/seal", path::<v1::SealMigrationRequest>()),
            "sealMigration",
            "Finalize the member list",
            seal,
        ),
        action(
            post("/v1/migrations/{number}/start", path::<v1::StartMigrationRequest>()),
            "startMigration",
            "Start the first wave",
            start,
        ),
        action(
            post("/v1/migrations/{number}/release", path::<v1::ReleaseWaveRequest>()),
            "releaseWave",
            "Start the next wave",
            release,
        ),
        action(
            post("/v1/migrations/{number}/pause", path::<v1::PauseMigrationRequest>()),
            "pauseMigration",
            "Pause a migration",
            pause,
        ),
        action(
            post("/v1/migrations/{number}/resume", path::<v1::ResumeMigrationRequest>()),
            "resumeMigration",
            "Resume a migration, or release the members that wait for consent",
            resume,
        ),
        action(
            post("/v1/migrations/{number}/cancel", path::<v1::CancelMigrationRequest>()),
            "cancelMigration",
            "Cancel a migration",
            cancel,
        ),
        action(
            post("/v1/migrations/{number}/rollback", path::<v1::RollBackMigrationRequest>()),
            "rollBackMigration",
            "Return all members",
            Action::RollBack,
        ),
        action(
            post("/v1/migrations/{number}/nudge", path::<v1::SetNudgeRequest>()),
            "setNudge",
            "Replace the nudge; an empty body turns it off",
            Action::SetNudge,
        ),
        action(
            post("/v1/migrations/{number}/complete", path::<v1::CompleteMigrationRequest>()),
            "completeMigration",
            "Complete a migration",
            complete,
        ),
        Route::new(
            delete("/v1/migrations/{number}", path::<v1::ForgetMigrationRequest>()),
            "forgetMigration",
            "Delete a migration that has ended",
            forget,
        )
        .obeys(&[IF_MATCH]),
    ]
}

inputs! {
    struct StageBody {
        /// The devices of a listed migration, at most 10,000 at a time. Omit them if it has a selector.
        device_ids: Option<Vec<String>>,
        /// `STOP` (the default) fails if a device would be rejected. `CONTINUE` stages the others.
        on_error: Option<Name<v1::OnError>>,
        /// Set to false if more devices follow.
        seal: Option<bool>,
    }

    #[derive(Default)]
    #[serde(default)]
    struct StartBody {
        /// Starts even if Berth cannot control the DPS assignment of some members.
        accept_no_lever: bool,
        /// Further kinds of risk that the move may take.
        accept: Vec<String>,
    }

    struct ReleaseBody {
        /// Fails unless this is the next wave, numbered from 0. Set it if the request may be retried.
        wave: Option<u32>,
        /// Further kinds of risk that the move may take.
        #[serde(default)]
        accept: Vec<String>,
    }

    #[derive(Default)]
    #[serde(default)]
    struct ResumeBody {
        /// Further kinds of risk that the move may take. With this field, the migration need not be paused.
        accept: Vec<String>,
    }

    #[derive(Default)]
    #[serde(default)]
    struct ForgetQuery {
        /// Checks the request and writes nothing.
        dry_run: bool,
        /// Recorded in the audit log. At most 256 bytes.
        reason: String,
        /// The kinds of loss at a lost source to accept, separated by commas.
        accept: String,
    }

    #[derive(Default)]
    #[serde(default)]
    struct CompleteBody {
        /// Maximum number of members that may be left as stragglers.
        stragglers: u64,
    }
}

/// The result of an action.
#[derive(Serialize, JsonSchema)]
struct MigrationAction {
    #[serde(flatten)]
    change: MigrationChange,
    /// Present after listed devices were staged.
    #[serde(skip_serializing_if = "Option::is_none")]
    staging: Option<Staging>,
    /// Present for a rollback. Use a dry run to see it first.
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<RollbackPlan>,
    /// Present for a start, a rollback and the last part of a list.
    #[serde(flatten)]
    review: Option<Review>,
}

fn action<B: DeserializeOwned + JsonSchema + 'static>(
    at: Endpoint,
    operation_id: &'static str,
    summary: &'static str,
    action: fn(B) -> Action,
) -> Route {
    Route::new(at, operation_id, summary, move |call, write, body| run(call, write, action(body)))
        .obeys(&[IF_MATCH])
}

async fn run(call: Call, write: Write, action: Action) -> Result<Versioned<MigrationAction>, Problem> {
    let context = context(&call, write)?;
    let mut plan = None;
    let review = match &action {
        Action::RollBack(input) => {
            let planned = input.plan(&call.rpc, &context.name).await;
            let review = Review::of_rollback(&planned);
            plan = planned.ok();
            Some(review)
        }
        Action::Start { accept, accept_no_lever } => {
            let review =
                Review::of_staged(&ListPlanner::without_list(&call.rpc), &context.name, accept).await;
            // In any other phase, the start is a retry, or fails for a plainer reason.
            if read::migration(&call.rpc, &context.name).await?.phase() == v1::MigrationPhase::Staged {
                review.refuse(review.before_start())?;
                review.refuse_without_lever(&context.name, *accept_no_lever).map_err(Status::from)?;
            }
            Some(review)
        }
        Action::Seal => {
            Some(Review::of_staged(&ListPlanner::without_list(&call.rpc), &context.name, &[]).await)
        }
        _ => None,
    };
    let outcome = action.run(&call.rpc, context.clone()).await?;
    Ok(reply(&context, &outcome, None, plan, review))
}

async fn forget(
    call: Call,
    query: ForgetQuery,
    Empty {}: Empty,
) -> Result<Versioned<MigrationAction>, Problem> {
    let ForgetQuery { dry_run, reason, accept } = query;
    let accept = Vec::from_iter(input::words(&accept).map(|kind| kind.to_string()));
    run(call, Write { dry_run, reason }, Action::Forget { accept }).await
}

async fn stage(call: Call, write: Write, body: StageBody) -> Result<Versioned<MigrationAction>, Problem> {
    let context = context(&call, write)?;
    let (on_error, seal) = (body.on_error.map_or(0, Name::number), body.seal.unwrap_or(true));
    let start = v1::StageMigrationStart { on_error, seal, ..context.clone().into_staging() };
    let (outcome, staging) = staging::stage(&call.rpc, start, body.device_ids.as_deref()).await?;
    // The creation of a listed migration did not know its devices.
    let mut review = None;
    if staging.is_some() && seal && !context.dry_run {
        review = Some(Review::of_staged(&ListPlanner::without_list(&call.rpc), &context.name, &[]).await);
    }
    Ok(reply(&context, &outcome, staging, None, review))
}

fn context(call: &Call, Write { reason, dry_run }: Write) -> Result<Context, Problem> {
    let (name, expected_revision) = (call.migration()?, call.if_match()?.unwrap_or(0));
    Ok(Context { name, request_id: call.request_id(), reason, dry_run, expected_revision })
}

fn reply(
    context: &Context,
    outcome: &Outcome,
    staging: Option<Staging>,
    plan: Option<RollbackPlan>,
    review: Option<Review>,
) -> Versioned<MigrationAction> {
    let (header, migration) = (outcome.header.as_ref(), outcome.migration.as_ref());
    let change = MigrationChange::new(&context.name, &outcome.done, context.dry_run, header, migration);
    Versioned(MigrationAction { change, staging, plan, review }, migration.map(|after| after.revision))
}
