//! The form that plans and creates a migration.

use std::collections::BTreeSet;

use berth_core::migration::MIGRATION_NAME_BYTES_MAX;
use berth_json::format::{nonzero, text};
use berth_json::migration::Place;
use berth_json::names::Name;
use berth_json::plan::Plan;
use berth_json::risk::RiskKinds;
use berth_ops::action::accepts_members;
use berth_ops::formula;
use berth_ops::review::Review;
use berth_ops::spec::{Invalid, RampInput, SelectorInput, SpecInput};
use berth_ops::start::{Disconnect, NewMove, Request};
use berth_proto::token::PlanToken;
use berth_proto::v1;
use http::StatusCode;
use maud::{Html, html};
use serde::{Deserialize, Serialize};

use super::action::{Change, can_resend, confirmation, disconnect_field, outdated_notice, parse_disconnect};
use super::widgets::{
    self, card, checkbox, empty, field, heading, migration_link, parse_place, place_select,
};
use super::{View, Visit, plan};
use crate::problem::Problem;
use crate::queries::ListPlanner;
use crate::{input, queries, staging};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Form {
    name: String,
    from: String,
    labels: String,
    percent: String,
    device_ids: String,
    to: String,
    cut_over: bool,
    waves: String,
    rate: String,
    nudge: String,
    disconnect: String,
    cordon_source: bool,
    automatic: bool,
}

/// The fields that a form gains with its plan.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Planned {
    /// The [`digest`] of the plan that the page has shown.
    plan: Option<u64>,
    /// The [`Form::digest`] of the planned values.
    planned: Option<u64>,
    accepts_risks: bool,
    /// The losses that the page has shown, separated by commas.
    losses: String,
}

impl Planned {
    fn is_outdated(&self, form: &Form) -> bool {
        self.planned.is_some_and(|digest| digest != form.digest())
    }
}

impl Form {
    fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&serde_json::to_vec(self).unwrap_or_default())
    }

    fn ids(&self) -> Vec<String> {
        let cells = self.device_ids.split(['\n', '\t']).map(|cell| formula::unescape(cell.trim()));
        // IDs may contain commas.
        cells.flat_map(str::split_whitespace).map(str::to_owned).collect()
    }

    fn new_move(&self, change: &Change) -> Result<NewMove, Problem> {
        if self.name.trim().len() > MIGRATION_NAME_BYTES_MAX {
            return Err(Problem::invalid(
                "name",
                format_args!("is longer than {MIGRATION_NAME_BYTES_MAX} bytes"),
            ));
        }
        let request = v1::CreateMigrationRequest {
            request_id: change.request_id.clone(),
            reason: change.reason.clone(),
            validate_only: false,
            display_name: self.name.trim().to_owned(),
            spec: Some(self.spec()?),
            // A token also covers the use of capacity, so it expires within seconds in a busy fleet.
            plan_token: String::new(),
        };
        let disconnect = parse_disconnect(&self.disconnect)?.map(Disconnect);
        let new = NewMove { request: Request::Create(Box::new(request)), disconnect };
        new.check_options::<Problem>()?;
        Ok(new)
    }

    async fn plan(&self, visit: &Visit) -> Result<(Plan, Review), Problem> {
        let ids = self.ids();
        let planner = ListPlanner { rpc: &visit.rpc, ids: (!ids.is_empty()).then_some(&ids) };
        let planned = self.new_move(&Change::default())?.plan(&planner).await;
        let review = Review::of_plan(&planned);
        Ok((planner.describe(&planned?).await?, review))
    }

    fn spec(&self) -> Result<v1::MigrationSpec, Problem> {
        let labels = input::labels("labels", input::words(&self.labels))?;
        let mut selector = SelectorInput { labels, percent: text(self.percent.trim()), ..Default::default() };
        match text(&self.from).map(|from| parse_place("source", &from)).transpose()? {
            Some(Place::Hub(name)) => selector.hub = text(&name),
            Some(Place::Stamp(name)) => selector.stamp = text(&name),
            None => {}
        }
        let (listed, selector) =
            (!self.ids().is_empty(), (selector != SelectorInput::default()).then_some(selector));
        // The form reports its fields in order, and the devices come before the target.
        if listed == selector.is_some() {
            return Err(Problem::invalid(
                "devices",
                "either select them by source and labels, or list their IDs",
            ));
        }
        let rate = text(self.rate.trim()).map_or(Ok(0), |rate| {
            rate.parse()
                .map_err(|_| Problem::invalid("rate limit", format_args!("`{rate}` is not a whole number")))
        })?;
        let ramp = RampInput { rate: nonzero(rate), nudge: text(self.nudge.trim()), ..Default::default() };
        let spec = SpecInput {
            mode: self.cut_over.then(|| Name::new(v1::MigrationMode::CutOver.into())),
            listed,
            selector,
            target: parse_place("target", &self.to)?,
            waves: input::words(&self.waves).map(str::to_owned).collect(),
            routes: Vec::new(),
            traffic: Vec::new(),
            cordon_source: self.cordon_source,
            overcommit: false,
            source_lost: false,
            accept: Vec::new(),
            automatic: self.automatic,
            ramp: (ramp != RampInput::default()).then_some(ramp),
        };
        spec.into_message().map_err(|Invalid { field, problem }| match field {
            "selector.percent" => Problem::invalid("sample", problem),
            _ => Problem::invalid(field, problem),
        })
    }
}

