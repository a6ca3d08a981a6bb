//! Continuation tokens for queries that span hubs.
//!
//! The token holds all state, so any gateway can continue a query. It grants no extra access, so it is not
//! signed. It has a checksum, is bound to its query, and must name a hub in the directory.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_azure::CONTINUATION_BYTES_MAX;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// Fits the longest hub token and a host name, plus base64 overhead.
pub(super) const TOKEN_BYTES_MAX: usize = (CONTINUATION_BYTES_MAX + 1_024) * 4 / 3;
/// The digit is the format version.
const PREFIX: &str = "berth1.";

/// A position in a query's results. The field names are part of the token format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct QueryCursor {
    /// The next hub to query.
    pub(super) hub: String,
    /// The hub's own continuation token, or `None` to start at its first row.
    pub(super) from: Option<String>,
    /// The number of rows that a `TOP` query may still return.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) limit: Option<usize>,
}

#[derive(Serialize, Deserialize)]
struct ContinuationToken {
    query: u64,
    #[serde(flatten)]
    cursor: QueryCursor,
    /// Checksum of the other fields.
    sum: u64,
}

impl QueryCursor {
    pub(super) fn start_of(hub: &str) -> Self {
        Self { hub: hub.to_owned(), from: None, limit: None }
    }

    /// Returns `None` if the hub's token is too long.
    pub(super) fn encode(&self, query: &str) -> Option<String> {
        if self.from.as_ref().is_some_and(|from| from.len() > CONTINUATION_BYTES_MAX) {
            return None;
        }
        let query = xxh3_64(query.as_bytes());
        let token = ContinuationToken { query, cursor: self.clone(), sum: self.checksum(query) };
        Some(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).ok()?)))
    }

    pub(super) fn decode(text: &str, query: &str) -> Result<Self, &'static str> {
        const INVALID: &str = "is not a valid continuation token; restart the query";
        let payload =
            text.strip_prefix(PREFIX).filter(|payload| payload.len() <= TOKEN_BYTES_MAX).ok_or(INVALID)?;
        let payload = URL_SAFE_NO_PAD.decode(payload).map_err(|_| INVALID)?;
        let token: ContinuationToken = serde_json::from_slice(&payload).map_err(|_| INVALID)?;
        if token.sum != token.cursor.checksum(token.query) {
            return Err(INVALID);
        }
        if token.query != xxh3_64(query.as_bytes()) {
            return Err("belongs to another query; send it with the original query text");
        }
        Ok(token.cursor)
    }

    fn checksum(&self, query: u64) -> u64 {
        let from = self.from.as_deref();
        let limit = self.limit.map(|limit| format!(" {limit}")).unwrap_or_default();
        xxh3_64(
            format!("{query}{limit}\n{}\n{}\n{}", self.hub, from.is_some(), from.unwrap_or_default())
                .as_bytes(),
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn cursor_round_trips_only_for_its_query(
            hub in "[a-z.-]{1,60}", from in proptest::option::of("\\PC{0,200}"), query in "\\PC{0,80}", other in "\\PC{0,80}",
            changed in any::<(proptest::sample::Index, u8)>(), limit in any::<Option<usize>>(),
        ) {
            let cursor = QueryCursor { hub, from, limit };
            let text = cursor.encode(&query).unwrap();
            prop_assert!(http::HeaderValue::from_str(&text).is_ok());
            let decoded = QueryCursor::decode(&text, &query);
            prop_assert_eq!(decoded.as_ref(), Ok(&cursor));
            prop_assert!(other == query || QueryCursor::decode(&text, &other).is_err());
            let mut bytes = text.clone().into_bytes();
            let index = changed.0.index(bytes.len());
            bytes[index] = changed.1;
            if let Ok(damaged) = String::from_utf8(bytes) {
                // The last base64 character has unused bits.
                prop_assert!(QueryCursor::decode(&damaged, &query).map_or(true, |decoded| decoded == cursor));
            }
        }

        #[test]
        fn decode_never_panics(text in "(berth1\\.)?\\PC{0,120}") {
            let _ = QueryCursor::decode(&text, "SELECT * FROM devices");
        }
    }

    #[test]
    fn oversized_hub_token_is_rejected() {
        let cursor = QueryCursor {
            hub: "h".to_owned(),
            from: Some("x".repeat(CONTINUATION_BYTES_MAX + 1)),
            limit: None,
        };
        assert_eq!(cursor.encode("q"), None);
        let longest =
            QueryCursor { hub: "h".repeat(253), from: Some("x".repeat(CONTINUATION_BYTES_MAX)), limit: None };
        let text = longest.encode("q").unwrap();
        assert_eq!(QueryCursor::decode(&text, "q").unwrap(), longest);
    }
}
