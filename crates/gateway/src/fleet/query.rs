//! Device queries. The result is the concatenation of each hub's rows. Queries that aggregate or order rows
//! are rejected, because each hub would evaluate them separately.

use std::iter::Peekable;
use std::str::CharIndices;

use berth_azure::RelayedBody;
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response};
use http_body_util::BodyExt as _;
use serde::Deserialize;

use super::continuation::QueryCursor;
use super::request::{FleetError, truncated_response};
use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::headers;
use crate::proxy::{BufferedRequest, Proxy, relay_response};
use crate::route::Route;

/// Carries the continuation token in both requests and responses.
const CONTINUATION: HeaderName = HeaderName::from_static("x-ms-continuation");
const AGGREGATES: [&str; 5] = ["count", "sum", "avg", "min", "max"];
/// Collections allowed after `FROM`.
const SOURCES: [&str; 2] = ["devices", "devices.modules"];

#[derive(Deserialize)]
struct QueryBody {
    query: String,
}

impl Proxy {
    /// Returns the next non-empty page, starting at the caller's continuation token.
    pub(super) async fn query(
        &self,
        route: &Route,
        request: &BufferedRequest,
        hubs: &[String],
    ) -> Result<Response<Payload>, FleetError> {
        let invalid = |message: String| GatewayError::new(HubErrorCode::ArgumentInvalid, message);
        let body: QueryBody = serde_json::from_slice(&request.body)
            .map_err(|_| invalid(r#"expected a body of the form {"query": "SELECT …"}"#.to_owned()))?;
        check_mergeable(&body.query).map_err(|problem| invalid(problem.to_owned()))?;
        let mut cursor = match request.headers.get(CONTINUATION) {
            None => hubs.first().map(|hub| QueryCursor { hub: hub.clone(), from: None }),
            Some(token) => {
                let cursor = QueryCursor::decode(token.to_str().unwrap_or_default(), &body.query);
                Some(cursor.map_err(|problem| invalid(format!("{CONTINUATION} {problem}")))?)
            }
        };
        while let Some(current) = cursor {
            if !hubs.contains(&current.hub) {
                let message = format!(
                    "{CONTINUATION} refers to {}, which was removed or is offline; restart the query",
                    current.hub
                );
                return Err(invalid(message).into());
            }
            let mut hub_headers = headers::for_hub(&request.headers);
            hub_headers.remove(CONTINUATION);
            if let Some(from) = current.from.as_deref().and_then(|from| HeaderValue::from_str(from).ok()) {
                hub_headers.insert(CONTINUATION, from);
            }
            let mut response = self.send_to_hub(route, request, &current.hub, hub_headers).await?;
            let from = response.headers_mut().remove(CONTINUATION);
            let from =
                from.and_then(|from| from.to_str().map(str::to_owned).ok()).filter(|from| !from.is_empty());
            let next = match from {
                Some(from) => Some(QueryCursor { hub: current.hub.clone(), from: Some(from) }),
                None => hubs
                    .iter()
                    .find(|hub| **hub > current.hub)
                    .map(|hub| QueryCursor { hub: hub.clone(), from: None }),
            };
            let (prefix, is_empty) = peek_page(&mut response, &current.hub).await?;
            if is_empty && next.is_some() {
                // Callers stop at an empty page, even if it has a continuation token.
                cursor = next;
                continue;
            }
            let mut response = relay_response(response).map(|payload| match payload {
                Payload::Relayed { rest, .. } => Payload::Relayed { prefix, rest },
                buffered @ Payload::Buffered(_) => buffered,
            });
            if let Some(next) = next {
                let token = next.encode(&body.query).and_then(|token| HeaderValue::from_str(&token).ok());
                let too_long = || {
                    GatewayError::new(
                        HubErrorCode::ServerError,
                        format!("{} returned a continuation token that is too long", current.hub),
                    )
                };
                response.headers_mut().insert(CONTINUATION, token.ok_or_else(too_long)?);
            }
            return Ok(response);
        }
        Err(GatewayError::new(HubErrorCode::ServiceUnavailable, "the directory has no online hub").into())
    }
}

/// Reads the start of a page. Returns the bytes read and whether the page is empty.
async fn peek_page(
    response: &mut Response<RelayedBody>,
    hub: &str,
) -> Result<(Option<Bytes>, bool), GatewayError> {
    let mut prefix = None;
    while let Some(frame) = response.body_mut().frame().await {
        let frame = frame.map_err(|error| truncated_response(hub, &error))?;
        let Ok(data) = frame.into_data() else { continue };
        if prefix.is_none() && data.trim_ascii() == b"[]" {
            prefix = Some(data);
            continue;
        }
        // The page is not just `[]`. Return everything that was read.
        let buffered = match prefix {
            Some(prefix) => Bytes::from([prefix, data].concat()),
            None => data,
        };
        return Ok((Some(buffered), false));
    }
    Ok((prefix, true))
}

/// Checks that concatenating each hub's rows gives the correct result. The error is a message for the caller.
fn check_mergeable(query: &str) -> Result<(), &'static str> {
    let tokens: Vec<String> = QueryTokens { text: query, rest: query.char_indices().peekable() }.collect();
    let token = |index: usize| tokens.get(index).map(String::as_str).unwrap_or_default();
    for index in 0..tokens.len() {
        match (token(index), token(index + 1)) {
            (name, "(") if AGGREGATES.contains(&name) => {
                return Err(
                    "the query aggregates rows, which is not supported across hubs; fetch the rows, or \
                     query each hub",
                );
            }
            ("group" | "order", "by") => {
                return Err(
                    "the query groups or orders rows, which is not supported across hubs; query each hub",
                );
            }
            ("select", "top" | "distinct") if token(index + 2) != "from" && token(index + 2) != "," => {
                return Err(
                    "TOP and DISTINCT are not supported across hubs; use x-ms-max-item-count to limit the \
                     page size",
                );
            }
            ("from", source) if !SOURCES.contains(&source) => {
                return Err(
                    "only `devices` and `devices.modules` can be queried across hubs; query the hub directly",
                );
            }
            _ => {}
        }
    }
    // The hubs report all other errors.
    Ok(())
}

/// Splits a query into lowercase words and symbols. Each string literal becomes `''`.
struct QueryTokens<'a> {
    text: &'a str,
    rest: Peekable<CharIndices<'a>>,
}

