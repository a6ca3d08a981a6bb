//! Query pagination and continuation tokens.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) rows: Vec<Value>,
    /// Token for the next page, or `None` on the last page.
    pub(crate) continuation: Option<String>,
    /// `x-ms-item-type`.
    pub(crate) item_type: &'static str,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct PageRequest {
    /// `x-ms-max-item-count`.
    pub(crate) rows_max: Option<usize>,
    /// `x-ms-continuation`.
    pub(crate) continuation: Option<String>,
}

/// Encodes an opaque token that resumes after the key `last`. The format imitates Azure's.
pub(crate) fn encode_token(last: &str) -> String {
    STANDARD.encode(json!([{ "token": last, "range": { "min": "", "max": "FF" } }]).to_string())
}

/// Returns the key in a token, or `None` if the token is malformed.
pub(crate) fn decode_token(token: &str) -> Option<String> {
    let value: Value = serde_json::from_slice(&STANDARD.decode(token).ok()?).ok()?;
    Some(value.get(0)?.get("token")?.as_str()?.to_owned())
}

/// Builds a page from the first `rows_max` pairs of key and row.
pub(crate) fn take_page(
    mut rows: impl Iterator<Item = (String, Value)>,
    rows_max: usize,
    item_type: &'static str,
) -> Page {
    let mut last = None;
    let mut page = Vec::new();
    for (key, row) in rows.by_ref().take(rows_max) {
        last = Some(key);
        page.push(row);
    }
    // Return a token only if another row follows, so that clients never fetch an empty last page.
    let continuation = rows.next().and(last).map(|last| encode_token(&last));
    Page { rows: page, continuation, item_type }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_page_has_rows_and_no_token() {
        let rows = |from: usize| (from..150).map(|index| (index.to_string(), json!(index)));
        let mut from = 0;
        let mut pages = 0;
        loop {
            let page = take_page(rows(from), 50, "Enrollment");
            assert_eq!(page.rows.len(), 50);
            pages += 1;
            let Some(token) = page.continuation else { break };
            from = decode_token(&token).unwrap().parse::<usize>().unwrap() + 1;
        }
        assert_eq!(pages, 3);
        assert_eq!(decode_token("malformed"), None);
    }
}
