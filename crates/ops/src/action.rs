//! Actions that change the phase of a migration.

use std::num::NonZeroU32;

use berth_json::migration::{RollbackPlan, done};
use berth_proto::method::Caller;
use berth_proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::read;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Seal,
    Start {
        accept_no_lever: bool,
        accept: Vec<String>,
    },
    /// Releases the given wave, or else the next one.
    Release {
        wave: Option<u32>,
        accept: Vec<String>,
    },
    Pause,
    Resume {
        accept: Vec<String>,
    },
    Cancel,
    RollBack(RollbackInput),
    SetNudge(NudgeInput),
    Complete {
        stragglers_max: u64,
    },
    Forget {
        accept: Vec<String>,
    },
}

/// A way to make a device register again. Set at most one field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NudgeInput {
    /// A direct method to call.
    pub method: Option<String>,
    /// A desired twin property to set.
    pub property: Option<String>,
    /// Disables the identity for this time, 10 to 1,800 seconds.
    pub disconnect_seconds: Option<NonZeroU32>,
}

impl NudgeInput {
    /// Returns `None` if no field is set.
    pub fn into_message(self) -> Option<v1::Nudge> {
        let nudge = v1::Nudge {
            method: self.method.unwrap_or_default(),
            property: self.property.unwrap_or_default(),
            disconnect_seconds: self.disconnect_seconds.map_or(0, NonZeroU32::get),
        };
        (nudge != v1::Nudge::default()).then_some(nudge)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "RollBackBody")]
pub struct RollbackInput {
    /// Switches all mappings to the source without waiting for devices to register.
    pub now: bool,
    /// Lets each lookup return the target until DPS shows the device at its source. A handover does this by default, and so does an evacuation of a lost source.
    pub follow: bool,
    /// Replaces the migration's nudge.
    pub nudge: Option<NudgeInput>,
    /// Further kinds of risk that the rollback may take. It holds the members that have any other.
    pub accept: Vec<String>,
}

impl RollbackInput {
    fn into_message(self) -> v1::RollbackOptions {
        let nudge = self.nudge.and_then(NudgeInput::into_message);
        v1::RollbackOptions { at_once: self.now, follow: self.follow, nudge, accept: self.accept }
    }

    pub async fn plan<C: Caller>(&self, caller: &C, name: &str) -> Result<RollbackPlan, C::Error> {
        let request =
            v1::PlanRollbackRequest { name: name.to_owned(), options: Some(self.clone().into_message()) };
        Ok(RollbackPlan::new(&caller.call(request).await?))
    }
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
            ($request:ident { $($field:ident),* }) => {{
                // Newer requests are not exhaustive, so they have no literal.
                let mut request = v1::$request::default();
                (request.request_id, request.reason, request.validate_only) = (request_id, reason, validate_only);
                (request.name, request.expected_revision) = (name, expected_revision);
                $(request.$field = $field;)*
                caller.call(request).await?
            }};
            ($request:ident { $($field:ident),* }, |$after:pat_param| $done:expr) => {{
                let response = call!($request { $($field),* });
                let $after = response.migration.as_ref();
                Outcome { done: $done.into(), header: response.header, migration: response.migration }
            }};
        }
        Ok(match self {
            Self::Seal => call!(SealMigrationRequest {}, |_| done::SEALED),
            Self::Start { accept_no_lever, accept } => {
                call!(StartMigrationRequest { accept_no_lever, accept }, |_| done::STARTED)
            }
            Self::Release { wave, accept } => {
                let wave = match wave {
                    Some(wave) => wave,
                    None => next_wave(&read::migration(caller, &name).await?),
                };
                call!(ReleaseWaveRequest { wave, accept }, |_| done::released(wave))
            }
            Self::Pause => call!(PauseMigrationRequest {}, |_| done::PAUSED),
            Self::Resume { accept } => call!(ResumeMigrationRequest { accept }, |_| done::RESUMED),
            Self::Cancel => call!(CancelMigrationRequest {}, |after| done::cancelled(after)),
            Self::RollBack(input) => match input.into_message() {
                // The audit log and the metrics name a plain rollback by this call.
                v1::RollbackOptions { at_once, follow: false, nudge: None, accept } => {
                    call!(RollBackMigrationRequest { at_once, accept }, |_| done::ROLLING_BACK)
                }
                options => {
                    let options = Some(options);
                    call!(StartRollbackRequest { options }, |_| done::ROLLING_BACK)
                }
            },
            Self::SetNudge(input) => {
                let nudge = input.into_message();
                call!(SetNudgeRequest { nudge }, |_| done::NUDGE_SET)
            }
            Self::Complete { stragglers_max } => {
                call!(CompleteMigrationRequest { stragglers_max }, |after| done::completed(after))
            }
            Self::Forget { accept } => {
                let header = call!(ForgetMigrationRequest { accept }).header;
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
