//! Results of lookups and reports.

use std::collections::BTreeMap;

use berth_proto::v1;
use berth_proto::v1::follow_response::Next;
use schemars::JsonSchema;
use serde::Serialize;

use crate::common::Header;
use crate::device::{Evidence, Move};
use crate::format::{delay_millis, hex, millis, nonzero, text};
use crate::names::Name;
use crate::topology::{Endpoints, endpoints};

documents! {
    /// The device's current hub.
    Found(requested_id: &str, found: &v1::LookupResult) {
        device_id: String = text(&found.device_id).unwrap_or_else(|| requested_id.to_owned()),
        /// Host name of the hub to use now.
        hub: String = found.hub.clone(),
        stamp: String = found.stamp.clone(),
        status: Name<v1::MappingStatus> = Name::new(found.status),
        /// Fencing token. It rises with each change of hub or status.
        epoch: u64 = found.epoch,
        revision: u64 = found.revision,
        hub_state: Name<v1::AcceptState> = Name::new(found.hub_state),
        evidence: Option<Evidence> = found.evidence.as_ref().map(Evidence::new),
        r#move: Option<Move> = found.r#move.as_ref().map(Move::new),
        /// Set if the hub could lose a twin write or a message.
        #[serde(skip_serializing_if = "Option::is_none")]
        doubt: Option<Name<v1::Doubt>> = Name::optional(found.doubt),
    }

    /// The device has no usable hub.
    Negative(device_id: &str, negative: &v1::Negative) {
        device_id: String = device_id.to_owned(),
        hub: () = (),
        status: Name<v1::NegativeKind> = Name::new(negative.kind),
        epoch: Option<u64> = nonzero(negative.epoch),
        /// Maximum time to cache the result.
        remember_for_ms: Option<u64> = negative.remember_for.as_ref().map(millis),
        /// True if the result is linearizable.
        confirmed: bool = negative.confirmed,
    }

    /// The result of one lookup.
    Lookup(result: Resolution, routing: Option<Endpoints>, response: &v1::LookupResponse) {
        #[serde(flatten)]
        result: Resolution = result,
        /// The hub's routing endpoints, if they were requested.
        #[serde(skip_serializing_if = "Option::is_none")]
        routing: Option<Endpoints> = routing,
        header: Option<Header> = Header::of(&response.header),
    }

    /// The mapping to use next, and the outcome of a report.
    Report(result: Resolution, response: &v1::ReportResponse) {
        #[serde(flatten)]
        result: Resolution = result,
        finding: Name<v1::ReportFinding> = Name::new(response.finding),
        drift: Option<Name<v1::DriftClass>> = Name::optional(response.drift),
        /// The hub that DPS reports, if it differs from the mapping.
        other_hub: Option<String> = text(&response.other_hub),
        retry_after_ms: Option<u64> = response.retry_after.as_ref().map(delay_millis),
        problem: Option<String> = text(&response.problem),
        header: Option<Header> = Header::of(&response.header),
    }

    /// The next step of an operation. Exactly one of `call`, `wait_ms` and `stop` is not null.
    Follow(device_id: &str, response: &v1::FollowResponse) {
        /// Send it with the next request. Empty with `stop`.
        token: String = hex(&response.token),
        /// Run the operation at this hub.
        call: Option<Found> = match &response.next {
            Some(Next::Call(found)) => Some(Found::new(device_id, found)),
            _ => None,
        },
        /// Wait for this long, and send only the token. Never 0.
        wait_ms: Option<u32> = match response.next {
            Some(Next::WaitMs(wait_ms)) => Some(wait_ms),
            _ => None,
        },
        stop: Option<FollowStop> = match &response.next {
            Some(Next::Stop(stop)) => Some(FollowStop::new(stop)),
            _ => None,
        },
        /// With `wait_ms` or `stop`: why the cluster cannot locate the device, if it knows. Log it if the operation fails.
        problem: Option<String> = crate::format::text(&response.problem),
    }

    /// The end of an operation that has failed.
    FollowStop(stop: &v1::FollowStop) {
        /// If true, fail with a temporary error. Otherwise the hub's last answer stands.
        temporary: bool = stop.temporary,
        /// An explanation for logs. Its wording can change.
        reason: String = stop.reason.clone(),
    }
}

#[derive(Debug, Clone, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Resolution {
    Found(Found),
    Negative(Negative),
}

impl Lookup {
    /// Returns `None` if the response has no result.
    pub fn from_response(
        id: &str,
        response: &v1::LookupResponse,
        routing: Option<Endpoints>,
    ) -> Option<Self> {
        use v1::lookup_response::Result;
        let (result, routing) = match response.result.as_ref()? {
            Result::Found(found) => (Resolution::Found(Found::new(id, found)), routing),
            Result::Negative(negative) => (Resolution::Negative(Negative::new(id, negative)), None),
        };
        Some(Self::new(result, routing, response))
    }
}

impl Report {
    /// Returns `None` if the response has no result.
    pub fn from_response(id: &str, response: &v1::ReportResponse) -> Option<Self> {
        use v1::report_response::Result;
        let result = match response.result.as_ref()? {
            Result::Found(found) => Resolution::Found(Found::new(id, found)),
            Result::Negative(negative) => Resolution::Negative(Negative::new(id, negative)),
        };
        Some(Self::new(result, response))
    }
}

/// The current hub of a device in a batch.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub struct BatchFound {
    pub device_id: String,
    pub hub: String,
    pub stamp: String,
    pub status: Name<v1::MappingStatus>,
    pub epoch: u64,
    pub revision: u64,
    pub hub_state: Name<v1::AcceptState>,
    pub r#move: Option<Move>,
    /// Set if the hub could lose a twin write or a message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub doubt: Option<Name<v1::Doubt>>,
    /// The hub's routing endpoints, if they were requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routing: Option<Endpoints>,
}

#[derive(Debug, Clone, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum BatchRow {
    Found(BatchFound),
    Negative(Negative),
}

/// Returns one row for each ID, or `None` if the response lacks a result.
pub fn batch_rows(
    ids: Vec<String>,
    response: &v1::BatchLookupResponse,
    routing: Option<&BTreeMap<String, v1::Routing>>,
) -> Option<Vec<BatchRow>> {
    let mut negatives = response.negatives.iter().peekable();
    let row = |(position, device_id): (usize, String)| {
        let Some(hub) = numbered(&response.hubs, response.hub_numbers.get(position)) else {
            let negative = negatives.next_if(|negative| negative.index as usize == position)?.negative?;
            return Some(BatchRow::Negative(Negative::new(&device_id, &negative)));
        };
        Some(BatchRow::Found(BatchFound {
            device_id,
            hub: hub.hub.clone(),
            stamp: hub.stamp.clone(),
            status: Name::new(v1::MappingStatus::Assigned.into()),
            epoch: *response.epochs.get(position)?,
            revision: *response.revisions.get(position)?,
            hub_state: Name::new(hub.state),
            r#move: numbered(&response.moves, response.move_numbers.get(position)).map(Move::new),
            doubt: response.doubts.get(position).copied().and_then(Name::optional),
            routing: routing.map(|routing| endpoints(&hub.hub, routing)),
        }))
    };
    ids.into_iter().enumerate().map(row).collect()
}

/// Resolves a 1-based index. 0 means none.
fn numbered<'a, T>(items: &'a [T], number: Option<&u32>) -> Option<&'a T> {
    items.get((*number? as usize).checked_sub(1)?)
}
