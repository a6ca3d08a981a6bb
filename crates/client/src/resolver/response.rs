//! Results of a resolution, and their conversion from lookup responses.

use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::v1;

use crate::api::lookup::BatchAnswer;
use crate::error::Error;

/// The hub to call for a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The requested device.
    pub device_id: String,
    /// Host name of the hub to call.
    pub hub: String,
    /// The hub's stamp. Empty if the result came from DPS.
    pub stamp: String,
    /// The hub's state. It distinguishes an offline hub from an offline device.
    pub hub_state: v1::AcceptState,
    /// Epoch of the mapping, which grows with every change of hub. 0 if the result came from DPS.
    pub epoch: u64,
    /// Revision of the mapping's last change. 0 if the result came from DPS.
    pub revision: u64,
    /// Set if the device is in a migration.
    pub moving: Option<Moving>,
    /// Set if the hub could lose a twin write or a message. A fallback from the cache or DPS shows no doubt.
    pub doubt: Option<v1::Doubt>,
    /// Where the result came from.
    pub source: Source,
    /// Upper bound on the result's age, or [`Duration::MAX`] if unknown.
    pub age: Duration,
}

/// The source of a result. The resolver tries the sources in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// A linearizable read. It includes every write acknowledged before the call began.
    Linearizable,
    /// A read with weaker consistency. [`Resolved::age`] bounds its staleness.
    Bounded,
    /// The resolver's cache of earlier results.
    LastKnown,
    /// A direct DPS query, made because the cluster was unavailable.
    Dps,
}

/// A device's progress in a migration. [`Resolved::hub`] is either `from` or `to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moving {
    /// Name of the migration, such as `migrations/7`.
    pub migration: String,
    /// Host name of the source hub.
    pub from: String,
    /// Host name of the target hub.
    pub to: String,
    /// The device's phase.
    pub phase: v1::MemberPhase,
    /// Suggested delay before the next lookup, if the hub may change soon.
    pub retry_after: Option<Duration>,
    /// True during a rollback, when the device returns to `from`.
    pub returning: bool,
    /// True if the device may leave its hub at any time, so that a message needs it to be connected.
    pub holds_messages: bool,
}

/// There is no hub to call for a device.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no hub to call for device `{device_id}` ({})", describe_negative(*.kind))]
pub struct NoHub {
    /// The requested device.
    pub device_id: String,
    /// The reason.
    pub kind: v1::NegativeKind,
    /// How long this result may be cached.
    pub remember_for: Duration,
    /// True if the result is linearizable. Otherwise the device may have a hub by now.
    pub confirmed: bool,
    /// Epoch of the mapping, or 0 if there is no mapping.
    pub epoch: u64,
}