impl Iterator for QueryTokens<'_> {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        let (start, first) = self.rest.find(|(_, char)| !char.is_whitespace())?;
        if first == '\'' || first == '"' {
            let _closing = self.rest.find(|(_, char)| *char == first);
            return Some("''".to_owned());
        }
        let is_word_char = |char: char| char.is_alphanumeric() || matches!(char, '_' | '$' | '.');
        let mut end = start + first.len_utf8();
        if is_word_char(first) {
            while let Some((at, char)) = self.rest.next_if(|(_, char)| is_word_char(*char)) {
                end = at + char.len_utf8();
            }
        }
        self.text.get(start..end).map(str::to_lowercase)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_plain_row_queries_are_mergeable() {
        for query in [
            "SELECT * FROM devices",
            "select deviceId, tags.count from devices where tags.group = 'order by' and tags.n IN [1, 2]",
            "SELECT * FROM devices.modules WHERE properties.reported.max > 3",
            "SELECT top FROM devices",
            "SELECT * FROM devices WHERE startswith(deviceId, \"count(\")",
            "invalid text that the hub rejects",
            "",
        ] {
            assert_eq!(check_mergeable(query), Ok(()), "{query}");
        }
        for (query, expected) in [
            ("SELECT COUNT() AS n FROM devices", "aggregates"),
            ("SELECT tags.site, Avg ( tags.n ) FROM devices", "aggregates"),
            ("SELECT tags.site FROM devices GROUP  BY tags.site", "groups or orders"),
            ("SELECT * FROM devices order\nby deviceId", "groups or orders"),
            ("SELECT TOP 5 * FROM devices", "TOP and DISTINCT"),
            ("SELECT * FROM devices.jobs", "only `devices`"),
        ] {
            assert!(check_mergeable(query).unwrap_err().contains(expected), "{query}");
        }
    }

    proptest! {
        #[test]
        fn string_literals_are_ignored(text in "[a-zA-Z(), ]{0,40}") {
            prop_assert_eq!(check_mergeable(&format!("SELECT * FROM devices WHERE tags.a = '{text}' AND tags.b = 1")), Ok(()));
        }

        #[test]
        fn aggregate_is_detected_at_any_position(
            before in "[a-z., ]{0,30}", name in "count|SUM|Avg|MIN|max", space in "[ \n]{0,3}",
        ) {
            let query = format!("SELECT {before} {name}{space}(x) FROM devices");
            prop_assert!(check_mergeable(&query).is_err());
        }

        #[test]
        fn check_never_panics(text in "\\PC{0,120}") {
            let _ = check_mergeable(&text);
        }
    }
}
