//! The page that confirms a change. GET shows a dry run, and POST to the same address applies the change.
//!
//! The address has the options of the dry run. The form also sends the options as the page shows them now. If they
//! differ, the response is their dry run, and nothing changes.

use std::num::NonZeroU32;

use berth_json::cluster::outage;
use berth_json::device::{Assigned, departure_warning};
use berth_json::migration::Place;
use berth_json::names;
use berth_json::plan::Plan;
use berth_json::risk::RiskKind;
use berth_ops::review::Review;
use berth_ops::start::{Disconnect, NewMove, Request};
use berth_proto::v1;
use http::StatusCode;
use maud::{Html, html};
use serde::{Deserialize, Serialize};
use v1::precondition::Condition;
use v1::set_state_request::Target;

use super::text::{self, count, counted, link, words};
use super::widgets::{self, Tone, card, heading, message, migration_link, parse_place, place_select};
use super::{View, Visit, drift, migration_action, plan, resolution};
use crate::problem::Problem;
use crate::queries::ListPlanner;
use crate::rpc::path;
use crate::{input, queries};

const SOURCE_LOST: &str = "The source is lost";

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Query {
    #[serde(rename = "do")]
    pub(super) action: String,
    pub(super) id: String,
    /// The epoch or revision that the previous page showed.
    pub(super) seen: u64,
    /// A value of the place selector.
    to: String,
    overcommit: bool,
    pub(super) nudge: String,
    pub(super) nudge_property: String,
    /// This number and `stragglers` stay as typed, so that the form can show an invalid one.
    pub(super) disconnect: String,
    source_lost: bool,
    pub(super) accept_no_lever: bool,
    /// The kinds of risk to accept, separated by commas.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) accept: String,
    pub(super) now: bool,
    pub(super) follow: bool,
    pub(super) stragglers: String,
}

impl Query {
    async fn parse(visit: &Visit, data: &[u8]) -> Result<Self, Problem> {
        let mut query: Self = input::form(data)?;
        visit.rpc.expand_field(&mut query.to).await?;
        // For the other actions, the ID can be a device's.
        if matches!(query.action.as_str(), "cordon" | "uncordon" | "evacuate") {
            visit.rpc.expand_field(&mut query.id).await?;
        }
        // The field shows a missing number as 0.
        if query.stragglers.trim() == "0" {
            query.stragglers.clear();
        }
        Ok(query)
    }

    pub(super) fn stragglers(&self) -> Result<u64, Problem> {
        let Some(count) = berth_json::format::text(self.stragglers.trim()) else { return Ok(0) };
        count
            .parse()
            .map_err(|_| Problem::invalid("stragglers", format_args!("`{count}` is not a whole number")))
    }
}

/// The fields of the confirmation form.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Change {
    /// The page sets this, so a form that is sent twice is applied once.
    pub(super) request_id: String,
    pub(super) reason: String,
    /// The button that shows a dry run sets this.
    pub(super) dry_run: bool,
}

/// An action and the result of running it, or of its dry run.
pub(super) struct Proposal {
    pub(super) title: String,
    pub(super) button: &'static str,
    pub(super) is_dangerous: bool,
    pub(super) back: String,
    /// Form fields that modify the action.
    pub(super) options: Option<Html>,
    /// `None` while a required option is missing.
    pub(super) result: Option<Result<Done, Problem>>,
}

pub(super) struct Done {
    pub(super) effect: Html,
    /// The page to open after the change. Without it, the effect is shown.
    pub(super) next: Option<String>,
}

/// Returns the call that applies the action in `query`.
pub(super) fn intended_call(query: &str) -> Option<&'static str> {
    let pairs: Vec<(String, String)> = input::form(query.as_bytes()).ok()?;
    let (_, action) = pairs.iter().find(|(key, _)| key == "do")?;
    Some(match action.as_str() {
        "cordon" | "uncordon" => path::<v1::SetStateRequest>(),
        "evacuate" => path::<v1::EvacuateRequest>(),
        "assign" => path::<v1::AssignRequest>(),
        "compare" => path::<v1::ReconcileDeviceRequest>(),
        "adopt" | "enforce" | "dismiss" => path::<v1::ResolveDriftRequest>(),
        "sweep" => path::<v1::StartSweepRequest>(),
        other => migration_action::call_of(other)?,
    })
}