/// Covers a plan's targets and kinds of risk, and its members if they are listed.
///
/// It omits the members of a selector, or a hub that keeps growing could never be moved.
fn digest(plan: &Plan, form: &Form) -> u64 {
    let token = plan.plan_token.as_deref().and_then(|token| PlanToken::decode(token).ok());
    let members = token.filter(|_| !form.ids().is_empty()).map(|token| token.digest);
    let targets = BTreeSet::from_iter(plan.pairs.iter().map(|pair| &pair.to));
    let risks = BTreeSet::from_iter(plan.risks.iter().map(|risk| &risk.kind));
    xxhash_rust::xxh3::xxh3_64(format!("{:?}", (members, targets, risks)).as_bytes())
}

fn parse(body: &[u8]) -> Result<(Form, Planned, Change), Problem> {
    Ok((input::form(body)?, input::form(body)?, input::form(body)?))
}

/// Returns true if a submitted form creates the migration. Otherwise it asks for a plan, or needs a new one.
pub(super) fn creates(body: &[u8]) -> bool {
    parse(body).is_ok_and(|(form, shown, change)| {
        shown.plan.is_some() && !change.dry_run && !shown.is_outdated(&form)
    })
}

pub(super) async fn serve(visit: &Visit) -> Result<View, Problem> {
    let (mut form, mut shown, mut change) = match &visit.form {
        Some(body) => parse(&body.data)?,
        None => (visit.query()?, Planned::default(), Change::default()),
    };
    let is_outdated = !change.dry_run && shown.is_outdated(&form);
    visit.rpc.expand_field(&mut form.from).await?;
    visit.rpc.expand_field(&mut form.to).await?;
    let mut failure = None;
    if visit.form.as_ref().is_some_and(|body| creates(&body.data)) {
        match Box::pin(create(visit, &form, &shown, &change)).await {
            Ok(name) => return Ok(View::Redirect(migration_link(&name))),
            Err(problem) => failure = Some(visit.rpc.fail(problem).await),
        }
    }
    let planned = match visit.form {
        Some(_) => Some(form.plan(visit).await),
        None => None,
    };
    // A retry must repeat the first request exactly. Any other request needs a new ID.
    if !failure.as_ref().is_some_and(can_resend) {
        change.request_id.clear();
        shown.plan =
            planned.as_ref().and_then(|planned| planned.as_ref().ok()).map(|(plan, _)| digest(plan, &form));
    }
    let places = queries::capacity(&visit.rpc, "").await?;
    let content = html! {
        (heading(Some(("Migrations", "migrations")), "New migration", html! {}, html! {}))
        form.columns.form-first method="post" action="new-migration#plan" {
            (card("Specification", fields(&form, &places)))
            div #plan {
                @if is_outdated { (outdated_notice()) }
                @if let Some(problem) = &failure { (widgets::problem("The change failed", problem)) }
                @match &planned {
                    None => (card("Plan", empty("No plan yet", html! {
                        p { "The plan is a dry run. It shows the members, conflicts, capacity and duration." }
                    }))),
                    Some(Err(problem)) => (widgets::problem("The migration cannot be planned", problem)),
                    Some(Ok((plan, review))) => (result(visit, (plan, review), &form, shown.plan, &change)),
                }
            }
        }
    };
    let problem = failure.as_ref().or(planned.as_ref().and_then(|planned| planned.as_ref().err()));
    Ok(View::still("New migration", content, problem))
}

