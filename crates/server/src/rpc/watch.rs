//! `WatchService`: validates a request and finds the position at which its stream starts.

mod recent;
mod stream;

use berth_consensus::directory::data_loss;
use berth_core::{DeviceId, HubName, ObjectKind, Revision, ScopeName, StampName, Timestamp};
use berth_edge::listener::{Allowance, Holder};
use berth_edge::{audit, scan_pool};
use berth_json::format::hex;
use berth_proto::ReadToken;
use berth_proto::convert::{Consistency, filter_labels, status_from, time_message};
use berth_proto::error::ApiError;
use berth_proto::v1::watch_request::Start as StartField;
use berth_proto::v1::{self, ErrorReason};
use berth_store::machine::{Detail, HistoryError, Selection, Snapshot, Start, Watcher};
use tonic::{Code, Request, Response, Status};

pub(super) use stream::WatchShared;

use super::{Api, export, names};

const DEVICE_IDS_MAX: usize = 10_000;

impl Api {
    /// Returns encoded messages, which streams share.
    pub(super) async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<stream::Responses>, Status> {
        Ok(Response::new(self.start_watch(Allowance::of(&request)?.holder, request.into_inner()).await?))
    }

    pub(super) fn history_extent(&self, snapshot: &Snapshot) -> Option<v1::HistoryExtent> {
        let (bytes, bytes_max) = (snapshot.history_bytes(), self.watches.history_bytes_max);
        Some(v1::HistoryExtent { start: Some(snapshot.history_start()?), bytes, bytes_max })
    }

    async fn start_watch(
        &self,
        holder: Holder,
        request: v1::WatchRequest,
    ) -> Result<stream::Responses, ApiError> {
        let fresh = self.directory.barrier().await?;
        let snapshot = &fresh.snapshot;
        let oldest = snapshot.history_start().ok_or_else(|| history_error(HistoryError::Disabled))?;
        let invalid = |field: &str, problem: String| {
            let (oldest, newest) = (describe(&oldest), snapshot.revision());
            ApiError::invalid(field, format!("{problem}; the history covers {oldest} to revision {newest}"))
        };
        let is_initial = matches!(request.start, Some(StartField::Initial(_)));
        let token = match &request.start {
            Some(StartField::AfterToken(token)) => Some(("after_token", token)),
            Some(StartField::Initial(token)) if !token.is_empty() => Some(("initial", token)),
            _ => None,
        };
        let start = match (token, &request.start) {
            (Some((field, token)), _) => {
                let token = ReadToken::decode(token).map_err(|_| {
                    let shown = hex(token.get(..32).unwrap_or(token));
                    invalid(field, format!("`{shown}` is not a read token"))
                })?;
                self.directory.read(Consistency::AtLeast(token)).await?;
                Start::Revision(token.revision)
            }
            (_, Some(StartField::AfterRevision(revision))) if *revision > snapshot.revision().0 => {
                return Err(invalid("after_revision", format!("revision {revision} does not exist yet")));
            }
            (_, Some(StartField::AfterRevision(revision))) => Start::Revision(Revision(*revision)),
            (_, Some(StartField::AfterTime(time))) => {
                let ms = time.seconds.saturating_mul(1_000).saturating_add((time.nanos / 1_000_000).into());
                let time = Timestamp(ms.try_into().unwrap_or(0));
                if time > self.directory.now() {
                    return Err(invalid("after_time", format!("{} is in the future", time_message(time))));
                }
                Start::Time(time)
            }
            (_, Some(StartField::Last(count))) => Start::Last(*count),
            _ => Start::Revision(snapshot.revision()),
        };
        let selection = parse_selection(snapshot, &request, token.is_some())?;
        let owned = snapshot.clone();
        let seek = move || Watcher::new(&owned, selection, start, is_initial);
        let is_at_head = matches!(start, Start::Revision(revision) if revision == snapshot.revision());
        let watcher = if is_at_head { seek() } else { scan_pool::run(seek).await? };
        let watcher = watcher.map_err(|error| match start {
            Start::Revision(revision) => position_error(&format!("revision {revision}"), error),
            Start::Time(time) => position_error(&time_message(time).to_string(), error),
            Start::Last(_) => history_error(error),
        })?;
        audit_watch(&request, &watcher);
        let until = request.stop_at_head.then(|| snapshot.revision());
        self.spawn_stream(holder, &fresh, watcher, until)
    }
}