pub(super) async fn serve(visit: &Visit) -> Result<View, Problem> {
    let mut query = Query::parse(visit, visit.uri.query().unwrap_or_default().as_bytes()).await?;
    let mut change = Change { dry_run: true, ..Change::default() };
    let mut is_outdated = false;
    if let Some(form) = &visit.form {
        change = input::form(&form.data)?;
        let shown = Query::parse(visit, &form.data).await?;
        // A form without options does not repeat the action.
        if !shown.action.is_empty() && shown != query {
            is_outdated = !change.dry_run;
            change.dry_run = true;
            query = shown;
        }
        if change.dry_run {
            change.request_id.clear();
        }
    }
    let proposal = match query.action.clone().as_str() {
        "cordon" => set_state(visit, &query, change.clone(), v1::AcceptState::Cordoned, "Cordon").await?,
        "uncordon" => set_state(visit, &query, change.clone(), v1::AcceptState::Active, "Uncordon").await?,
        "evacuate" => Box::pin(evacuate(visit, &query, change.clone())).await?,
        "assign" => assign(visit, &query, change.clone()).await?,
        "compare" => compare(visit, &query, change.dry_run).await,
        "adopt" => resolution::propose(visit, &mut query, change.clone(), v1::DriftResolution::Adopt).await?,
        "enforce" => {
            resolution::propose(visit, &mut query, change.clone(), v1::DriftResolution::Enforce).await?
        }
        "dismiss" => {
            resolution::propose(visit, &mut query, change.clone(), v1::DriftResolution::Dismiss).await?
        }
        "sweep" => sweep(visit, change.clone()).await,
        other => Box::pin(migration_action::propose(visit, &mut query, change.clone())).await?.ok_or_else(
            || {
                Problem::new(
                    StatusCode::NOT_FOUND,
                    "PATH_UNKNOWN",
                    format!("the console has no action `{other}`"),
                )
            },
        )?,
    };
    if let (false, Some(Ok(Done { next: Some(next), .. }))) = (change.dry_run, &proposal.result) {
        return Ok(View::Redirect(next.clone()));
    }
    let problem = proposal.result.as_ref().and_then(|result| result.as_ref().err());
    if let Some(problem) = problem.filter(|_| !change.dry_run) {
        visit.rpc.fail(problem.clone()).await;
    }
    Ok(View::still(&proposal.title, page(&proposal, &query, &change, is_outdated), problem))
}

fn page(proposal: &Proposal, query: &Query, change: &Change, is_outdated: bool) -> Html {
    let address = format!("action?{}", serde_html_form::to_string(query).unwrap_or_default());
    let class = if proposal.is_dangerous { "danger solid" } else { "primary" };
    let confirmation = confirmation(change, html! {}, (proposal.button, class), &proposal.back);
    html! {
        (heading(Some(("Back", &proposal.back)), &proposal.title, html! {}, html! {}))
        form.narrow method="post" action=(address) {
            @if is_outdated { (outdated_notice()) }
            @if let Some(options) = &proposal.options {
                (card("Options", html! { div.body {
                    input type="hidden" name="do" value=(query.action);
                    input type="hidden" name="id" value=(query.id);
                    input type="hidden" name="seen" value=(query.seen);
                    (options)
                    button name="dry_run" value="true" { "Show the dry run" }
                } }))
            }
            @match &proposal.result {
                None => {}
                Some(Ok(done)) if change.dry_run => {
                    (card("Dry run", html! { div.body { (done.effect) p.muted { "Nothing has changed yet." } } }))
                    (confirmation)
                }
                Some(Ok(done)) => (card("Result", html! { div.body { (done.effect) a.button href=(proposal.back) { "Back" } } })),
                Some(Err(problem)) => {
                    (widgets::problem(if change.dry_run { "This change would fail" } else { "The change failed" }, problem))
                    @if !change.dry_run && can_resend(problem) { (confirmation) }
                }
            }
        }
    }
}

