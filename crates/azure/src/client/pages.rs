//! Paginated queries.

use std::fmt;

use futures_util::stream::{Stream, try_unfold};
use serde::Deserialize;
use serde::de::{DeserializeOwned, Deserializer, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::request::{CONTINUATION, CONTINUATION_BYTES_MAX, ITEM_COUNT, ITEM_TYPE};
use super::{HostClient, Request};
use crate::error::AzureError;
use crate::transport::BODY_BYTES_MAX;

/// Maximum page size. This is IoT Hub's limit; DPS documents none.
pub const PAGE_ITEMS_MAX: u32 = 1_000;
/// Default page limit of a query. At 100 items per page, it covers the largest possible hub.
pub const PAGES_MAX: u32 = 10_000;
/// Default page size.
const PAGE_ITEMS: u32 = 100;
const QUERY_BYTES_MAX: usize = 8 * 1_024;

/// An opaque token that resumes the same query at the next page.
#[derive(Clone, PartialEq, Eq)]
pub struct Continuation(String);

impl fmt::Debug for Continuation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Continuation({} bytes)", self.0.len())
    }
}

impl Continuation {
    /// Returns `None` unless `token` has 1 to 32,768 printable ASCII characters.
    pub fn new(token: &str) -> Option<Self> {
        let is_valid = (1..=CONTINUATION_BYTES_MAX).contains(&token.len())
            && token.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        is_valid.then(|| Self(token.to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct Page<T> {
    /// The items, in no particular order.
    pub items: Vec<T>,
    /// Malformed rows. They do not stop the query, so a caller that counts or compares items must account for
    /// them.
    pub odd: Vec<MalformedRow>,
    /// `None` on the last page.
    pub next: Option<Continuation>,
}

/// A row that could not be deserialized.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MalformedRow {
    /// Index of the row in its page.
    pub at: usize,
    /// The redacted parse error, truncated to 160 characters.
    pub problem: String,
}

/// The unparsed rows of a page. The count is limited, so that a body with millions of tiny values cannot
/// exhaust memory.
struct RawRows<'a>(Vec<&'a RawValue>);

impl<'de: 'a, 'a> Deserialize<'de> for RawRows<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RowsVisitor;

        impl<'de> Visitor<'de> for RowsVisitor {
            type Value = Vec<&'de RawValue>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "a list of at most {PAGE_ITEMS_MAX} rows")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
                let mut rows = Vec::new();
                while let Some(row) = seq.next_element()? {
                    if rows.len() >= PAGE_ITEMS_MAX as usize {
                        return Err(serde::de::Error::invalid_length(rows.len() + 1, &self));
                    }
                    rows.push(row);
                }
                Ok(rows)
            }
        }

        deserializer.deserialize_seq(RowsVisitor).map(RawRows)
    }
}

/// A query and its pagination options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    pub(crate) text: String,
    page_items: u32,
    pages_max: u32,
    from: Option<Continuation>,
}

impl Query {
    /// Creates a query, such as `SELECT * FROM enrollments`, with up to [`PAGES_MAX`] pages of 100 items.
    pub fn new(text: &str) -> Self {
        Self { text: text.to_owned(), page_items: PAGE_ITEMS, pages_max: PAGES_MAX, from: None }
    }

    pub fn all() -> Self {
        Self::new("SELECT *")
    }

    /// Sets the page size, from 1 to [`PAGE_ITEMS_MAX`]. Azure may return fewer items.
    pub fn page_items(mut self, items: u32) -> Self {
        self.page_items = items.clamp(1, PAGE_ITEMS_MAX);
        self
    }

    /// Sets the page limit. A longer result ends with [`AzureError::TooManyPages`].
    pub fn pages_max(mut self, pages_max: u32) -> Self {
        self.pages_max = pages_max;
        self
    }

    /// Resumes an earlier run of the same query.
    pub fn from(mut self, continuation: Continuation) -> Self {
        self.from = Some(continuation);
        self
    }
}

struct PaginationState<F> {
    host_client: HostClient,
    /// Builds a request without the pagination headers.
    request: F,
    next: Option<Continuation>,
    is_done: bool,
    pages_read: u32,
}

/// Streams the pages of a query. Each page is a separate call with its own deadline and retries.
pub(crate) fn pages<T, F>(
    host_client: HostClient,
    query: Query,
    item_types: &'static [&'static str],
    expected: &'static str,
    request: F,
) -> impl Stream<Item = Result<Page<T>, AzureError>> + Send
where
    T: DeserializeOwned + Send,
    F: Fn() -> Result<Request, AzureError> + Send,
{
    let Query { text, page_items, pages_max, from } = query;
    let too_long = text.len() > QUERY_BYTES_MAX;
    let start = PaginationState { host_client, request, next: from, is_done: false, pages_read: 0 };
    try_unfold(start, move |mut state| async move {
        if state.is_done {
            return Ok(None);
        }
        let request = (state.request)()?;
        if too_long {
            let problem = format!("the query has more than {QUERY_BYTES_MAX} bytes");
            return Err(AzureError::invalid(request.operation, problem));
        }
        if state.pages_read >= pages_max {
            let place = crate::error::CallTarget {
                operation: request.operation,
                host: state.host_client.host.clone(),
            };
            return Err(AzureError::TooManyPages { place, pages_max });
        }
        let mut request =
            request.response_bytes_max(BODY_BYTES_MAX).header(ITEM_COUNT, &page_items.to_string())?;
        if let Some(next) = &state.next {
            request = request.header(CONTINUATION, next.as_str())?;
        }
        let page = fetch_page(&state.host_client, state.next.as_ref(), request, item_types, expected).await?;
        state.pages_read += 1;
        state.is_done = page.next.is_none();
        state.next.clone_from(&page.next);
        Ok(Some((page, state)))
    })
}

async fn fetch_page<T: DeserializeOwned>(
    host_client: &HostClient,
    previous: Option<&Continuation>,
    request: Request,
    item_types: &[&str],
    expected: &'static str,
) -> Result<Page<T>, AzureError> {
    let reply = host_client.send(request).await?;
    if let Some(kind) = reply.header(&ITEM_TYPE)
        && !item_types.iter().any(|known| known.eq_ignore_ascii_case(kind))
    {
        let kind = crate::error::redact(kind, 64);
        return Err(reply.invalid_response(expected, format!("its items are of type `{kind}`")));
    }
    let RawRows(rows) = reply.json(expected)?;
    let (mut items, mut odd) = (Vec::with_capacity(rows.len()), Vec::new());
    for (at, row) in rows.into_iter().enumerate() {
        match super::parse::parse(row.get().as_bytes()) {
            Ok(item) => items.push(item),
            Err(problem) => odd.push(MalformedRow { at, problem }),
        }
    }
    if let Some(MalformedRow { at, problem }) = odd.first() {
        tracing::warn!(operation = reply.place.operation, host = %reply.place.host, rows = odd.len(), at, %problem, "malformed row");
    }
    // An empty token marks the last page. Sending it back would restart the query.
    let token = reply.response.headers.get(&CONTINUATION).filter(|token| !token.is_empty());
    let next = match token {
        None => None,
        Some(token) => Some(token.to_str().ok().and_then(Continuation::new).ok_or_else(|| {
            reply.invalid_response(
                expected,
                format!("its continuation token of {} bytes cannot be sent back", token.len()),
            )
        })?),
    };
    if next.is_some() && next.as_ref() == previous {
        return Err(reply.invalid_response(expected, "the continuation token did not advance".to_owned()));
    }
    Ok(Page { items, odd, next })
}
