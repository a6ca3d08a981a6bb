//! The progress of a migration. It separates switched lookups from moves that Azure has confirmed.

use berth_core::pluralize;
use berth_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use v1::MigrationPhase as Phase;

use crate::migration::{format_traffic_step, is_cut_over, is_undone, number, wave_members};

/// How many members have switched in lookups, and how many have really moved.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Progress {
    /// For a migration, this includes members that have left it. For a wave, it does not.
    pub members: u64,
    /// Members for which lookups return the target. The device may still be on its source.
    pub switched: u64,
    /// Members that Azure has confirmed at the target.
    pub confirmed: u64,
    /// Switched members that Azure cannot confirm, because they have no DPS instance.
    pub without_dps: u64,
}

impl Progress {
    pub fn of(migration: &v1::Migration) -> Self {
        let start = Self { members: migration.population, ..Self::default() };
        migration.waves.iter().map(|wave| Self::of_wave(migration, wave)).fold(start, |sum, wave| Self {
            members: sum.members,
            switched: sum.switched.saturating_add(wave.switched),
            confirmed: sum.confirmed.saturating_add(wave.confirmed),
            without_dps: sum.without_dps.saturating_add(wave.without_dps),
        })
    }

    pub fn of_wave(migration: &v1::Migration, wave: &v1::MigrationWave) -> Self {
        let (members, switched) = wave_members(wave);
        // After a rollback, only stragglers are finalized at the target.
        let finalized = match migration.phase() {
            Phase::Completing | Phase::Completed => {
                wave.let_go_at_target.saturating_sub(wave.let_go_unsettled)
            }
            _ => 0,
        };
        let settled = wave.members.unwrap_or_default().settled.saturating_add(finalized);
        Self {
            members,
            switched,
            confirmed: settled.saturating_sub(wave.without_dps),
            without_dps: wave.without_dps,
        }
    }

    pub fn is_all_confirmed(&self) -> bool {
        self.confirmed == self.members
    }
}

/// Counts the members that Azure could confirm at the target, but has not.
pub fn awaited_members(migration: &v1::Migration) -> u64 {
    let progress = Progress::of(migration);
    let outcomes = migration.outcomes.unwrap_or_default();
    // A cut-over settles its members without DPS. A handover leaves them behind.
    let behind_without_dps =
        if is_cut_over(migration) { 0 } else { outcomes.not_told.min(migration.without_lever) };
    progress
        .members
        .saturating_sub(progress.confirmed + progress.without_dps + behind_without_dps + left(&outcomes))
}

fn left(outcomes: &v1::MemberOutcomes) -> u64 {
    outcomes.diverted.saturating_add(outcomes.changed_elsewhere).saturating_add(outcomes.removed)
}

/// The progress of a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Returns {
    /// Members of released waves, without those that have left the migration.
    pub members: u64,
    /// Members that Azure has confirmed at their source, or that never left it.
    pub returned: u64,
    /// Members for which lookups return the source. Each counts as returned after its last check in DPS.
    #[serde(skip)]
    at_source: u64,
}

impl Returns {
    /// Returns `None` outside a rollback, and if Azure was not asked to confirm it.
    pub fn of(migration: &v1::Migration) -> Option<Self> {
        let (pending, released) =
            (migration.not_returned?, migration.waves.iter().filter(|wave| wave.released));
        let at_target: u64 = released.clone().map(|wave| wave_members(wave).1).sum();
        let members = released.map(|wave| wave_members(wave).0).sum::<u64>().max(pending);
        Some(Self { members, returned: members - pending, at_source: members.saturating_sub(at_target) })
    }

    /// Continues a line of progress with the lookups, while they are ahead of the last checks.
    pub fn describe_lookups(&self) -> String {
        if self.at_source <= self.returned {
            return String::new();
        }
        format!("; {} {} back at the source", self.at_source, pluralize("lookup", self.at_source))
    }
}

impl std::fmt::Display for Returns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} returned{}", self.returned, self.members, self.describe_lookups())
    }
}

