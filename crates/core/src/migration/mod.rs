//! The specification and state of migrations.
//!
//! A migration is replicated state, so any leader can continue it by calling [`next_step`].
//!
//! Each member's mapping refers to its wave. A cut-over increments the wave's flip counter, which moves any
//! number of devices at one revision. [`crate::Mapping::effective`] applies the flips on read.

mod conflict;
mod enrollment;
mod member;
mod next;
mod ramp;
mod spec;
mod state;
mod traffic;
mod waves;

pub use conflict::Conflict;
pub(crate) use enrollment::controlling_scope;
pub use enrollment::is_without_lever;
pub use member::{Member, MemberOutcome, MemberPhase, Tally, Way};
pub use next::{
    Next, Source, THINKING_SECONDS, check_seats, next, next_unless_aborted, no_other_hub, target_for,
};
pub(crate) use next::{capacity_error, target_among};
pub use ramp::{AbortRule, Breach, LATE_SECONDS_MAX, NUDGE_BYTES_MAX, Nudge, READY_PARTS, Ramp, TOLD_MAX};
pub(crate) use spec::mixed;
pub use spec::{
    MIGRATION_NAME_BYTES_MAX, Members, MigrationSpec, Mode, Population, ROUTES_BYTES_MAX, ROUTES_MAX,
    SHARE_PARTS, Selector, Target, WAVES_MAX, WaveSize, digest_of, share,
};
pub use state::{
    Chunk, HISTORY_MAX, MIGRATIONS_MAX, Migration, MigrationChange, MigrationHead, Migrations, OPEN_MAX,
    Outcomes, Phase, PhaseChange, TRIPLES_MAX, Triple, Wave, WaveState,
};
pub(crate) use traffic::validate_steps;
pub use traffic::{
    EndpointKind, EndpointSetting, TRAFFIC_BYTES_MAX, TRAFFIC_STEPS_MAX, TROUBLE_BYTES_MAX, TTL_SECONDS_MAX,
    TrafficBefore, TrafficDue, TrafficEvent, TrafficMove, TrafficNote, TrafficProfile, TrafficStage,
    TrafficState, TrafficStep, WEIGHT_MAX,
};
pub use waves::WaveCursor;
