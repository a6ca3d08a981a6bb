//! The first [feature level](crate::FEATURE_LEVEL) of each rule. Level 1 is the first release.
//!
//! Logs and checkpoints depend on these numbers, so they never change.

/// [`crate::Learn`], and imports whose guessed registration ID is taken.
pub const LEARNED_IDS: u32 = 2;
/// A command can name a hub by any of its host names, and a device ID can contain `;`.
pub const HOST_ALIASES: u32 = 2;
/// Abort rules for cut-overs, Traffic Manager steps and a pause for settling handovers, and revised counts, evidence and
/// history of a migration.
pub const MIGRATION_OPTIONS: u32 = 2;
/// [`crate::Provenance`] in imports, and the Azure hold after a restore.
pub const PROVENANCE: u32 = 3;
/// The leader can reset the log's clock.
pub const CLOCK_RESET: u32 = 3;
/// The [`crate::Routing`] endpoints of hubs.
pub const ROUTING: u32 = 4;
/// A member leaves its migration only if its hub changes.
pub const LASTING_MEMBERSHIP: u32 = 5;
/// Members of unreleased waves can be instructed and can arrive. [`crate::MemberEvent::Unsettled`].
pub const EARLY_MOVES: u32 = 5;
/// Evacuations from a lost source.
pub const LOST_SOURCE: u32 = 5;
/// The [`crate::history`], [`crate::Precondition::UnchangedSince`] and [`crate::Command::BatchRemove`].
pub const HISTORY: u32 = 5;
/// [`crate::MigrationAction::Return`], [`crate::MigrationAction::SetNudge`] and the [`crate::disconnect`] nudge.
pub const RETURNS: u32 = 6;
/// Azure can confirm a straggler after its migration has ended.
pub const FOUND_STRAGGLERS: u32 = 6;
/// The history has registration IDs. This level also adds the log's lineage.
pub const HISTORY_IDS: u32 = 6;
/// A hub that Azure reports is recorded even if it is closed or full.
pub const OBSERVED_HUBS: u32 = 7;
/// The limits on open and stored migrations do not apply to an evacuation.
pub const UNLIMITED_EVACUATIONS: u32 = 7;
/// [`crate::MigrationAction::RecordUnreadable`] and [`crate::MigrationAction::Remember`].
pub const MEMOS: u32 = 8;
/// Changes of a device's scope, and [`crate::Learn::overrides`].
pub const SCOPE_CHANGES: u32 = 8;
/// [Retired](crate::Mapping::is_retired) devices. At this level alone, they leave their migrations.
pub const RETIREMENT: u32 = 8;
/// The confirmed members of a cut-over get the evidence of DPS.
pub const CUT_OVER_EVIDENCE: u32 = 8;
/// A retired device is [a member](crate::migration::Member::is_retired) of a migration.
pub const RETIRED_MEMBERS: u32 = 9;
/// An operator's `complete` abandons a cut-over's failed Traffic Manager step.
pub const ABANDONED_TRAFFIC: u32 = 9;
/// The origin of a retired device says whether [a move has chosen its hub](crate::Mapping::is_retired_elsewhere).
pub const RETIRED_ELSEWHERE: u32 = 10;
/// A new scope [reads through](crate::Scope::read_through) unless its patch says otherwise.
pub const READ_THROUGH_DEFAULT: u32 = 11;
/// [`crate::Command::SetMark`].
pub const MARKS: u32 = 11;
/// A new migration has [accepted risks](crate::migration::MigrationHead::accepted), and its spec can have a disconnect nudge.
pub const CONSENT: u32 = 11;
/// [`crate::MigrationAction::MarkTwins`], and an immediate rollback after one that follows the devices.
pub const LEFT_TWINS: u32 = 11;
/// The arrival of a member does not settle it if Azure has never confirmed it at its source.
pub const SLEEPERS: u32 = 11;
