//! The agent's responses. They extend the documents of a node's HTTP API.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_client::{Attempt, NoHub, Resolved, Source, v1};
use berth_json::device::Move;
use berth_json::lookup::{BatchFound, Negative};
use berth_json::names::Name;
use berth_web::parts::Problem;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

#[derive(Serialize)]
pub(crate) struct Found {
    #[serde(flatten)]
    pub(crate) mapping: BatchFound,
    source: &'static str,
    /// Upper bound on the mapping's age. It is null if that is unknown.
    age_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    previous_hub: bool,
    /// The time limit of an attempt at the previous hub.
    #[serde(skip_serializing_if = "Option::is_none")]
    timeout_ms: Option<u128>,
}

/// One result of a batch.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Row {
    Found(Box<Found>),
    NoHub(Negative),
    /// The position of an earlier row, from which this one differs only in its ID, epoch and revision.
    Like(usize, u64, u64),
}

impl Found {
    fn new(at: Resolved) -> Self {
        let mapping = BatchFound {
            device_id: at.device_id,
            hub: at.hub,
            stamp: at.stamp,
            status: Name::new(v1::MappingStatus::Assigned.into()),
            epoch: at.epoch,
            revision: at.revision,
            hub_state: Name::new(at.hub_state.into()),
            r#move: at.moving.map(|moving| Move::new(&(&moving).into())),
            doubt: at.doubt.map(|doubt| Name::new(doubt.into())),
            routing: None,
        };
        let source = match at.source {
            Source::Linearizable => "LINEARIZABLE",
            Source::Bounded => "BOUNDED",
            Source::LastKnown => "LAST_KNOWN",
            Source::Dps => "DPS",
        };
        let age_ms = at.age.as_millis().try_into().ok();
        Self { mapping, source, age_ms, attempt: None, previous_hub: false, timeout_ms: None }
    }

    /// `remaining` is the time that the call has left.
    pub(crate) fn for_attempt(attempt: &Attempt, remaining: Duration) -> Self {
        let timeout_ms = attempt.previous_hub_timeout(remaining).map(|timeout| timeout.as_millis());
        let (text, previous_hub) = (Some(encode_attempt(attempt)), timeout_ms.is_some());
        Self { attempt: text, previous_hub, timeout_ms, ..Self::new(attempt.target()) }
    }
}

impl Row {
    /// Shortens each row that resembles an earlier one. Parsing full rows takes most of a Python app's time.
    pub(crate) fn shortened(results: Vec<Result<Resolved, NoHub>>) -> Vec<Self> {
        let mut models = HashMap::new();
        let mut rows = Vec::with_capacity(results.len());
        for (position, result) in results.iter().enumerate() {
            let plain = result.as_ref().ok().filter(|at| at.moving.is_none() && at.doubt.is_none());
            let like = plain.and_then(|at| {
                let key = (&at.hub, &at.stamp, at.hub_state as i32, at.source as u8, at.age.as_millis());
                let model = *models.entry(key).or_insert(position);
                (model < position).then_some(Self::Like(model, at.epoch, at.revision))
            });
            rows.push(like);
        }
        rows.into_iter()
            .zip(results)
            .map(|(like, result)| like.unwrap_or_else(|| Self::new(result)))
            .collect()
    }

    pub(crate) fn new(result: Result<Resolved, NoHub>) -> Self {
        match result {
            Ok(found) => Self::Found(Box::new(Found::new(found))),
            Err(NoHub { device_id, kind, remember_for, confirmed, epoch }) => {
                let remember_for = remember_for.try_into().ok();
                let negative = v1::Negative { kind: kind.into(), remember_for, confirmed, epoch };
                Self::NoHub(Negative::new(&device_id, &negative))
            }
        }
    }
}

/// The checksum detects a truncated or edited value, which could otherwise name another device.
fn encode_attempt(attempt: &Attempt) -> String {
    let mut bytes = attempt.encode();
    bytes.extend(xxh3_64(&bytes).to_le_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

pub(crate) fn decode_attempt(text: &str) -> Result<Attempt, Problem> {
    let bytes = URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
    let checked = bytes.split_last_chunk().filter(|(data, sum)| xxh3_64(data).to_le_bytes() == **sum);
    checked.and_then(|(data, _)| Attempt::decode(data)).ok_or_else(|| {
        Problem::invalid("attempt", "is malformed; send the `attempt` of the last lookup or retry, unchanged")
    })
}
