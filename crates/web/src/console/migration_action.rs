//! The buttons of a migration, and what each of them does.

use std::num::NonZeroU32;

use berth_core::history::OWN_ACTOR;
use berth_json::format::text;
use berth_json::migration::{
    Place, is_cut_over, is_evacuation, is_listed, is_source_lost, number, selector, wave_members,
};
use berth_json::next_steps::{can_follow, pending_members, should_follow, uncordon_command};
use berth_json::risk::{Risk, RiskKind, RiskKinds};
use berth_ops::action::{Action, Context, NudgeInput, RollbackInput, next_wave};
use berth_ops::review::{Review, Unaccepted};
use berth_proto::kinds::ConditionKind;
use berth_proto::method::STAGE_MIGRATION;
use berth_proto::v1;
use http::StatusCode;
use maud::{Html, html};
use tonic::Status;
use v1::{MigrationPhase as Phase, MigrationVerb as Verb};

use super::action::{Change, Done, Proposal, Query, nudge_fields, parse_disconnect};
use super::text::{count, counted, utc, words};
use super::widgets::{self, migration_link};
use super::{Visit, migration};
use crate::problem::Problem;
use crate::queries::ListPlanner;
use crate::rpc::path;
use crate::{input, staging};

/// Each verb's name in a link, its label, its button's class and its call. The nudge has no verb of its own.
const VERBS: [(Verb, &str, &str, &str, &str); 11] = [
    (Verb::Stage, "stage", "Stage", "primary", STAGE_MIGRATION),
    (Verb::Seal, "seal", "Seal", "", path::<v1::SealMigrationRequest>()),
    (Verb::Start, "start", "Start", "primary", path::<v1::StartMigrationRequest>()),
    (Verb::Release, "release", "Release next wave", "primary", path::<v1::ReleaseWaveRequest>()),
    (Verb::Resume, "resume", "Resume", "primary", path::<v1::ResumeMigrationRequest>()),
    (Verb::Pause, "pause", "Pause", "", path::<v1::PauseMigrationRequest>()),
    (Verb::Unspecified, "nudge", "Set nudge", "", path::<v1::SetNudgeRequest>()),
    (Verb::Complete, "complete", "Complete", "", path::<v1::CompleteMigrationRequest>()),
    (Verb::Cancel, "cancel", "Cancel", "danger", path::<v1::CancelMigrationRequest>()),
    (Verb::RollBack, "rollback", "Roll back", "danger", path::<v1::RollBackMigrationRequest>()),
    (Verb::Forget, "forget", "Delete", "danger", path::<v1::ForgetMigrationRequest>()),
];

/// The label of a resume that accepts risks.
const ACCEPT: &str = "Accept the risks";

pub(super) fn call_of(action: &str) -> Option<&'static str> {
    VERBS.into_iter().find(|(_, name, ..)| *name == action).map(|(.., call)| call)
}

/// The revision of the last history entry. The migration's own revision also changes with each member's progress.
fn last_change(migration: &v1::Migration) -> u64 {
    migration.history.last().map_or(0, |change| change.revision)
}

fn has_button(migration: &v1::Migration, verb: Verb) -> bool {
    // Listed members are staged when the console creates the migration.
    match verb {
        Verb::Unspecified => {
            pending_members(migration) > 0
                && !matches!(migration.phase(), Phase::Completing | Phase::Cancelling)
        }
        Verb::RollBack if can_follow(migration) || is_following(migration) => true,
        _ => migration.next_steps.contains(&verb.into()) && !(verb == Verb::Stage && is_listed(migration)),
    }
}

/// Returns true during the rollback of a cut-over that follows its devices, and could still switch their lookups.
fn is_following(migration: &v1::Migration) -> bool {
    migration.phase() == Phase::RollingBack && migration.follows_devices && !migration.leaves_stragglers
}

