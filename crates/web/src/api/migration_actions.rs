//! Actions that change a migration.

use berth_json::migration::{MigrationChange, Staging};
use berth_json::names::Name;
use berth_proto::v1;
use http::Method;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::call::{Call, Empty, IF_MATCH, Write, inputs};
use super::reply::Versioned;
use super::{Route, delete, post};
use crate::problem::Problem;
use crate::steps::{self, Step, StepContext};

pub(super) fn routes() -> Vec<Route> {
    let stage = |StageBody { device_ids, on_error, seal }| Step::Stage {
        ids: device_ids,
        on_error: on_error.map_or(0, Name::number),
        seal: seal.unwrap_or(true),
    };
    let seal = |Empty {}| Step::Seal;
    let start = |StartBody { accept_no_lever }| Step::Start { accept_no_lever };
    let release = |ReleaseBody { wave }| Step::Release { wave };
    let (pause, resume, cancel) = (|Empty {}| Step::Pause, |Empty {}| Step::Resume, |Empty {}| Step::Cancel);
    let roll_back = |RollBackBody { now }| Step::RollBack { at_once: now };
    let complete = |CompleteBody { stragglers }| Step::Complete { stragglers_max: stragglers };
    let forget = |Empty {}| Step::Forget;
    vec![
        action(post("/v1/migrations/{number}/stage"), "stageMigration", "Add members", stage).obeys(&[]),
        action(post("/v1/migrations/{number}/seal"), "sealMigration", "Finalize the member list", seal),
        action(post("/v1/migrations/{number}/start"), "startMigration", "Start the first wave", start),
        action(post("/v1/migrations/{number}/release"), "releaseWave", "Start the next wave", release),
        action(post("/v1/migrations/{number}/pause"), "pauseMigration", "Pause a migration", pause),
        action(post("/v1/migrations/{number}/resume"), "resumeMigration", "Resume a migration", resume),
        action(post("/v1/migrations/{number}/cancel"), "cancelMigration", "Cancel a migration", cancel),
        action(
            post("/v1/migrations/{number}/rollback"),
            "rollBackMigration",
            "Return all members",
            roll_back,
        ),
        action(
            post("/v1/migrations/{number}/complete"),
            "completeMigration",
            "Complete a migration",
            complete,
        ),
        action(
            delete("/v1/migrations/{number}"),
            "forgetMigration",
            "Delete a migration that has ended",
            forget,
        ),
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
    }

    struct ReleaseBody {
        /// Fails unless this is the next wave, numbered from 0. Set it if the request may be retried.
        wave: Option<u32>,
    }

    #[derive(Default)]
    #[serde(default)]
    struct RollBackBody {
        /// Switches all mappings to the source without waiting for devices to register.
        now: bool,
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
}

fn action<B: DeserializeOwned + JsonSchema + 'static>(
    at: (Method, &'static str),
    operation_id: &'static str,
    summary: &'static str,
    step: fn(B) -> Step,
) -> Route {
    Route::new(at, operation_id, summary, move |call, write, body| run(call, write, step(body)))
        .obeys(&[IF_MATCH])
}

async fn run(call: Call, write: Write, step: Step) -> Result<Versioned<MigrationAction>, Problem> {
    let name = call.migration()?;
    let context = StepContext {
        name: name.clone(),
        request_id: call.request_id(),
        reason: write.reason,
        dry_run: write.dry_run,
        expected_revision: call.if_match()?.unwrap_or(0),
    };
    let result = steps::run(&call.rpc, step, context).await?;
    let migration = result.migration.as_ref();
    let change = MigrationChange::new(&name, &result.done, write.dry_run, result.header.as_ref(), migration);
    Ok(Versioned(MigrationAction { change, staging: result.staging }, migration.map(|after| after.revision)))
}