/// An error from resolving a device.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ResolveError {
    /// The lookup succeeded, but the device has no hub.
    #[error(transparent)]
    NoHub(#[from] NoHub),
    /// No source was available, or the request was rejected.
    #[error(transparent)]
    Failed(#[from] Error),
}

impl Moving {
    fn from_proto(proto: v1::Move) -> Self {
        Self {
            phase: proto.phase(),
            migration: proto.migration,
            from: proto.from,
            to: proto.to,
            retry_after: proto.retry_after.map(duration),
            returning: proto.returning,
            holds_messages: proto.holds_messages,
        }
    }
}

impl From<&Moving> for v1::Move {
    fn from(moving: &Moving) -> Self {
        Self {
            migration: moving.migration.clone(),
            from: moving.from.clone(),
            to: moving.to.clone(),
            phase: moving.phase.into(),
            retry_after: moving.retry_after.and_then(|delay| delay.try_into().ok()),
            returning: moving.returning,
            holds_messages: moving.holds_messages,
        }
    }
}

impl NoHub {
    pub(super) fn from_proto(device_id: &str, proto: &v1::Negative) -> Self {
        Self {
            device_id: device_id.to_owned(),
            kind: proto.kind(),
            remember_for: proto.remember_for.map(duration).unwrap_or_default(),
            confirmed: proto.confirmed,
            epoch: proto.epoch,
        }
    }
}

/// Returns the upper bound on a response's age.
pub(crate) fn age_bound(header: Option<&v1::ResponseHeader>) -> Duration {
    header.and_then(|header| header.age_bound).map_or(Duration::MAX, duration)
}

pub(super) fn decode_lookup(
    device_id: &str,
    response: v1::LookupResponse,
    source: Source,
) -> Result<Resolved, ResolveError> {
    let age = age_bound(response.header.as_ref());
    match response.result {
        Some(v1::lookup_response::Result::Found(found)) => Ok(decode_found(device_id, found, source, age)),
        Some(v1::lookup_response::Result::Negative(negative)) => {
            Err(NoHub::from_proto(device_id, &negative).into())
        }
        None => Err(protocol_error("lookup response has no result").into()),
    }
}

pub(super) fn decode_found(
    device_id: &str,
    found: v1::LookupResult,
    source: Source,
    age: Duration,
) -> Resolved {
    Resolved {
        device_id: device_id.to_owned(),
        hub_state: found.hub_state(),
        doubt: decode_doubt(found.doubt),
        hub: found.hub,
        stamp: found.stamp,
        epoch: found.epoch,
        revision: found.revision,
        moving: found.r#move.map(Moving::from_proto),
        source,
        age,
    }
}

/// Converts a lookup error, separating "no hub" from real failures.
pub(super) fn decode_error(device_id: &str, error: Error) -> ResolveError {
    match error.api_error() {
        Some(ApiError::NoHub { kind, epoch, remember_for, .. }) => ResolveError::NoHub(NoHub {
            device_id: device_id.to_owned(),
            kind: *kind,
            remember_for: *remember_for,
            confirmed: true,
            epoch: *epoch,
        }),
        _ => ResolveError::Failed(error),
    }
}

/// Decodes the result of the device at `index` in the request. Each caller decodes its own rows, so that this work spreads
/// over their threads.
pub(super) fn decode_row(
    answer: &BatchAnswer,
    index: usize,
    device_id: &str,
) -> Result<Result<Resolved, NoHub>, Error> {
    let response = &answer.response;
    if let Ok(at) = response.negatives.binary_search_by_key(&index, |negative| negative.index as usize) {
        let proto = response.negatives[at]
            .negative
            .as_ref()
            .ok_or_else(|| protocol_error("negative result is empty"))?;
        return Ok(Err(NoHub::from_proto(device_id, proto)));
    }
    let hub = table_entry(&response.hubs, response.hub_numbers.get(index));
    let hub = hub.ok_or_else(|| protocol_error("a device has neither a hub nor a negative result"))?;
    Ok(Ok(Resolved {
        device_id: device_id.to_owned(),
        hub: hub.hub.clone(),
        stamp: hub.stamp.clone(),
        hub_state: hub.state(),
        epoch: response.epochs.get(index).copied().unwrap_or(0),
        revision: response.revisions.get(index).copied().unwrap_or(0),
        moving: table_entry(&response.moves, response.move_numbers.get(index))
            .cloned()
            .map(Moving::from_proto),
        doubt: response.doubts.get(index).copied().and_then(decode_doubt),
        source: if answer.is_linearizable { Source::Linearizable } else { Source::Bounded },
        age: age_bound(response.header.as_ref()),
    }))
}

/// A doubt of a later release must hold a write too, so it becomes `Some(Unspecified)`.
fn decode_doubt(doubt: i32) -> Option<v1::Doubt> {
    (doubt != 0).then(|| doubt.try_into().unwrap_or_default())
}

/// Returns the entry with a 1-based number. 0 means no entry.
pub(super) fn table_entry<'a, T>(table: &'a [T], number: Option<&u32>) -> Option<&'a T> {
    table.get((*number? as usize).checked_sub(1)?)
}

fn protocol_error(problem: &str) -> Error {
    Error::Protocol { problem: problem.to_owned() }
}

pub(super) fn duration(proto: prost_types::Duration) -> Duration {
    proto.try_into().unwrap_or_default()
}

fn describe_negative(kind: v1::NegativeKind) -> &'static str {
    match kind {
        v1::NegativeKind::Unspecified => "no reason given",
        v1::NegativeKind::Unknown => "it is not known; check the ID, which is case-sensitive",
        v1::NegativeKind::Unassigned => "it has never registered, or its identity was deleted",
        v1::NegativeKind::Enrolling => "it is being assigned; retry shortly",
        v1::NegativeKind::Disabled => "it is disabled at its hub",
        v1::NegativeKind::Failed => "its registration failed",
        v1::NegativeKind::Missing => "its hub has no identity for it; the device must register again",
    }
}