/// Offers a second evacuation that declares the source lost, if the first one cannot move its devices without that.
pub(super) fn lost_source_button(visit: &Visit, migration: &v1::Migration) -> Option<Html> {
    let spec = migration.spec.as_ref()?;
    let source = selector(spec)?;
    let is_down = |condition: &v1::Condition| {
        condition.kind == ConditionKind::MigrationHubDown
            && (source.hub.is_empty() || condition.subject == source.hub)
    };
    let is_running = matches!(migration.phase(), Phase::Moving | Phase::Settling);
    if !is_evacuation(migration)
        || spec.source_lost
        || !is_running
        || !visit.overview.status.conditions.iter().any(is_down)
    {
        return None;
    }
    let from =
        if source.hub.is_empty() { format!("stamp:{}", source.stamp) } else { format!("hub:{}", source.hub) };
    let to = match Place::from_message(spec.target.as_ref()?)? {
        Place::Hub(name) => format!("hub:{name}"),
        Place::Stamp(name) => format!("stamp:{name}"),
    };
    let query = [("do", "evacuate"), ("id", &from), ("to", &to), ("source_lost", "true")];
    Some(widgets::action("Declare the source lost", "danger", &query))
}

/// Replaces each command of a message with the name of the button that does the same, if the caller has buttons.
pub(super) fn name_buttons(visit: &Visit, migration: &v1::Migration, message: &str) -> String {
    let button = |command: &str| {
        let ["berth", "migrate", name, no, ref flags @ ..] = Vec::from_iter(command.split(' '))[..] else {
            return None;
        };
        let (verb, _, label, ..) = VERBS.into_iter().find(|(_, known, ..)| *known == name)?;
        if flags.contains(&"--accept") {
            return (visit.can_operate() && no == number(&migration.name)).then(|| format!("“{ACCEPT}”"));
        }
        let option = if flags.contains(&"--disconnect") { " with a disconnect" } else { "" };
        (visit.can_operate() && no == number(&migration.name) && has_button(migration, verb))
            .then(|| format!("“{label}”{option}"))
    };
    let mut named = message.to_owned();
    for command in message.split('`').skip(1).step_by(2) {
        if let Some(button) = button(command) {
            named = named.replace(&format!("`{command}`"), &button);
        }
    }
    named
}

pub(super) fn buttons(migration: &v1::Migration, blocker: Option<&Risk>) -> Html {
    let seen = last_change(migration).to_string();
    let unaccepted = blocker.map(|blocker| blocker.accept.join(",")).unwrap_or_default();
    let accept =
        [("do", "resume"), ("id", number(&migration.name)), ("seen", &seen), ("accept", &unaccepted)];
    html! { @if !unaccepted.is_empty() { (widgets::action(ACCEPT, "danger", &accept)) }
    @for (verb, name, label, class, _) in VERBS.into_iter().filter(|(verb, ..)| has_button(migration, *verb)) {
        @let query = [("do", name), ("id", number(&migration.name)), ("seen", &seen), ("follow", "true")];
        @let follows = verb == Verb::RollBack && ((should_follow(migration) && !is_source_lost(migration) && !is_following(migration)) || can_follow(migration));
        (widgets::action(label, class, &query[..3 + usize::from(follows)]))
    } }
}

