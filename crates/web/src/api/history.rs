//! Streams the directory's changes, and reads the history of a device.

use berth_core::DeviceId;
use berth_json::format::{each, hex};
use berth_json::history::{DeviceHistory, WatchEvent, watch_events};
use berth_json::names::Name;
use berth_ops::position::{Position, Zone};
use berth_proto::method::WATCH;
use berth_proto::{ReadToken, v1};
use http::header::ACCEPT;
use schemars::JsonSchema;
use serde::Serialize;
use v1::watch_request::Start;

use super::call::{Call, Empty, LAST_EVENT_ID, inputs};
use super::reply::{EVENT_STREAM, Event, Events, Page};
use super::{Route, get, post};
use crate::problem::Problem;

/// Marks a position within the initial devices.
const INITIAL_PREFIX: &str = "initial-";
const PAGE_SIZE_MAX: usize = 1_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(get("/v1/watch"), "watch", "Stream changes in revision order", watch)
            .obeys(&[LAST_EVENT_ID]),
        Route::new(post("/v1/watch", WATCH), "watchDevices", "Watch up to 10,000 devices", watch_devices)
            .obeys(&[LAST_EVENT_ID]),
        Route::new(
            get("/v1/devices/{device_id}/history"),
            "getDeviceHistory",
            "List a device's changes, oldest first",
            history,
        ),
    ]
}

inputs! {
    #[derive(Default)]
    #[serde(default)]
    struct WatchQuery {
        hub: String,
        stamp: String,
        scope: String,
        /// Matches any of these statuses.
        status: Vec<Name<v1::MappingStatus>>,
        /// Matches all of these labels, each written as `key:value` or `key=value`.
        label: Vec<String>,
        /// Matches any of these device IDs. Send a long list in the body of a POST request.
        device: Vec<String>,
        /// Starts after a `token`, an `initial_token`, a revision, a time or an age such as `2h`. The default zone is UTC.
        after: Option<String>,
        /// Sends the matching devices first.
        initial: bool,
        /// Starts at the beginning of the history.
        oldest: bool,
        /// Sends one `wave` event for a cut-over or its rollback, instead of its devices.
        compact: bool,
        /// Ends the stream at the current revision.
        stop_at_head: bool,
    }

    struct WatchBody {
        #[schemars(length(min = 1, max = 10_000))]
        device_ids: Vec<String>,
    }

    #[derive(Default)]
    #[serde(default)]
    struct HistoryQuery {
        /// 1 to 1,000; 0 means 1,000.
        page_size: usize,
        /// Valid on every node, while the history still has its position.
        page_token: String,
    }
}

/// One event of a watch over HTTP.
#[derive(Serialize, JsonSchema)]
struct StreamedEvent {
    #[serde(flatten)]
    event: WatchEvent,
    /// Set on some initial devices. Until a `token` follows, resume from this value to learn of removals.
    #[serde(skip_serializing_if = "Option::is_none")]
    initial_token: Option<String>,
}

impl Event for StreamedEvent {
    fn id(&self) -> Option<&str> {
        self.event.token.as_deref().or(self.initial_token.as_deref())
    }
}

/// Parses an event's ID.
fn resume_from(id: &str) -> Option<Start> {
    let token = |text| ReadToken::from_text(text).ok().map(|token| token.encode());
    id.strip_prefix(INITIAL_PREFIX)
        .map_or(token(id).map(Start::AfterToken), |id| token(id).map(Start::Initial))
}