pub(super) fn outdated_notice() -> Html {
    let text = html! { p { "Nothing was applied. Review the new dry run, and confirm it." } };
    html! { div role="alert" { (widgets::notice(Tone::Warning, "The options have changed", text)) } }
}

/// Returns true if sending the form again can help. It keeps its request ID, because the outcome may be unknown.
pub(super) fn can_resend(problem: &Problem) -> bool {
    problem.status().is_server_error() || problem.extra.fields.iter().any(|entry| entry.field == "reason")
}

/// The part of a form that applies a change: any consent, the reason, the request ID and the buttons.
pub(super) fn confirmation(
    change: &Change,
    consent: Html,
    (button, class): (&str, &str),
    back: &str,
) -> Html {
    let request_id =
        berth_json::format::text(&change.request_id).unwrap_or_else(|| uuid::Uuid::now_v7().to_string());
    card(
        "Confirm",
        html! { div.body {
            (consent)
            input type="hidden" name="request_id" value=(request_id);
            (widgets::field("reason", "Reason", &change.reason, "The audit log records it with your name."))
            div.actions { button class=(class) { (button) } a.button href=(back) { "Go back" } }
        } },
    )
}

fn place_link(place: &Place) -> String {
    link(if matches!(place, Place::Hub(_)) { "hub" } else { "stamp" }, &[("id", place.name())])
}

async fn set_state(
    visit: &Visit,
    query: &Query,
    Change { request_id, reason, dry_run }: Change,
    state: v1::AcceptState,
    button: &'static str,
) -> Result<Proposal, Problem> {
    let place = parse_place("id", &query.id)?;
    let (title, back) = (format!("{button} {}", place.name()), place_link(&place));
    let mut hubs = queries::capacity(&visit.rpc, "").await?.hubs;
    hubs.retain(|hub| match &place {
        Place::Hub(name) => hub.name == *name,
        Place::Stamp(name) => hub.stamp == *name,
    });
    let outages = hubs.iter().filter_map(|hub| outage(&visit.overview.status, &hub.name));
    let outages =
        Vec::from_iter(outages.filter(|_| state == v1::AcceptState::Active).map(|down| down.problem.clone()));
    let target = Some(match place {
        Place::Hub(name) => Target::Hub(name),
        Place::Stamp(name) => Target::Stamp(name),
    });
    let request =
        v1::SetStateRequest { request_id, reason, validate_only: dry_run, target, state: state.into() };
    let result = visit.rpc.call(request).await.map(|response| {
        let effect = match (response.changed, state) {
            (false, _) => "It already has this state.",
            (true, v1::AcceptState::Active) => "It accepts new devices again.",
            (true, _) => "It keeps its devices and accepts no new ones.",
        };
        let warning =
            widgets::messages(Tone::Bad, "New devices would be placed on a hub that is down", &outages);
        Done { effect: html! { (warning) p { (effect) } }, next: Some(back.clone()) }
    });
    Ok(Proposal { title, button, is_dangerous: false, back, options: None, result: Some(result) })
}

