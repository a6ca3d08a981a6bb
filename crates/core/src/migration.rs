//! The specification and state of migrations.
//!
//! A migration is replicated state, so any leader can continue it by calling [`next_step`].
//!
//! Each member's mapping refers to its wave. A cut-over increments the wave's flip counter, which moves any
//! number of devices at one revision. [`crate::Mapping::effective`] applies the flips on read.

mod conflict;
mod consent;
mod enrollment;
mod left_twin;
mod lost;
mod member;
mod memo;
mod next;
mod ramp;
mod reach;
mod retired;
mod revoked;
mod routes;
mod spec;
mod state;
mod target;
mod traffic;
mod waves;

pub use crate::decide::pause_after_restore;
pub use conflict::Conflict;
pub(crate) use consent::accept_command;
pub(crate) use enrollment::controlling_scope;
pub use enrollment::is_without_lever;
pub use left_twin::{LostSource, RESTORE_WITHIN_MS, TwinFate, TwinMark};
pub use member::{Member, MemberOutcome, MemberPhase, MemberTally, MoveKind};
pub use memo::{CANARIES_MAX, Canary, GROUP_MEMO_BYTES_MAX, GroupMemo, Memo, too_few_connected};
pub use next::{NextStep, ROLLBACK_WINDOW_SECONDS, next_step, next_step_ignoring_abort};
pub use ramp::{
    AbortBreach, AbortRule, INSTRUCTED_BUCKETS_MAX, LATE_SECONDS_MAX, NUDGE_BYTES_MAX, Nudge, READY_PARTS,
    Ramp,
};
pub use reach::Rollback;
pub use retired::RetiredCounts;
pub use revoked::Seat;
pub(crate) use spec::stable_hash;
pub use spec::{
    MIGRATION_NAME_BYTES_MAX, Members, MigrationSpec, Mode, Population, ROUTES_BYTES_MAX, ROUTES_MAX,
    SHARE_PARTS, Selector, Target, WAVES_MAX, WaveSize, device_digest, share_bucket,
};
pub use state::{
    Chunk, HISTORY_MAX, HUB_PAIRS_MAX, MIGRATIONS_MAX, Migration, MigrationChange, MigrationHead, Migrations,
    OPEN_MIGRATIONS_MAX, OutcomeCounts, PairCounts, Phase, PhaseChange, UNREADABLE_HUBS_MAX, Wave, WaveState,
};
pub use target::{MemberSource, check_target_capacity, choose_target, no_other_hub};
pub(crate) use target::{capacity_error, choose_target_among, hub_room, stamp_room};
pub(crate) use traffic::validate_steps;
pub use traffic::{
    EndpointKind, EndpointSetting, TRAFFIC_BYTES_MAX, TRAFFIC_ERROR_BYTES_MAX, TRAFFIC_STEPS_MAX,
    TTL_SECONDS_MAX, TrafficAction, TrafficBaseline, TrafficDue, TrafficEvent, TrafficProfile, TrafficStage,
    TrafficState, TrafficStep, TrafficUpdate, WEIGHT_MAX,
};
pub use waves::WaveCursor;
