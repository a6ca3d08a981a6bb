//! The page that adopts, enforces or dismisses one drift record.

use berth_json::azure_advice::STATUS_WARNING;
use berth_json::names;
use berth_json::reconcile::describe_end;
use berth_proto::v1::{self, DriftResolution};
use http::StatusCode;
use maud::{Html, html};

use super::Visit;
use super::action::{Change, Done, Proposal, Query};
use super::drift::side;
use super::text::words;
use super::widgets::{self, Tone, fact};
use crate::problem::Problem;

/// Identifies what a row shows. It is never zero.
pub(super) fn digest(record: &v1::DriftRecord) -> u64 {
    let shown = format!("{:?}", (record.class, &record.ours, &record.theirs));
    xxhash_rust::xxh3::xxh3_64(shown.as_bytes()).max(1)
}

pub(super) async fn propose(
    visit: &Visit,
    query: &mut Query,
    change: Change,
    how: DriftResolution,
) -> Result<Proposal, Problem> {
    let Change { request_id, reason, dry_run } = change;
    let mut records =
        visit.rpc.call(v1::GetDriftSummaryRequest { device_id: query.id.clone() }).await?.drifts;
    records.sort_by_key(|record| !record.resolutions.contains(&how.into()));
    if query.seen == 0 && dry_run {
        query.seen = records.first().map_or(0, digest);
    }
    let shown = records.iter().find(|record| digest(record) == query.seen);
    let run = async {
        // Without a record, the node refuses the call, or repeats its result for a form that is sent twice.
        if !records.is_empty() && query.seen != 0 {
            check_unchanged(visit, &query.id, shown).await?;
        }
        let device_id = query.id.clone();
        let request = v1::ResolveDriftRequest {
            request_id,
            reason,
            validate_only: dry_run,
            device_id,
            how: how.into(),
        };
        let response = visit.rpc.call(request).await?;
        let is_enforced = response.end() == v1::DriftEnd::Enforced;
        let effect = html! {
            @if let Some(record) = shown { (describe(record, how, dry_run)) }
            p { @if dry_run { "Expected result: " } @else { "Result: " } (describe_end(response.end())) "." }
            @if is_enforced { p { "The drift stays listed until the device has registered again." } }
            @if response.azure_prevails { (widgets::messages(Tone::Warning, "Azure prevails", &[STATUS_WARNING.to_owned()])) }
        };
        // The drift page would look unchanged.
        Ok(Done { effect, next: (!is_enforced).then(|| "drift".to_owned()) })
    };
    let button = match how {
        DriftResolution::Adopt => "Adopt",
        DriftResolution::Enforce => "Enforce",
        _ => "Dismiss",
    };
    let (title, back) = (format!("{button} the drift of {}", query.id), "drift".to_owned());
    Ok(Proposal { title, button, is_dangerous: false, back, options: None, result: Some(run.await) })
}

/// Fails if the record is gone, or the mapping has left the hub that the record shows.
async fn check_unchanged(visit: &Visit, id: &str, shown: Option<&v1::DriftRecord>) -> Result<(), Problem> {
    if let Some(record) = shown {
        let Some(ours) = record.ours.as_ref().filter(|ours| ours.status.is_some()) else { return Ok(()) };
        let device = Some(v1::get_request::Device::DeviceId(id.to_owned()));
        let mapping = visit.rpc.call(v1::GetRequest { device, consistency: None }).await?.mapping;
        if mapping.is_some_and(|mapping| mapping.hub == ours.hub) {
            return Ok(());
        }
    }
    let detail = format!("the drift of `{id}` has changed since this page was opened. Go back and review it");
    Err(Problem::new(StatusCode::PRECONDITION_FAILED, "REVISION_MISMATCH", detail))
}

fn describe(record: &v1::DriftRecord, how: DriftResolution, is_planned: bool) -> Html {
    let hub = |side: &Option<v1::DriftSide>| {
        side.as_ref().map(|side| side.hub.clone()).filter(|hub| !hub.is_empty())
    };
    html! {
        dl.facts {
            (fact("Class", words(names::drift(record.class))))
            (fact("In the directory", side(record.ours.as_ref())))
            (fact("In Azure", side(record.theirs.as_ref())))
        }
        @match (how, hub(&record.ours), hub(&record.theirs)) {
            (DriftResolution::Enforce, Some(hub), _) => p { "The enrollment " (if is_planned { "will name " } else { "now names " }) (hub) "." },
            (DriftResolution::Adopt, ours, Some(hub)) if ours.as_ref() != Some(&hub) => p { "Lookups will return " (hub) "." },
            _ => {}
        }
    }
}