async fn evacuate(visit: &Visit, query: &Query, change: Change) -> Result<Proposal, Problem> {
    let source = parse_place("id", &query.id)?;
    let (title, back) = (format!("Evacuate {}", source.name()), place_link(&source));
    let run = async {
        let request = v1::EvacuateRequest {
            request_id: change.request_id,
            // An evacuation requires a reason, which the form asks for after the dry run.
            reason: if change.dry_run { "dry run".to_owned() } else { change.reason },
            validate_only: change.dry_run,
            source: Some(source.into_message()),
            target: Some(parse_place("to", &query.to)?.into_message()),
            overcommit: query.overcommit,
            nudge_method: query.nudge.trim().to_owned(),
            nudge_property: query.nudge_property.trim().to_owned(),
            source_lost: query.source_lost,
            ..Default::default()
        };
        let new = NewMove {
            request: Request::Evacuate(Box::new(request)),
            disconnect: parse_disconnect(&query.disconnect)?.map(Disconnect),
        };
        let outcome = new.create(&visit.rpc, change.dry_run).await?;
        if !change.dry_run
            && let Some(migration) = outcome.migration
        {
            return Ok(Done { effect: html! {}, next: Some(migration_link(&migration.name)) });
        }
        let planner = ListPlanner::without_list(&visit.rpc);
        let planned = new.plan(&planner).await;
        let prediction = match &planned {
            Ok(response) => show_evacuation(planner.describe(response).await?),
            Err(_) => widgets::review("Effect on devices", &Review::of_plan(&planned)),
        };
        let effect = html! {
            p { "The source is closed, and all its mappings switch to the target at once. You can roll back for 15 minutes." }
            @if !query.source_lost {
                p { "A manual IoT Hub failover keeps the hub's host name and needs no migration. Consider it if the hub's region is down." }
            }
            (prediction)
        };
        Ok(Done { effect, next: None })
    };
    let result = if query.to.is_empty() { None } else { Some(run.await) };
    let options = Some(html! {
        (place_select(("to", "Target"), &query.to, &queries::capacity(&visit.rpc, "").await?, true))
        (nudge_fields(query))
        (widgets::checkbox("source_lost", &format!("{SOURCE_LOST}: let devices register without it, and restore their twins when it answers"), query.source_lost))
        (widgets::checkbox("overcommit", "Exceed the target's hard limit if necessary", query.overcommit))
    });
    Ok(Proposal { title, button: "Evacuate", is_dangerous: true, back, options, result })
}

/// Puts the one decision first that an evacuation of a hub that is down needs.
fn show_evacuation(mut plan: Plan) -> Html {
    let is_down = plan.risks.iter().any(|risk| risk.is(RiskKind::OriginDown));
    // Each read of such a hub has failed, and those errors would bury the advice.
    plan.risks.retain(|risk| !is_down || !(risk.is(RiskKind::OriginDown) || risk.is(RiskKind::NotChecked)));
    let frees_others = plan.members == 0 && plan.risks.iter().any(|risk| risk.is(RiskKind::OpenMigration));
    html! {
        @if is_down {
            (widgets::notice(Tone::Bad, "The source is down", html! {
                p { "DPS may move no device until it is back, and Berth cannot check the devices there. To move them now, tick “" (SOURCE_LOST) "” above." }
            }))
        }
        @if frees_others { p { "An open migration has already switched the source's devices, so this one has no members of its own." } }
        (plan::show(&plan))
    }
}

pub(super) fn nudge_fields(query: &Query) -> Html {
    html! {
        (widgets::field("nudge", "Nudge method", &query.nudge, "A direct method that makes a connected device register again."))
        (widgets::field("nudge_property", "Nudge property", &query.nudge_property, "A desired twin property that does so instead."))
        (disconnect_field(&query.disconnect))
    }
}

/// Reads a number of seconds, or a duration such as `60s`.
pub(super) fn parse_disconnect(typed: &str) -> Result<Option<NonZeroU32>, Problem> {
    let Some(text) = berth_json::format::text(typed.trim()) else { return Ok(None) };
    let of_duration =
        || NonZeroU32::new(u32::try_from(berth_json::parse::duration(&text).ok()?.as_secs()).ok()?);
    let seconds = text.parse().ok().or_else(of_duration).map(Some);
    seconds.ok_or_else(|| {
        Problem::invalid("disconnect", format_args!("`{text}` is not a number of seconds from 10 to 1,800"))
    })
}

pub(super) fn disconnect_field(seconds: &str) -> Html {
    let hint = "Disables each identity for 10 to 1,800 seconds instead. Run berth drill first.";
    widgets::field("disconnect", "Disconnect", seconds, hint)
}