/// Returns `None` if the query names no migration verb.
pub(super) async fn propose(
    visit: &Visit,
    query: &mut Query,
    change: Change,
) -> Result<Option<Proposal>, Problem> {
    let Some((verb, _, label, class, _)) = VERBS.into_iter().find(|(_, name, ..)| *name == query.action)
    else {
        return Ok(None);
    };
    let migration = migration::read(visit).await?;
    let nudge = stored_nudge(&migration);
    if matches!(verb, Verb::Unspecified | Verb::RollBack) && is_first_view(visit)? {
        query.nudge = nudge.method.clone().unwrap_or_default();
        query.nudge_property = nudge.property.clone().unwrap_or_default();
        query.disconnect = nudge.disconnect_seconds.map(|seconds| seconds.to_string()).unwrap_or_default();
    }
    let accepted = RiskKinds::parse(input::words(&query.accept))
        .map_err(|problem| Problem::invalid("accept", problem))?;
    let (label, class) =
        if verb == Verb::Resume && !accepted.is_empty() { (ACCEPT, "danger") } else { (label, class) };
    let (action, mut effect, mut options) = describe(verb, &migration, query, accepted);
    let reviewed = match &action {
        Some(action) => review(visit, action, &migration, change.dry_run).await,
        None => Reviewed::default(),
    };
    let without_lever = migration.without_lever.max(reviewed.start.without_lever);
    if verb == Verb::Start && without_lever > 0 {
        let label = format!(
            "Accept that Berth cannot control the DPS assignment of {}",
            counted(without_lever, "member")
        );
        options = Some(widgets::checkbox("accept_no_lever", &label, query.accept_no_lever));
    }
    if verb != Verb::Resume && !(accepted | reviewed.offered).is_empty() {
        let consent = accept_option(accepted, reviewed.offered);
        options = Some(
            html! { (options.unwrap_or_default()) (consent) @if reviewed.refusal.is_some() { (reviewed.risks) } },
        );
    }
    let back = migration_link(&migration.name);
    let run = async {
        let Change { request_id, reason, dry_run } = change;
        let context =
            Context { name: migration.name.clone(), request_id, reason, dry_run, expected_revision: 0 };
        // An automatic migration can end while the page is open.
        if verb == Verb::Complete
            && matches!(migration.phase(), Phase::Completing | Phase::Completed)
            && !dry_run
        {
            return Ok(Done { effect, next: Some(back.clone()) });
        }
        check_unchanged(&migration, verb, query.seen)?;
        parse_disconnect(&query.disconnect)?;
        query.stragglers()?;
        if let Some(refusal) = reviewed.refusal {
            return Err(widgets::refusal(&refusal));
        }
        reviewed.start.refuse_without_lever(&migration.name, query.accept_no_lever).map_err(Status::from)?;
        effect = html! { (effect) (reviewed.risks) };
        if let Some(rollback @ Action::RollBack(input)) = &action
            && input.nudge == Some(NudgeInput::default())
            && nudge != NudgeInput::default()
            && !dry_run
        {
            // A rollback without a nudge keeps the migration's, but the page has shown none.
            rollback.clone().run(&visit.rpc, Context { dry_run: true, ..context.clone() }).await?;
            let context = Context { request_id: String::new(), ..context.clone() };
            Action::SetNudge(NudgeInput::default()).run(&visit.rpc, context).await?;
        }
        match action {
            Some(action) => action.run(&visit.rpc, context).await?,
            None => Box::pin(staging::stage(&visit.rpc, context.into_staging(), None)).await?.0,
        };
        let next = if verb == Verb::Forget { "migrations".to_owned() } else { back.clone() };
        Ok(Done { effect, next: Some(next) })
    };
    let result = Some(run.await);
    let title = format!("{label}: {}", migration::title(&migration));
    Ok(Some(Proposal { title, button: label, is_dangerous: class == "danger", back, options, result }))
}

fn stored_nudge(migration: &v1::Migration) -> NudgeInput {
    let ramp = migration.spec.as_ref().and_then(|spec| spec.ramp.clone()).unwrap_or_default();
    NudgeInput {
        method: text(&ramp.nudge_method),
        property: text(&ramp.nudge_property),
        disconnect_seconds: NonZeroU32::new(migration.disconnect_seconds),
    }
}

/// Returns true if neither the address nor the form names a nudge. Empty values name one: they turn nudges off.
fn is_first_view(visit: &Visit) -> Result<bool, Problem> {
    let mut pairs: Vec<(String, String)> = visit.query()?;
    if let Some(form) = &visit.form {
        pairs.extend(input::form::<Vec<(String, String)>>(&form.data)?);
    }
    Ok(!pairs.iter().any(|(key, _)| matches!(key.as_str(), "nudge" | "nudge_property" | "disconnect")))
}

/// The risks of an action that moves devices.
#[derive(Default)]
struct Reviewed {
    risks: Html,
    /// The kinds that the page offers to accept.
    offered: RiskKinds,
    refusal: Option<Unaccepted>,
    /// Empty unless the action is a start.
    start: Review,
}

