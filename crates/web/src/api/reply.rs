//! The kinds of successful response.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use http::header::{CACHE_CONTROL, ETAG, LINK};
use http::{HeaderValue, Response, StatusCode, Uri};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

use crate::problem::Problem;
use crate::{Content, respond, set_header};

const JSON: &str = "application/json";
const JSON_LINES: &str = "application/x-ndjson";
pub(super) const EVENT_STREAM: &str = "text/event-stream";

pub(super) trait Reply {
    /// Returns the OpenAPI response object.
    fn describe(generator: &mut SchemaGenerator) -> Value;

    fn into_response(self, request: &Uri) -> Response<Content>;
}

pub(super) struct Json<T>(pub(super) T);

/// A document and its epoch or revision, if it has one.
pub(super) struct Versioned<T>(pub(super) T, pub(super) Option<u64>);

/// A part of a list, and the token of the next part. The token is empty at the end.
pub(super) struct Page<T>(pub(super) T, pub(super) String);

/// One document on each line. An error is the last line.
pub(super) struct Lines<T>(pub(super) BoxStream<'static, Result<T, Problem>>);

/// Server-sent events, or the same documents as [`Lines`].
pub(super) struct Events<T> {
    /// Each batch is one write. The next one is read only when the client has room for it.
    pub(super) batches: BoxStream<'static, Result<Vec<T>, Problem>>,
    pub(super) is_server_sent: bool,
}

pub(super) trait Event: Serialize + JsonSchema + 'static {
    /// Returns the value that resumes the stream after this event.
    fn id(&self) -> Option<&str>;
}

impl<T: Serialize + JsonSchema> Reply for Json<T> {
    fn describe(generator: &mut SchemaGenerator) -> Value {
        json!({ "description": "Success.", "content": { JSON: { "schema": generator.subschema_for::<T>() } } })
    }

    fn into_response(self, _: &Uri) -> Response<Content> {
        respond(StatusCode::OK, JSON, to_json(&self.0))
    }
}

impl<T: Serialize + JsonSchema> Reply for Versioned<T> {
    fn describe(generator: &mut SchemaGenerator) -> Value {
        with_header(Json::<T>::describe(generator), "ETag", "The value for `If-Match`.")
    }

    fn into_response(self, request: &Uri) -> Response<Content> {
        let mut response = Json(self.0).into_response(request);
        if let Some(version) = self.1 {
            set_header(&mut response, ETAG, format!("\"{version}\""));
        }
        response
    }
}

impl<T: Serialize + JsonSchema> Reply for Page<T> {
    fn describe(generator: &mut SchemaGenerator) -> Value {
        let description = "The query string of the next page, as `rel=\"next\"`. The last page has none.";
        with_header(Json::<T>::describe(generator), "Link", description)
    }

    fn into_response(self, request: &Uri) -> Response<Content> {
        let mut response = Json(self.0).into_response(request);
        if !self.1.is_empty() {
            let query = query_with_token(request, &self.1);
            set_header(&mut response, LINK, format!("<{query}>; rel=\"next\""));
        }
        response
    }
}

impl<T: Serialize + JsonSchema + 'static> Reply for Lines<T> {
    fn describe(generator: &mut SchemaGenerator) -> Value {
        let line = json!({ "anyOf": [generator.subschema_for::<T>(), generator.subschema_for::<Problem>()] });
        let description = "One JSON document on each line. If the stream fails, its last line is a problem.";
        json!({ "description": description, "content": { JSON_LINES: { "schema": line } } })
    }

    fn into_response(self, _: &Uri) -> Response<Content> {
        let lines =
            self.0.map(|line| line.map_or_else(|problem| to_json(&problem), |item| to_json(&item)).into());
        stream(JSON_LINES, lines.boxed())
    }
}

impl<T: Event> Reply for Events<T> {
    fn describe(generator: &mut SchemaGenerator) -> Value {
        let mut response = Lines::<T>::describe(generator);
        let description = "Server-sent events. The `data` of each event is one of those documents.";
        response["content"][EVENT_STREAM] =
            json!({ "schema": { "type": "string", "description": description } });
        response
    }

    fn into_response(self, _: &Uri) -> Response<Content> {
        let Self { batches, is_server_sent } = self;
        // Events have no name, so that a browser passes all of them to `onmessage`.
        let frame = move |id: Option<&str>, line: Vec<u8>| match (is_server_sent, id) {
            (true, Some(id)) => [b"id: ", id.as_bytes(), b"\ndata: ", &line, b"\n"].concat(),
            (true, None) => [b"data: ", &*line, b"\n"].concat(),
            (false, _) => line,
        };
        let chunks = batches.map(move |batch| match batch {
            Ok(events) => {
                Vec::from_iter(events.iter().map(|event| frame(event.id(), to_json(event)))).concat().into()
            }
            Err(problem) => frame(None, to_json(&problem)).into(),
        });
        stream(if is_server_sent { EVENT_STREAM } else { JSON_LINES }, chunks.boxed())
    }
}

/// The headers ask proxies not to compress or buffer the response, which would hold back its chunks.
fn stream(content_type: &'static str, chunks: BoxStream<'static, Bytes>) -> Response<Content> {
    let mut response = respond(StatusCode::OK, content_type, "").map(|_| Content::Stream(chunks));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store, no-transform"));
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

fn with_header(mut response: Value, name: &str, description: &str) -> Value {
    response["headers"] = json!({ name: { "description": description, "schema": { "type": "string" } } });
    response
}

/// Returns the request's query string with another `page_token`. A relative link also works behind a proxy.
pub(crate) fn query_with_token(request: &Uri, token: &str) -> String {
    let pairs = request.query().unwrap_or_default().split('&');
    let kept = pairs.filter(|pair| !pair.is_empty() && !pair.starts_with("page_token="));
    let kept: String = kept.flat_map(|pair| [pair, "&"]).collect();
    format!("?{kept}page_token={}", utf8_percent_encode(token, NON_ALPHANUMERIC))
}

/// Serializes a document as one line.
pub(crate) fn to_json(document: &impl Serialize) -> Vec<u8> {
    // Documents have only string keys, so this cannot fail.
    into_line(serde_json::to_string(document).unwrap_or_default())
}

/// Escapes the control characters that JSON allows, because `curl` may print the line on a terminal.
fn into_line(mut json: String) -> Vec<u8> {
    if let std::borrow::Cow::Owned(escaped) = berth_io::terminal::escape(&json) {
        json = escaped;
    }
    (json + "\n").into_bytes()
}