fn start(call: &Call, query: &WatchQuery) -> Result<Option<Start>, Problem> {
    // A browser reconnects with its first URL, so the header takes precedence.
    if let Some(id) = call.header(LAST_EVENT_ID).filter(|id| !id.is_empty()) {
        let problem =
            format!("`{id}` is not the ID of an event; send the last one exactly as it was received");
        return resume_from(&id).map(Some).ok_or_else(|| Problem::invalid(LAST_EVENT_ID, problem));
    }
    Ok(Some(match (query.after.as_deref(), query.initial, query.oldest) {
        (None, false, false) => return Ok(None),
        (None, true, false) => Start::Initial(Default::default()),
        (None, false, true) => Start::Last(u64::MAX),
        (Some(after), false, false) => match resume_from(after) {
            Some(start) => start,
            None => {
                Position::parse(after, Zone::Utc).map_err(|error| Problem::invalid("after", error))?.start
            }
        },
        _ => {
            return Err(Problem::invalid(
                "query",
                "`after`, `initial` and `oldest` each set the start; use one",
            ));
        }
    }))
}

async fn watch_devices(
    call: Call,
    mut query: WatchQuery,
    body: WatchBody,
) -> Result<Events<StreamedEvent>, Problem> {
    crate::input::check_ids(&body.device_ids)?;
    query.device.extend(body.device_ids);
    watch(call, query, Empty {}).await
}

async fn watch(call: Call, query: WatchQuery, _: Empty) -> Result<Events<StreamedEvent>, Problem> {
    let start = start(&call, &query)?;
    let WatchQuery { mut hub, stamp, scope, status, label, device, compact, stop_at_head, .. } = query;
    call.rpc.expand_hub(&mut hub).await?;
    for id in &device {
        DeviceId::parse(id).map_err(|error| Problem::invalid("device", error))?;
    }
    let labels = crate::input::labels("label", label.iter().map(String::as_str))?;
    let statuses = each(&status, |status| status.number());
    let filter = Some(v1::DeviceFilter { hub, stamp, statuses, labels, scope });
    let request =
        v1::WatchRequest { filter, device_ids: device, start, stop_at_head, compact, summarize: false };
    let mut messages = call.rpc.stream(WATCH, &[request]).await?;
    let batches = Box::pin(async_stream::try_stream! {
        while let Some(message) = messages.next::<v1::WatchResponse>().await? {
            // The first device carries the token, because a client that has stored it must learn of its removal.
            let token = &message.initial_token;
            let mut token = (!token.is_empty()).then(|| format!("{INITIAL_PREFIX}{}", hex(token)));
            let events = watch_events(message).into_iter();
            yield events.map(|event| StreamedEvent { event, initial_token: token.take() }).collect();
        }
    });
    let mut accepted = call.headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let is_server_sent = accepted.any(|types| types.to_ascii_lowercase().contains(EVENT_STREAM));
    Ok(Events { batches, is_server_sent })
}

async fn history(call: Call, query: HistoryQuery, _: Empty) -> Result<Page<DeviceHistory>, Problem> {
    DeviceId::parse(&call.id).map_err(|error| Problem::invalid("device_id", error))?;
    let page_size = match query.page_size {
        0 => PAGE_SIZE_MAX,
        size @ ..=PAGE_SIZE_MAX => size,
        size => {
            return Err(Problem::invalid("page_size", format_args!("{size} is more than {PAGE_SIZE_MAX}")));
        }
    };
    let (mut history, mut token) = (DeviceHistory::new(&call.id), query.page_token);
    let mut request = history.request();
    if !token.is_empty() {
        let problem = format!("`{token}` is not a page token; follow the `Link` header of the previous page");
        let start = ReadToken::from_text(&token).map_err(|_| Problem::invalid("page_token", problem))?;
        request.start = Some(Start::AfterToken(start.encode()));
    }
    let mut messages = call.rpc.stream(WATCH, &[request]).await?;
    while let Some(message) = messages.next::<v1::WatchResponse>().await? {
        if history.changes.len() == page_size && !message.devices.is_empty() {
            return Ok(Page(history, token));
        }
        if let Some(header) = message.header.as_ref().filter(|header| !header.token.is_empty()) {
            token = hex(&header.token);
        }
        history.push(message);
    }
    Ok(Page(history, String::new()))
}
