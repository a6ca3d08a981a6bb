//! Runs the actions of a migration. The API and the console share them.

use berth_json::migration::{Staging, done, is_listed};
use berth_proto::method::STAGE_MIGRATION;
use berth_proto::v1;
use v1::stage_migration_request::Message;

use crate::input::pack_ids;
use crate::problem::Problem;
use crate::queries;
use crate::rpc::Rpc;

pub(crate) enum Step {
    /// Stages the selected devices, or `ids` if the migration is listed.
    Stage {
        ids: Option<Vec<String>>,
        on_error: i32,
        seal: bool,
    },
    Seal,
    Start {
        accept_no_lever: bool,
    },
    /// Releases the given wave, or else the next one.
    Release {
        wave: Option<u32>,
    },
    Pause,
    Resume,
    Cancel,
    RollBack {
        at_once: bool,
    },
    Complete {
        stragglers_max: u64,
    },
    Forget,
}

/// The fields that all actions take.
pub(crate) struct StepContext {
    pub(crate) name: String,
    pub(crate) request_id: String,
    pub(crate) reason: String,
    pub(crate) dry_run: bool,
    /// 0 disables the check.
    pub(crate) expected_revision: u64,
}

#[derive(Default)]
pub(crate) struct StepResult {
    pub(crate) done: String,
    pub(crate) header: Option<v1::ResponseHeader>,
    /// `None` after a dry run or a deletion.
    pub(crate) migration: Option<v1::Migration>,
    pub(crate) staging: Option<Staging>,
}

pub(crate) async fn run(rpc: &Rpc, step: Step, context: StepContext) -> Result<StepResult, Problem> {
    let StepContext { name, request_id, reason, dry_run: validate_only, expected_revision } = context;
    macro_rules! call {
        ($request:ident { $($field:ident),* }) => {
            rpc.call(v1::$request { request_id, reason, validate_only, name, expected_revision, $($field),* }).await?
        };
        ($request:ident { $($field:ident),* }, $done:expr) => {{
            let response = call!($request { $($field),* });
            let done: &dyn Fn(Option<&v1::Migration>) -> String = &$done;
            let done = done(response.migration.as_ref());
            StepResult { done, header: response.header, migration: response.migration, staging: None }
        }};
    }
    Ok(match step {
        Step::Stage { ids, on_error, seal } => {
            let start = v1::StageMigrationStart { request_id, reason, validate_only, name, on_error, seal };
            Box::pin(stage(rpc, start, ids.as_deref())).await?
        }
        Step::Seal => call!(SealMigrationRequest {}, |_| done::SEALED.into()),
        Step::Start { accept_no_lever } => {
            call!(StartMigrationRequest { accept_no_lever }, |_| done::STARTED.into())
        }
        Step::Release { wave } => {
            let wave = match wave {
                Some(wave) => wave,
                None => next_wave(&queries::migration(rpc, &name).await?),
            };
            call!(ReleaseWaveRequest { wave }, |_| done::released(wave))
        }
        Step::Pause => call!(PauseMigrationRequest {}, |_| done::PAUSED.into()),
        Step::Resume => call!(ResumeMigrationRequest {}, |_| done::RESUMED.into()),
        Step::Cancel => call!(CancelMigrationRequest {}, |after| done::cancelled(after).into()),
        Step::RollBack { at_once } => {
            call!(RollBackMigrationRequest { at_once }, |_| done::ROLLING_BACK.into())
        }
        Step::Complete { stragglers_max } => {
            call!(CompleteMigrationRequest { stragglers_max }, |after| done::completed(after).into())
        }
        Step::Forget => {
            let header = call!(ForgetMigrationRequest {}).header;
            StepResult { done: done::FORGOTTEN.into(), header, ..Default::default() }
        }
    })
}

pub(crate) fn next_wave(migration: &v1::Migration) -> u32 {
    migration.waves.iter().take_while(|wave| wave.released).count() as u32
}

async fn stage(
    rpc: &Rpc,
    start: v1::StageMigrationStart,
    ids: Option<&[String]>,
) -> Result<StepResult, Problem> {
    // The node ignores a list that it does not expect.
    match (is_listed(&queries::migration(rpc, &start.name).await?), ids) {
        (true, None) => {
            return Err(Problem::invalid("device_ids", "is missing; this migration takes a list"));
        }
        (false, Some(_)) => {
            return Err(Problem::invalid("device_ids", "must be omitted; this migration has a selector"));
        }
        _ => {}
    }
    // Staging is not atomic, so a dry run looks for rejected devices first.
    if ids.is_some() && start.on_error() != v1::OnError::Continue && !start.validate_only {
        let checked =
            send_members(rpc, v1::StageMigrationStart { validate_only: true, ..start.clone() }, ids).await?;
        if let Some(refused) = checked.staging.iter().flat_map(|staging| &staging.refused_lines).next() {
            let problem =
                format!("{}; nothing was staged. Remove it, or set `on_error` to CONTINUE", refused.problem);
            return Err(Problem::invalid(format_args!("device_ids[{}]", refused.line - 1), problem));
        }
    }
    send_members(rpc, start, ids).await
}

async fn send_members(
    rpc: &Rpc,
    start: v1::StageMigrationStart,
    ids: Option<&[String]>,
) -> Result<StepResult, Problem> {
    let mut messages = vec![Message::Start(start)];
    if let Some(ids) = ids {
        messages.push(Message::Chunk(v1::StageMigrationChunk { packed_device_ids: pack_ids(ids)? }));
    }
    let requests = Vec::from_iter(
        messages.into_iter().map(|message| v1::StageMigrationRequest { message: Some(message) }),
    );
    let mut responses = rpc.stream(STAGE_MIGRATION, &requests).await?;
    let done = if ids.is_some() { done::STAGED } else { done::SELECTING };
    let staging = ids.map(|ids| Staging { devices: ids.len() as u64, ..Staging::default() });
    let mut result = StepResult { done: done.into(), staging, ..Default::default() };
    while let Some(response) = responses.next::<v1::StageMigrationResponse>().await? {
        if let Some(staging) = &mut result.staging {
            staging.add(&response);
        }
        result.header = response.header.or(result.header);
        result.migration = response.migration.or(result.migration);
    }
    Ok(result)
}
