//! Fills a page of query results from one hub after another.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response};
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use super::continuation::QueryCursor;
use super::request::{FleetError, json_response};
use super::sql::HubQuery;
use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::proxy::{BufferedRequest, Proxy};
use crate::route::Route;

/// Carries the continuation token in both requests and responses.
const CONTINUATION: HeaderName = HeaderName::from_static("x-ms-continuation");
const PAGE_SIZE: HeaderName = HeaderName::from_static("x-ms-max-item-count");
const ITEM_TYPE: HeaderName = HeaderName::from_static("x-ms-item-type");
const ROWS_DEFAULT: usize = 100;
const ROWS_MAX: usize = 1_000;
/// A page of this size takes no more rows.
const PAGE_BYTES_MAX: usize = 8 * 1_024 * 1_024;

#[derive(Deserialize)]
struct QueryBody {
    query: String,
}

struct QueryCall<'a> {
    proxy: &'a Proxy,
    route: &'a Route,
    request: &'a BufferedRequest,
    hubs: &'a [String],
    query: HubQuery,
}

/// One hub response, without its copies.
struct HubPage {
    /// Each row has its position in the response.
    rows: Vec<(usize, Box<RawValue>)>,
    had_copies: bool,
    item_type: Option<HeaderValue>,
    next: Option<QueryCursor>,
}

/// The response to the caller.
struct Page {
    rows: Vec<Box<RawValue>>,
    item_type: Option<HeaderValue>,
    next: Option<QueryCursor>,
}

