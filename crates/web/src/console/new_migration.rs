//! The form that plans and creates a migration.

use berth_json::format::{nonzero, text};
use berth_json::migration::Place;
use berth_json::names::Name;
use berth_json::plan::Plan;
use berth_ops::action::accepts_members;
use berth_ops::review::Review;
use berth_ops::spec::{Invalid, RampInput, SelectorInput, SpecInput};
use berth_ops::start::{Disconnect, NewMove, Request};
use berth_proto::v1;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::action::{Change, can_resend, confirm_fields, disconnect_field};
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
    /// Only the form that creates the migration has this.
    plan_token: String,
    /// The field keeps its released name.
    #[serde(skip_serializing, rename = "drop_telemetry")]
    accepts_risks: bool,
}

impl Form {
    fn ids(&self) -> Vec<String> {
        // IDs may contain commas.
        self.device_ids.split_whitespace().map(str::to_owned).collect()
    }

    fn new_move(&self, change: &Change) -> Result<NewMove, Problem> {
        let request = v1::CreateMigrationRequest {
            request_id: change.request_id.clone(),
            reason: change.reason.clone(),
            validate_only: false,
            display_name: self.name.trim().to_owned(),
            spec: Some(self.spec()?),
            plan_token: self.plan_token.clone(),
        };
        Ok(NewMove { request: Request::Create(Box::new(request)), disconnect: self.disconnect()? })
    }

    fn disconnect(&self) -> Result<Option<Disconnect>, Problem> {
        let Some(seconds) = text(self.disconnect.trim()) else { return Ok(None) };
        let Ok(seconds) = seconds.parse() else {
            let problem = format!("`{}` is not a number of seconds from 10 to 1,800", self.disconnect);
            return Err(Problem::invalid("disconnect", problem));
        };
        Ok(Some(Disconnect(seconds)))
    }

    async fn plan(&self, visit: &Visit) -> Result<(Plan, Review), Problem> {
        let ids = self.ids();
        let planner = ListPlanner { rpc: &visit.rpc, ids: (!ids.is_empty()).then_some(&ids) };
        let planned = self.new_move(&Change::default())?.plan(&planner).await;
        let review = Review::of_plan(&planned);
        Ok((planner.describe(&planned?).await?, review))
    }

    /// Returns true if the move has a risk that a person must accept.
    async fn needs_consent(&self, visit: &Visit) -> Result<bool, Problem> {
        let ids = self.ids();
        let planner = ListPlanner { rpc: &visit.rpc, ids: (!ids.is_empty()).then_some(&ids) };
        let planned = self.new_move(&Change::default())?.plan(&planner).await;
        Ok(Review::of_plan(&planned).needs_consent())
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
            automatic: self.automatic,
            ramp: (ramp != RampInput::default()).then_some(ramp),
        };
        spec.into_message().map_err(|Invalid { field, problem }| match field {
            "selector.percent" => Problem::invalid("sample", problem),
            _ => Problem::invalid(field, problem),
        })
    }
}

/// Returns true if a submitted form creates the migration. Otherwise it asks for a plan.
pub(super) fn creates(form: &[u8]) -> bool {
    input::form::<Form>(form).is_ok_and(|form| !form.plan_token.is_empty())
}

pub(super) async fn serve(visit: &Visit) -> Result<View, Problem> {
    let (mut form, mut change): (Form, Change) = match &visit.form {
        Some(body) => (input::form(&body.data)?, input::form(&body.data)?),
        None => (visit.query()?, Change::default()),
    };
    visit.rpc.expand_field(&mut form.from).await?;
    visit.rpc.expand_field(&mut form.to).await?;
    let mut failure = None;
    if visit.form.is_some() && !form.plan_token.is_empty() {
        match Box::pin(create(visit, &form, &change)).await {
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
        form.plan_token = match &planned {
            Some(Ok((plan, _))) => plan.plan_token.clone().unwrap_or_default(),
            _ => String::new(),
        };
    }
    let places = queries::capacity(&visit.rpc, "").await?;
    let content = html! {
        (heading(Some(("Migrations", "migrations")), "New migration", html! {}, html! {}))
        div.columns.form-first {
            (card("Specification", fields(&form, &places)))
            div #plan {
                @if let Some(problem) = &failure { (widgets::problem("The change failed", problem)) }
                @match &planned {
                    None => (card("Plan", empty("No plan yet", html! {
                        p { "The plan is a dry run. It shows the members, conflicts, capacity and duration." }
                    }))),
                    Some(Err(problem)) => (widgets::problem("The migration cannot be planned", problem)),
                    Some(Ok((plan, review))) => (result(visit, plan, review, &form, &change)),
                }
            }
        }
    };
    let problem = failure.as_ref().or(planned.as_ref().and_then(|planned| planned.as_ref().err()));
    Ok(View::still("New migration", content, problem))
}

/// Returns the name of the new migration. Listed devices are staged, except those that the plan showed as excluded.
async fn create(visit: &Visit, form: &Form, change: &Change) -> Result<String, Problem> {
    if !form.accepts_risks && form.needs_consent(visit).await? {
        return Err(Problem::invalid(
            "plan",
            "the move can cut devices off or lose data; remove the cause, or accept the risks below",
        ));
    }
    let Change { request_id, reason, .. } = change.clone();
    let outcome = form.new_move(change)?.create(&visit.rpc, false).await?;
    let migration = outcome.migration.ok_or_else(Problem::incomplete)?;
    if accepts_members(&migration) && !form.ids().is_empty() {
        let (name, on_error) = (migration.name.clone(), v1::OnError::Continue.into());
        let start =
            v1::StageMigrationStart { request_id, reason, validate_only: false, name, on_error, seal: true };
        staging::stage(&visit.rpc, start, Some(&form.ids())).await?;
    }
    Ok(migration.name)
}

fn fields(form: &Form, places: &v1::GetCapacityResponse) -> Markup {
    html! { form.body method="post" action="new-migration#plan" {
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
        button.primary { "Show the plan" }
    } }
}

fn result(visit: &Visit, planned: &Plan, review: &Review, form: &Form, change: &Change) -> Markup {
    let values = serde_json::to_value(form).unwrap_or_default();
    html! {
        (card("Plan", html! { div.body { (plan::show(planned)) p.muted { "Nothing has changed yet." } } }))
        @if visit.can_operate() && !form.plan_token.is_empty() && planned.obstacles.is_empty() {
            (card("Confirm", html! { form.body method="post" action="new-migration#plan" {
                // These are the planned values. Later edits in the other form do not change them.
                @for (name, value) in values.as_object().into_iter().flatten() {
                    input type="hidden" name=(name) value=(value.as_str().map_or_else(|| value.to_string(), str::to_owned));
                }
                @if review.needs_consent() { (checkbox("drop_telemetry", "Move the devices despite the effects above", false)) }
                (confirm_fields(change, "Create the migration", "primary", "migrations"))
            } }))
        }
    }
}