/// Returns the name of the new migration. Listed devices are staged, except those that the plan showed as excluded.
async fn create(visit: &Visit, form: &Form, shown: &Planned, change: &Change) -> Result<String, Problem> {
    if shown.planned.is_none() {
        return Err(Problem::invalid("planned", "is missing; review the plan below, and submit its form"));
    }
    let mut new = form.new_move(change)?;
    if shown.accepts_risks {
        new.accept(
            RiskKinds::parse(input::words(&shown.losses))
                .map_err(|problem| Problem::invalid("losses", problem))?,
        );
    }
    let ids = form.ids();
    // The dry run finds a migration only if this form has been sent before. Its own members would then change the plan.
    if new.create(&visit.rpc, true).await?.migration.is_none() {
        check_plan(visit, form, shown, &new).await?;
    }
    let Change { request_id, reason, .. } = change.clone();
    let outcome = new.create(&visit.rpc, false).await?;
    let migration = outcome.migration.ok_or_else(Problem::incomplete)?;
    if accepts_members(&migration) && !ids.is_empty() {
        let (name, on_error) = (migration.name.clone(), v1::OnError::Continue.into());
        let start =
            v1::StageMigrationStart { request_id, reason, validate_only: false, name, on_error, seal: true };
        staging::stage(&visit.rpc, start, Some(&ids)).await.map_err(|mut problem| {
            let no = berth_json::migration::number(&migration.name);
            problem.detail += &format!("; migration {no} exists already, so see `berth migrate status {no}`");
            problem
        })?;
    }
    Ok(migration.name)
}

/// Plans again. Fails if the move is not the one that the page has shown, or has a risk that was not accepted.
async fn check_plan(visit: &Visit, form: &Form, shown: &Planned, new: &NewMove) -> Result<(), Problem> {
    let (plan, review) = form.plan(visit).await?;
    if shown.plan != Some(digest(&plan, form)) {
        let detail = "the members, targets or risks have changed since the plan, so nothing was created; review the new plan below";
        return Err(Problem::new(StatusCode::PRECONDITION_FAILED, "STALE_PLAN", detail));
    }
    let unaccepted = review.losses() - RiskKinds::known(&new.spec().accept);
    review.refuse(unaccepted).map_err(|refusal| widgets::refusal(&refusal))?;
    if !shown.accepts_risks && review.needs_consent() {
        return Err(Problem::invalid(
            "plan",
            "the move can cut devices off or lose data; remove the cause, or accept the risks below",
        ));
    }
    Ok(())
}

fn fields(form: &Form, places: &v1::GetCapacityResponse) -> Html {
    html! { div.body {
        (field("name", "Name", &form.name, ""))
        fieldset {
            legend { "Devices" }
            (place_select(("from", "Source"), &form.from, places, true))
            div.pair {
                (field("labels", "Labels", &form.labels, "Such as ring=1, region=west"))
                (field("percent", "Sample", &form.percent, "Such as 5%"))
            }
            details open[!form.device_ids.is_empty()] {
                summary { "List device IDs instead" }
                div.field {
                    label for="device_ids" { "Device IDs, one on each line" }
                    textarea #device_ids name="device_ids" rows="5" spellcheck="false" { (form.device_ids) }
                }
            }
        }
        fieldset {
            legend { "Move" }
            (place_select(("to", "Target"), &form.to, places, true))
            div.pair {
                (field("waves", "Waves", &form.waves, "Such as 100, 5%, rest"))
                (field("rate", "Rate limit", &form.rate, "Devices per minute"))
            }
            (field("nudge", "Nudge method", &form.nudge, "A direct method that makes a device register again"))
            (disconnect_field(&form.disconnect))
            (checkbox("cut_over", "Cut over: switch each wave at once instead of handing devices over", form.cut_over))
            (checkbox("cordon_source", "Cordon the source", form.cordon_source))
            (checkbox("automatic", "Stage, start and complete automatically", form.automatic))
        }
        button.primary name="dry_run" value="true" { "Show the plan" }
    } }
}

fn result(
    visit: &Visit,
    (plan, review): (&Plan, &Review),
    form: &Form,
    shown: Option<u64>,
    change: &Change,
) -> Html {
    let losses = review.losses();
    let mut label = "Move the devices despite the effects above".to_owned();
    if !losses.is_empty() {
        label += &format!(", and accept {}", losses.names().join(", "));
    }
    let consent = html! {
        @if review.needs_consent() { (checkbox("accepts_risks", &label, false)) }
        @if !losses.is_empty() { input type="hidden" name="losses" value=(losses); }
    };
    html! {
        (card("Plan", html! { div.body { (plan::show(plan)) p.muted { "Nothing has changed yet." } } }))
        @if let Some(shown) = shown.filter(|_| visit.can_operate() && plan.obstacles.is_empty()) {
            input type="hidden" name="plan" value=(shown);
            input type="hidden" name="planned" value=(form.digest());
            (confirmation(change, consent, ("Create the migration", "primary"), "migrations"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_may_be_pasted_from_an_export() {
        let form = Form { device_ids: "' +49\r\n'=2\r\n ' -a,b\t' @c\nd e".to_owned(), ..Form::default() };
        assert_eq!(form.ids(), ["+49", "'=2", "-a,b", "@c", "d", "e"]);
    }
}