async fn assign(visit: &Visit, query: &Query, change: Change) -> Result<Proposal, Problem> {
    let back = || link("device", &[("id", &query.id)]);
    let run = async {
        let hub = parse_place("to", &query.to)?.name().to_owned();
        let precondition = Some(v1::Precondition { condition: Some(Condition::Epoch(query.seen)) });
        let assignment = v1::DeviceAssignment {
            device_id: query.id.clone(),
            hub: hub.clone(),
            precondition,
            ..Default::default()
        };
        let Change { request_id, reason, dry_run } = change;
        let request =
            v1::AssignRequest { request_id, reason, validate_only: dry_run, assignment: Some(assignment) };
        let response = visit.rpc.call(request).await?;
        let effect = html! {
            @if response.moved {
                p { "Lookups return " (hub) " from epoch " (response.epoch) " on. This changes only the directory." }
            } @else {
                p { "The device is already on " (hub) "." }
            }
            @if let Some(change) = Assigned::new(&query.id, dry_run, &response).mapping_only {
                (widgets::notice(Tone::Warning, "DPS will not follow", html! {
                    p { (message(&change.warning)) " To move the device, run " (widgets::code(&change.command)) " instead." }
                }))
            }
            @if !response.left_migration.is_empty() {
                (widgets::messages(Tone::Warning, "In a migration", &[departure_warning("the device", &response.left_migration, dry_run)]))
            }
            @for warning in &response.warnings {
                (widgets::notice(Tone::Warning, "Over the soft limit", html! { p { (warning.name) " would hold " (count(warning.used)) " of " (counted(warning.limit, "device")) "." } }))
            }
        };
        Ok(Done { effect, next: Some(back()) })
    };
    let result = if query.to.is_empty() { None } else { Some(run.await) };
    let options =
        Some(place_select(("to", "Hub"), &query.to, &queries::capacity(&visit.rpc, "").await?, false));
    Ok(Proposal {
        title: format!("Assign {}", query.id),
        button: "Assign",
        is_dangerous: false,
        back: back(),
        options,
        result,
    })
}

/// The comparison has no dry run, because only Azure's response decides its effect.
async fn compare(visit: &Visit, query: &Query, dry_run: bool) -> Proposal {
    let run = async {
        if dry_run {
            let effect = "Berth queries DPS and the hub. If the device registered elsewhere after its mapping was written, \
                          Berth corrects the mapping. It lists other differences as drift.";
            return Ok(Done { effect: html! { p { (effect) } }, next: None });
        }
        let response = visit
            .rpc
            .call(v1::ReconcileDeviceRequest { device_id: query.id.clone(), ..Default::default() })
            .await?;
        let diagnosis = super::device::diagnosis(visit, &query.id).await;
        let effect = html! { (diagnosis) dl.facts {
            (widgets::fact("Finding", words(names::finding(response.finding))))
            @if let Some(mapping) = &response.mapping { (widgets::fact("Hub now", widgets::or_none(&mapping.hub))) }
            @if let Some(record) = &response.drift { (widgets::fact("In Azure", drift::side(record.theirs.as_ref()))) }
            @if !response.problem.is_empty() { (widgets::fact("Problem", message(&response.problem))) }
        } };
        Ok(Done { effect, next: None })
    };
    let (title, back) = (format!("Compare {} with Azure", query.id), link("device", &[("id", &query.id)]));
    Proposal { title, button: "Compare", is_dangerous: false, back, options: None, result: Some(run.await) }
}

async fn sweep(visit: &Visit, Change { request_id, reason, dry_run }: Change) -> Proposal {
    let request = v1::StartSweepRequest { request_id, reason, validate_only: dry_run, ..Default::default() };
    let result = visit.rpc.call(request).await.map(|response| {
        let takes = text::duration(response.takes.map_or(0, |takes| takes.seconds.unsigned_abs()));
        let effect = html! { p { "The sweep makes about " (counted(response.calls, "call")) " to Azure and takes at least " (takes) "." } };
        Done { effect, next: Some("drift".to_owned()) }
    });
    let (title, back) = ("Start a sweep".to_owned(), "drift".to_owned());
    Proposal {
        title,
        button: "Start the sweep",
        is_dangerous: false,
        back,
        options: None,
        result: Some(result),
    }
}
