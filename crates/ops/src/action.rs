//! Actions that change the phase of a migration.

use berth_json::migration::done;
use berth_proto::method::Caller;
use berth_proto::v1;

use crate::read;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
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
#[derive(Debug, Clone, Default)]
pub struct Context {
    /// Resource name of the migration.
    pub name: String,
    pub request_id: String,
    pub reason: String,
    pub dry_run: bool,
    /// 0 disables the check.
    pub expected_revision: u64,
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// A value of [`done`].
    pub done: String,
    pub header: Option<v1::ResponseHeader>,
    /// `None` after a dry run or a deletion.
    pub migration: Option<v1::Migration>,
}

impl Action {
    pub async fn run<C: Caller>(self, caller: &C, context: Context) -> Result<Outcome, C::Error> {
        let Context { name, request_id, reason, dry_run: validate_only, expected_revision } = context;
        macro_rules! call {
            ($request:ident { $($field:ident),* }) => {
                caller.call(v1::$request { request_id, reason, validate_only, name, expected_revision, $($field),* }).await?
            };
            ($request:ident { $($field:ident),* }, |$after:pat_param| $done:expr) => {{
                let response = call!($request { $($field),* });
                let $after = response.migration.as_ref();
                Outcome { done: $done.into(), header: response.header, migration: response.migration }
            }};
        }
        Ok(match self {
            Self::Seal => call!(SealMigrationRequest {}, |_| done::SEALED),
            Self::Start { accept_no_lever } => {
                call!(StartMigrationRequest { accept_no_lever }, |_| done::STARTED)
            }
            Self::Release { wave } => {
                let wave = match wave {
                    Some(wave) => wave,
                    None => next_wave(&read::migration(caller, &name).await?),
                };
                call!(ReleaseWaveRequest { wave }, |_| done::released(wave))
            }
            Self::Pause => call!(PauseMigrationRequest {}, |_| done::PAUSED),
            Self::Resume => call!(ResumeMigrationRequest {}, |_| done::RESUMED),
            Self::Cancel => call!(CancelMigrationRequest {}, |after| done::cancelled(after)),
            Self::RollBack { at_once } => call!(RollBackMigrationRequest { at_once }, |_| done::ROLLING_BACK),
            Self::Complete { stragglers_max } => {
                call!(CompleteMigrationRequest { stragglers_max }, |after| done::completed(after))
            }
            Self::Forget => {
                let header = call!(ForgetMigrationRequest {}).header;
                Outcome { done: done::FORGOTTEN.into(), header, migration: None }
            }
        })
    }
}

impl Context {
    /// Returns the first message of a staging stream. Staging has no revision check.
    pub fn into_staging(self) -> v1::StageMigrationStart {
        let Self { name, request_id, reason, dry_run: validate_only, .. } = self;
        v1::StageMigrationStart { request_id, reason, validate_only, name, ..Default::default() }
    }
}

/// Returns the first unreleased wave. If another caller releases it first, the cluster rejects the request.
pub fn next_wave(migration: &v1::Migration) -> u32 {
    migration.waves.iter().take_while(|wave| wave.released).count() as u32
}

/// Returns true while the member list is not final.
pub fn accepts_members(migration: &v1::Migration) -> bool {
    matches!(migration.phase(), v1::MigrationPhase::Planned | v1::MigrationPhase::Staging)
}