async fn review(visit: &Visit, action: &Action, migration: &v1::Migration, dry_run: bool) -> Reviewed {
    let planner = ListPlanner::without_list(&visit.rpc);
    let (review, title, offered) = match action {
        Action::RollBack(input) if dry_run => {
            let planned = input.plan(&visit.rpc, &migration.name).await;
            let review = Review::of_rollback(&planned);
            let risks = html! {
                @if let Ok(plan) = &planned {
                    p { "To return: " (counted(plan.devices, "device")) ". Unreachable at first: " (count(plan.unreachable)) "." }
                }
                (widgets::review("Before you roll back", &review))
                @if !review.losses().is_empty() { p { "Members that would lose data wait until you accept their risks." } }
            };
            return Reviewed { risks, offered: review.losses(), ..Reviewed::default() };
        }
        Action::Start { accept, .. } if migration.phase() == Phase::Staged => {
            let review = Review::of_staged(&planner, &migration.name, accept).await;
            let offered = review.before_start();
            (review, "Before you start", offered)
        }
        Action::Release { accept, .. } if is_cut_over(migration) && dry_run => {
            let review = Review::of_staged(&planner, &migration.name, accept).await;
            // The plan covers all waves, so only the node can refuse this one.
            return Reviewed { offered: review.before_start() & RiskKinds::OUTAGES, ..Reviewed::default() };
        }
        _ => return Reviewed::default(),
    };
    Reviewed {
        risks: widgets::review(title, &review),
        offered,
        refusal: review.refuse(offered).err(),
        start: review,
    }
}

/// The box carries the kinds that its label shows, so a risk that appears later needs a new tick.
fn accept_option(accepted: RiskKinds, offered: RiskKinds) -> Html {
    let kinds = accepted | offered;
    html! { label.check {
        input type="checkbox" name="accept" value=(kinds) checked[offered.is_empty()];
        span { "Accept " (kinds.names().join(", ")) }
    } }
}

fn check_unchanged(migration: &v1::Migration, verb: Verb, seen: u64) -> Result<(), Problem> {
    // The leader's progress only shortens the list of stragglers, whose limit the node checks.
    let is_progress = |change: &&v1::MigrationPhaseChange| {
        let is_running = matches!(change.phase(), Phase::Moving | Phase::Settling);
        verb == Verb::Complete && change.revision > seen && change.actor == OWN_ACTOR && is_running
    };
    let last = migration.history.iter().rfind(|change| !is_progress(change));
    let Some(last) = last.filter(|last| last.revision != seen) else { return Ok(()) };
    let detail = format!(
        "the migration was changed by {} at {}, after this page was opened. Its phase is now {}. Go back and review it",
        last.actor,
        utc(last.time.unwrap_or_default()),
        words(berth_json::names::migration_phase(migration.phase)).to_lowercase(),
    );
    Err(Problem::new(StatusCode::PRECONDITION_FAILED, "REVISION_MISMATCH", detail))
}