/// Says how far a migration is with its retired members, if it has any.
pub fn describe_retired(migration: &v1::Migration, observed: &v1::GetObservationsResponse) -> Option<String> {
    let done = observed.retired.saturating_sub(observed.retired_pending + observed.retired_skipped);
    let states = [
        (done, if is_undone(migration) { "mapped to the source" } else { "redirected" }),
        (observed.retired_pending, "not redirected yet"),
        (observed.retired_skipped, "without an individual enrollment that Berth can redirect"),
    ];
    let parts = Vec::from_iter(
        states.iter().filter(|(count, _)| *count > 0).map(|(count, state)| format!("{count} {state}")),
    );
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Names the Traffic Manager changes that a failure holds, or that an operator has abandoned.
pub fn traffic_caveat(migration: &v1::Migration) -> Option<String> {
    let open = migration.traffic.iter().filter(|traffic| traffic.stage() != v1::TrafficStage::Done);
    let failed = open.clone().find(|traffic| !traffic.trouble.is_empty())?;
    let changes = Vec::from_iter(open.flat_map(|traffic| &traffic.step).map(format_traffic_step)).join(", ");
    let retry = match migration.phase() {
        Phase::Completing | Phase::Completed if failed.stage() == v1::TrafficStage::LeftAlone => {
            return Some(format!(
                "these Traffic Manager changes were abandoned, so make them yourself: {changes}"
            ));
        }
        Phase::Completing => "wait a minute",
        Phase::Paused => "resume the migration",
        _ => return None,
    };
    let mut text =
        format!("a failure holds these Traffic Manager changes: {changes}; fix its cause and {retry}");
    if migration.next_steps.contains(&v1::MigrationVerb::Complete.into()) {
        text.push_str(&format!(
            ", or abandon them with `berth migrate complete {}`",
            number(&migration.name)
        ));
    }
    Some(text)
}

/// Returns notes about the members and endpoints whose move Azure has not confirmed.
pub fn caveats(migration: &v1::Migration) -> Vec<String> {
    let (progress, outcomes) = (Progress::of(migration), migration.outcomes.unwrap_or_default());
    let list =
        |outcome: &str| format!("`berth migrate members {} {outcome}` lists them", number(&migration.name));
    let counted = [
        (
            migration.unreachable,
            "switched in lookups, but not confirmed by Azure; calls to such a device fail until it registers again"
                .to_owned(),
        ),
        (
            progress.without_dps,
            "switched in lookups only; without a DPS instance, Berth can neither move nor confirm a device".to_owned(),
        ),
        (outcomes.stragglers, format!("left behind as stragglers; {}", list("--outcome straggler"))),
        (
            left(&outcomes),
            format!(
                "no longer in the migration, which neither moves nor returns them; {}",
                list("--outcome changed-elsewhere --outcome diverted --outcome removed")
            ),
        ),
    ];
    let counted = counted.into_iter().filter(|(count, _)| *count > 0);
    let counted = counted.map(|(count, state)| {
        format!("{count} of {} {}: {state}", progress.members, pluralize("member", progress.members))
    });
    let is_unconfirmed_return = matches!(migration.phase(), Phase::RollingBack | Phase::RolledBack)
        && (is_cut_over(migration) || migration.returns_at_once)
        && (migration.not_returned.is_none() || migration.without_lever > 0)
        && migration.waves.iter().any(|wave| wave.released);
    let unconfirmed_return = "this rollback switches lookups and restores enrollments, but Azure does not confirm that \
                              the devices returned; once it has ended, `berth reconcile sweep` finds those that did not";
    let unconfirmed_return = is_unconfirmed_return.then(|| unconfirmed_return.to_owned());
    let revoked = (migration.revoked() > 0).then(|| {
        format!(
            "the counts omit {}, for which nothing waits",
            berth_core::counted(migration.revoked(), "revoked member")
        )
    });
    counted.chain(revoked).chain(unconfirmed_return).chain(traffic_caveat(migration)).collect()
}