/// A resumed stream may name a hub, stamp or scope that has been deleted since it started.
fn parse_selection(
    snapshot: &Snapshot,
    request: &v1::WatchRequest,
    is_resumed: bool,
) -> Result<Selection, ApiError> {
    let invalid =
        |field: &str, error: &dyn std::fmt::Display| ApiError::invalid(format!("filter.{field}"), error);
    let stored_name = |kind, asked: &str, found: Option<&str>| match found {
        None if !is_resumed => Err(names::unknown(kind, asked)),
        _ => Ok(found.unwrap_or(asked).to_owned()),
    };
    let (topology, mut filter) = (snapshot.topology(), request.filter.clone().unwrap_or_default());
    if !filter.hub.is_empty() {
        let name = HubName::parse(&filter.hub).map_err(|error| invalid("hub", &error))?;
        let found = topology.resolve_hub(&name).map(|hub| hub.name.as_str());
        filter.hub = stored_name(ObjectKind::Hub, name.as_str(), found)?;
    }
    if !filter.stamp.is_empty() {
        let name = StampName::parse(&filter.stamp).map_err(|error| invalid("stamp", &error))?;
        let found = topology.stamp_named(&name).map(|stamp| stamp.name.as_str());
        filter.stamp = stored_name(ObjectKind::Stamp, name.as_str(), found)?;
    }
    if !filter.scope.is_empty() {
        let name = ScopeName::parse(&filter.scope).map_err(|error| invalid("scope", &error))?;
        let found = topology.scope_named(&name).map(|scope| scope.name.as_str());
        filter.scope = stored_name(ObjectKind::Scope, name.as_str(), found)?;
    }
    filter.statuses.sort_unstable();
    filter.statuses.dedup();
    for status in &filter.statuses {
        status_from(*status).map_err(|error| invalid("statuses", &error))?;
    }
    filter_labels(&filter.labels)?;
    if request.device_ids.len() > DEVICE_IDS_MAX {
        let problem = format!("{} IDs; at most {DEVICE_IDS_MAX} are allowed", request.device_ids.len());
        return Err(ApiError::invalid("device_ids", problem));
    }
    let mut selection = Selection { filter, ..Selection::default() };
    for id in &request.device_ids {
        DeviceId::parse(id).map_err(|error| ApiError::invalid("device_ids", error))?;
        selection.devices.insert(id.clone().into_bytes());
    }
    selection.until = request.stop_at_head.then(|| snapshot.revision());
    selection.detail = match (request.summarize, request.compact) {
        (true, _) => Detail::Summary,
        (false, true) => Detail::Compact,
        (false, false) => Detail::Devices,
    };
    Ok(selection)
}

fn audit_watch(request: &v1::WatchRequest, watcher: &Watcher) {
    let details = serde_json::json!({
        "filter": request.filter.as_ref().map(export::filter_details),
        "devices": request.device_ids.len(),
        "initial": watcher.fixed_snapshot().is_some(),
    });
    match &request.device_ids[..] {
        [id] => audit::note_object(format!("devices/{id}"), details),
        _ => audit::note_object("devices", details),
    }
    audit::note_revision(watcher.progress().revision.0);
}

fn describe(point: &v1::HistoryPoint) -> String {
    format!("revision {} ({})", point.revision, point.time.unwrap_or_default())
}

fn history_error(error: HistoryError) -> ApiError {
    position_error("the stream's position", error)
}

fn position_error(position: &str, error: HistoryError) -> ApiError {
    let message = match error {
        HistoryError::Damage(damage) => return data_loss(&damage),
        HistoryError::Disabled => {
            let message = "the cluster records no history yet; see `berth cluster status`";
            return ApiError::with_reason(Code::FailedPrecondition, ErrorReason::FeatureLevelTooLow, message);
        }
        HistoryError::Trimmed(oldest) if oldest.revision == 0 => format!(
            "{position} is before the history, because the cluster did not exist yet; start at {} or later",
            describe(&oldest)
        ),
        HistoryError::Trimmed(oldest) => format!(
            "{position} is before the history, whose oldest position is {}; start there or later",
            describe(&oldest)
        ),
        HistoryError::Lost { backup, restore } => format!(
            "{position} is in a gap of the history, between a backup at {} and its restore at {}; start outside it",
            describe(&backup),
            describe(&restore)
        ),
    };
    ApiError::with_reason(Code::OutOfRange, ErrorReason::HistoryTrimmed, message)
}