/// Returns the action, its effect and the form fields that modify it. The action is `None` for staging.
fn describe(
    verb: Verb,
    migration: &v1::Migration,
    query: &Query,
    accepted: RiskKinds,
) -> (Option<Action>, Html, Option<Html>) {
    let wave = next_wave(migration);
    let size = counted(migration.waves.get(wave as usize).map_or(0, |wave| wave_members(wave).0), "device");
    let release = match is_cut_over(migration) {
        true => format!(
            "Wave {wave} switches {size} to the target at once. Berth then updates their enrollments."
        ),
        false => format!(
            "Berth updates the enrollments of {size} in wave {wave}. Each mapping moves when its device registers at the target."
        ),
    };
    let accept = accepted.names();
    let mut options = None;
    let nudge = NudgeInput {
        method: text(query.nudge.trim()),
        property: text(query.nudge_property.trim()),
        disconnect_seconds: parse_disconnect(&query.disconnect).unwrap_or_default(),
    };
    let nudge_options = nudge_fields(query);
    let (action, effect) = match verb {
        Verb::Unspecified => {
            options = Some(nudge_options);
            let effect = match nudge == NudgeInput::default() {
                true => "Berth stops nudging. Choose an option above to set a nudge.".to_owned(),
                false => format!(
                    "Berth uses {} to nudge the members that have not moved: now {}.",
                    describe_nudge(&nudge),
                    count(pending_members(migration))
                ),
            };
            (Some(Action::SetNudge(nudge)), effect)
        }
        Verb::Stage => (
            None,
            "The leader selects the members and reserves capacity for them. No device moves yet.".to_owned(),
        ),
        Verb::Seal => (
            Some(Action::Seal),
            format!("The member list becomes final with {}.", counted(migration.population, "device")),
        ),
        Verb::Start => (Some(Action::Start { accept_no_lever: query.accept_no_lever, accept }), release),
        Verb::Release => (Some(Action::Release { wave: Some(wave), accept }), release),
        Verb::Pause => (
            Some(Action::Pause),
            "Berth stops instructing members. Devices that were already instructed may still move."
                .to_owned(),
        ),
        Verb::Resume if accepted.is_empty() => {
            (Some(Action::Resume { accept }), "The migration continues where it was paused.".to_owned())
        }
        Verb::Resume => {
            let effect = format!(
                "The migration continues despite {}. That applies to all its members, and to a rollback.{}",
                accept.join(", "),
                if migration.phase() == Phase::Paused { " It also ends the pause." } else { "" }
            );
            (Some(Action::Resume { accept }), effect)
        }
        Verb::Cancel => {
            (Some(Action::Cancel), "The migration ends and releases its reserved capacity.".to_owned())
        }
        Verb::RollBack => {
            let switches_by_default =
                is_cut_over(migration) && !is_source_lost(migration) && !is_following(migration);
            let (name, label, is_set) = match switches_by_default || can_follow(migration) {
                true => ("follow", "Let lookups follow each device home", query.follow),
                false => (
                    "now",
                    "Switch all mappings back now, without waiting for devices to register",
                    query.now,
                ),
            };
            options = Some(html! { (widgets::checkbox(name, label, is_set)) (nudge_options) });
            let effect = match switches_by_default && !query.follow || query.now {
                true => "Lookups switch back to the source now, and Berth restores the enrollments.",
                false => "All members return to their source hubs. Each lookup follows its device.",
            };
            let effect = match nudge == NudgeInput::default() {
                true => format!("{effect} Berth nudges no device."),
                false => format!("{effect} Berth uses {} to nudge the devices.", describe_nudge(&nudge)),
            };
            (
                Some(Action::RollBack(RollbackInput {
                    now: query.now,
                    follow: query.follow,
                    nudge: Some(nudge),
                    accept,
                })),
                effect,
            )
        }
        Verb::Complete => {
            let (pending, allowed) = (pending_members(migration), query.stragglers().unwrap_or(0));
            let typed = if query.stragglers.is_empty() { "0" } else { &query.stragglers };
            let hint = format!("Pending now: {}.", counted(pending, "member"));
            options = (pending > 0 || typed != "0")
                .then(|| widgets::field("stragglers", "Members that may be left behind", typed, &hint));
            let mut effect = format!(
                "The migration ends with {}. It cannot be rolled back afterwards.",
                counted(pending, "straggler")
            );
            if berth_json::progress::traffic_caveat(migration).is_some() {
                effect.push_str(
                    " Berth abandons the remaining Traffic Manager changes, so make them yourself.",
                );
            }
            (Some(Action::Complete { stragglers_max: allowed }), effect)
        }
        Verb::Forget => {
            if is_evacuation(migration) && accepted.is_empty() {
                let losses =
                    RiskKinds::of(&[RiskKind::TwinNotCarried, RiskKind::Revoked, RiskKind::LeftBehind]);
                options = Some(accept_option(accepted, losses));
            }
            let mut effect =
                "Berth deletes the migration's history and member list. No device moves.".to_owned();
            if let Some(outcomes) = migration.outcomes.filter(|outcomes| outcomes.stragglers > 0) {
                effect += &format!(
                    " It ended with {}. Berth stops looking for those that have not arrived.",
                    counted(outcomes.stragglers, "straggler")
                );
            }
            (Some(Action::Forget { accept }), effect)
        }
    };
    let keeps_cordon = matches!(verb, Verb::Cancel | Verb::RollBack) && uncordon_command(migration).is_some();
    (
        action,
        html! { p { (effect) } @if keeps_cordon { p { "The source stays cordoned until you uncordon it." } } },
        options,
    )
}

fn describe_nudge(nudge: &NudgeInput) -> String {
    match (&nudge.method, &nudge.property) {
        (Some(method), _) => format!("the method “{method}”"),
        (_, Some(property)) => format!("the property “{property}”"),
        _ => format!("a disconnect of {} s", nudge.disconnect_seconds.map_or(0, NonZeroU32::get)),
    }
}