impl Proxy {
    /// Returns the page that starts at the caller's continuation token.
    pub(super) async fn query(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hubs: &[String],
    ) -> Result<Response<Payload>, FleetError> {
        let body: QueryBody = serde_json::from_slice(&request.body)
            .map_err(|_| invalid(r#"expected a body of the form {"query": "SELECT …"}"#))?;
        let query = HubQuery::new(&body.query).map_err(invalid)?;
        let start = start_cursor(request, &body.query, hubs)?;
        let limit = start.limit.or(query.top);
        let size = request.headers.get(PAGE_SIZE).and_then(|size| size.to_str().ok()?.parse::<usize>().ok());
        let size = size.filter(|size| *size > 0).unwrap_or(ROWS_DEFAULT).min(ROWS_MAX);
        let call = QueryCall { proxy: self, route, request, hubs, query };
        let mut page = call.fill_page(start, size.min(limit.unwrap_or(size))).await?;
        page.rows.truncate(limit.unwrap_or(usize::MAX));
        let limit = limit.map(|limit| limit - page.rows.len());
        let mut response = json_response(serde_json::to_string(&page.rows).unwrap_or_default());
        if let Some(item_type) = page.item_type {
            response.headers_mut().insert(ITEM_TYPE, item_type);
        }
        if let Some(next) = page.next.filter(|_| limit != Some(0)) {
            let next = QueryCursor { limit, ..next };
            let token = next.encode(&body.query).and_then(|token| HeaderValue::from_str(&token).ok());
            let token = token.ok_or_else(|| {
                let message = format!("{} returned a continuation token that is too long", next.hub);
                GatewayError::new(HubErrorCode::ServerError, message)
            })?;
            response.headers_mut().insert(CONTINUATION, token);
        }
        Ok(response)
    }
}

impl QueryCall<'_> {
    /// Collects `size` rows. Ends the page early when time or a hub's quota runs out, so that the caller's
    /// next request does not repeat the work.
    async fn fill_page(&self, start: QueryCursor, size: usize) -> Result<Page, FleetError> {
        let reserve = self.request.remaining() / 2;
        let mut page = Page { rows: Vec::new(), item_type: None, next: Some(start) };
        let (mut count, mut bytes) = (size.max(1), 0);
        while let Some(cursor) = &page.next {
            let space = size.saturating_sub(page.rows.len());
            let fetched = match self.fetch_page(cursor, count).await {
                Ok(fetched) => fetched,
                // Callers stop at an empty page, so only a page with rows can end early.
                Err(error) if !page.rows.is_empty() && (space == 0 || error.is_throttled()) => break,
                Err(error) => return Err(error),
            };
            page.item_type = fetched.item_type.or(page.item_type);
            // A hub's token points to the end of its response. If a row does not fit, request a shorter one.
            match fetched.rows.get(space) {
                Some(_) if space == 0 => break,
                Some((position, _)) if *position < count => {
                    count = *position;
                    continue;
                }
                _ => {}
            }
            bytes += fetched.rows.iter().map(|(_, json)| json.get().len()).sum::<usize>();
            page.rows.extend(fetched.rows.into_iter().map(|(_, json)| json));
            page.next = fetched.next;
            let space = size.saturating_sub(page.rows.len());
            // At the end of a hub, a full page still looks ahead, to avoid an empty last page.
            let is_complete = space == 0 && page.next.as_ref().is_some_and(|next| next.from.is_some());
            let is_late = !page.rows.is_empty() && self.request.remaining() < reserve;
            if is_complete || bytes >= PAGE_BYTES_MAX || is_late {
                break;
            }
            // Skip a run of copies in large steps.
            count = space.max(if fetched.had_copies { ROWS_DEFAULT } else { 1 });
        }
        Ok(page)
    }

    async fn fetch_page(&self, cursor: &QueryCursor, count: usize) -> Result<HubPage, FleetError> {
        let Self { proxy, route, request, hubs, query } = self;
        let mut headers = request.headers.clone();
        headers.insert(PAGE_SIZE, count.into());
        headers.remove(CONTINUATION);
        if let Some(from) = cursor.from.as_deref().and_then(|from| HeaderValue::from_str(from).ok()) {
            headers.insert(CONTINUATION, from);
        }
        let body = Bytes::from(json!({ "query": query.text }).to_string());
        let relay = route.relay(request, request.uri.query(), headers, body);
        let (mut head, body) = proxy.fetch(route, request, &cursor.hub, &relay).await?.into_parts();
        let from = head.headers.get(CONTINUATION).and_then(|from| from.to_str().ok());
        let next = match from.filter(|from| !from.is_empty()) {
            Some(from) => {
                Some(QueryCursor { from: Some(from.to_owned()), ..QueryCursor::start_of(&cursor.hub) })
            }
            None => hubs.iter().find(|hub| **hub > cursor.hub).map(|hub| QueryCursor::start_of(hub)),
        };
        let rows = proxy.resolve_rows(&cursor.hub, &body, query.id_field, request.deadline).await?;
        let received = rows.len();
        let rows = proxy.drop_copies(rows, hubs, request.deadline).await?;
        Ok(HubPage {
            had_copies: rows.len() < received,
            rows,
            item_type: head.headers.remove(ITEM_TYPE),
            next,
        })
    }
}

fn start_cursor(
    request: &BufferedRequest,
    query: &str,
    hubs: &[String],
) -> Result<QueryCursor, GatewayError> {
    // SDKs may send an empty token for the first page.
    let Some(token) = request.headers.get(CONTINUATION).filter(|token| !token.is_empty()) else {
        let no_hub =
            || GatewayError::new(HubErrorCode::ServiceUnavailable, "the directory has no online hub");
        return hubs.first().map(|hub| QueryCursor::start_of(hub)).ok_or_else(no_hub);
    };
    let cursor = QueryCursor::decode(token.to_str().unwrap_or_default(), query)
        .map_err(|problem| invalid(format!("{CONTINUATION} {problem}")))?;
    if !hubs.contains(&cursor.hub) {
        let hub = cursor.hub;
        return Err(invalid(format!(
            "{CONTINUATION} refers to {hub}, which was removed or is offline; restart the query"
        )));
    }
    Ok(cursor)
}

fn invalid(message: impl Into<String>) -> GatewayError {
    GatewayError::new(HubErrorCode::ArgumentInvalid, message)
}
