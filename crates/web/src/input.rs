//! Reads and decodes request bodies, query strings and forms.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::DeviceIdRef;
use berth_proto::v1;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use serde_json::error::Category;
use tonic::body::Body;

use crate::Reservation;
use crate::problem::Problem;
use crate::rpc::Rpc;

/// Equals the limit of a gRPC message.
pub const BODY_BYTES_MAX: usize = 4 << 20;
/// Only a caller with a role may send a larger body.
const ANONYMOUS_BYTES_MAX: usize = 16 << 10;
/// A refused body is read up to this length, because a client that is still sending would miss the response.
const DISCARDED_BYTES_MAX: usize = 16 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of device IDs in a request.
pub(crate) const IDS_MAX: usize = 10_000;
/// A decoded string takes far more memory than its shortest text.
const STRINGS_MAX: usize = 50_000;

/// A request body and the space that it occupies.
#[derive(Default)]
pub(crate) struct Buffered {
    pub(crate) data: Vec<u8>,
    _space: Option<Reservation>,
}

impl Buffered {
    /// Fails if the caller may not send this much, or if the node has no space for it.
    async fn append(mut self, data: &[u8], declared: usize, rpc: &Rpc) -> Result<Self, Problem> {
        let length = self.data.len() + data.len();
        if length > self.data.capacity() {
            let capacity = if length <= declared { declared } else { length.next_power_of_two() };
            if capacity > ANONYMOUS_BYTES_MAX && self.data.capacity() <= ANONYMOUS_BYTES_MAX {
                // Every role may read the status, so this call is refused like the real one would be.
                if rpc.call(v1::WhoAmIRequest {}).await?.roles.is_empty() {
                    rpc.call(v1::StatusRequest {}).await?;
                }
            }
            self._space = Some(rpc.transport.reserve(capacity)?);
            self.data.reserve_exact(capacity - self.data.len());
        }
        self.data.extend_from_slice(data);
        Ok(self)
    }
}

/// Reads a body, which must be empty or have the given media type.
pub(crate) async fn read_body(
    headers: &HeaderMap,
    body: Body,
    media_type: &str,
    rpc: &Rpc,
) -> Result<Buffered, Problem> {
    if body.is_end_stream() {
        return Ok(Buffered::default());
    }
    let buffered =
        tokio::time::timeout(BODY_TIMEOUT, Box::pin(collect(body, rpc))).await.map_err(|_| {
            let detail =
                format!("the body did not arrive within {} s; send it again", BODY_TIMEOUT.as_secs());
            Problem::new(StatusCode::REQUEST_TIMEOUT, "BODY_TIMEOUT", detail)
        })??;
    let given = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    let given = given.unwrap_or_default().trim();
    if !buffered.data.is_empty() && !given.eq_ignore_ascii_case(media_type) {
        let detail = format!("Content-Type is `{given}`; set it to `{media_type}`");
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UNSUPPORTED_MEDIA_TYPE", detail));
    }
    Ok(buffered)
}

async fn collect(mut body: Body, rpc: &Rpc) -> Result<Buffered, Problem> {
    let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    let (mut result, mut received) = (Ok(Buffered::default()), 0);
    while declared.max(received) <= DISCARDED_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|error| Problem::invalid("body", error.message()))?;
        let data = frame.into_data().unwrap_or_default();
        received += data.len();
        if declared.max(received) > BODY_BYTES_MAX {
            result = Ok(Buffered::default());
        } else if let Ok(buffered) = result {
            result = buffered.append(&data, declared, rpc).await;
        }
    }
    if declared.max(received) > BODY_BYTES_MAX {
        let detail = format!("the body is larger than {BODY_BYTES_MAX} bytes; split the request");
        return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "BODY_TOO_LARGE", detail));
    }
    result
}

/// Decodes a JSON object. An empty body counts as `{}`.
#[inline(never)]
pub fn json<T: DeserializeOwned>(data: &[u8]) -> Result<T, Problem> {
    let mut deserializer = serde_json::Deserializer::from_slice(json_object(data)?);
    let value = serde_path_to_error::deserialize(&mut deserializer).map_err(json_problem)?;
    deserializer.end().map_err(invalid_json)?;
    Ok(value)
}

fn json_problem(error: serde_path_to_error::Error<serde_json::Error>) -> Problem {
    match error.inner().classify() {
        Category::Data => field_problem(error.path(), error.inner(), "body"),
        _ => invalid_json(error.into_inner()),
    }
}

fn invalid_json(error: serde_json::Error) -> Problem {
    Problem::invalid("body", format_args!("invalid JSON: {error}"))
}

fn json_object(data: &[u8]) -> Result<&[u8], Problem> {
    check_strings(data, b'"', 2)?;
    // PowerShell and Notepad write a byte order mark.
    let data = data.strip_prefix("\u{feff}".as_bytes()).unwrap_or(data);
    match data.trim_ascii_start().first() {
        None => Ok(b"{}"),
        Some(b'{') => Ok(data),
        // serde would fill a struct from an array.
        Some(_) => Err(Problem::invalid("body", "is not a JSON object in UTF-8; it must start with `{`")),
    }
}

/// Decodes a query string or a form.
#[inline(never)]
pub fn form<T: DeserializeOwned>(data: &[u8]) -> Result<T, Problem> {
    check_strings(data, b'&', 1)?;
    serde_path_to_error::deserialize(serde_html_form::Deserializer::from_bytes(data))
        .map_err(|error| field_problem(error.path(), error.inner(), "query"))
}

fn check_strings(data: &[u8], mark: u8, marks_per_string: usize) -> Result<(), Problem> {
    let excess = data.iter().filter(|byte| **byte == mark).nth(STRINGS_MAX * marks_per_string);
    let problem = || format!("has more than {STRINGS_MAX} strings; send at most {IDS_MAX} IDs at a time");
    excess.map_or(Ok(()), |_| Err(Problem::invalid("body", problem())))
}

/// serde reports a missing or repeated field at its parent's path.
fn field_problem(path: &serde_path_to_error::Path, error: &dyn std::fmt::Display, root: &str) -> Problem {
    let (path, message) = (path.to_string(), error.to_string());
    let named = message.strip_prefix("missing field `").or_else(|| message.strip_prefix("duplicate field `"));
    match (path.as_str(), named.and_then(|rest| rest.split('`').next())) {
        (".", name) => Problem::invalid(name.unwrap_or(root), &message),
        (_, Some(name)) => Problem::invalid(format_args!("{path}.{name}"), &message),
        (_, None) => Problem::invalid(&path, &message),
    }
}

/// Validates device IDs and packs them for a plan or for staging.
pub(crate) fn pack_ids(ids: &[String]) -> Result<Bytes, Problem> {
    check_ids(ids)?;
    Ok(ids.iter().flat_map(|id| std::iter::once(id.len() as u8).chain(id.bytes())).collect())
}

pub fn check_ids(ids: &[String]) -> Result<(), Problem> {
    check_count(ids)?;
    for (index, id) in ids.iter().enumerate() {
        DeviceIdRef::parse(id)
            .map_err(|error| Problem::invalid(format_args!("device_ids[{index}]"), error))?;
    }
    Ok(())
}

pub(crate) fn check_count(ids: &[String]) -> Result<(), Problem> {
    match ids.len() {
        1..=IDS_MAX => Ok(()),
        count => Err(Problem::invalid("device_ids", format_args!("{count} IDs; 1 to {IDS_MAX} are allowed"))),
    }
}

/// Parses labels that are written as `key=value` or `key:value`.
pub(crate) fn labels<'a>(
    field: &str,
    pairs: impl Iterator<Item = &'a str>,
) -> Result<BTreeMap<String, String>, Problem> {
    let mut labels = Vec::new();
    for pair in pairs {
        let Some((key, value)) = pair.split_once(['=', ':']) else {
            return Err(Problem::invalid(field, format_args!("`{pair}` is not a label; use key=value")));
        };
        labels.push((key.to_owned(), value.to_owned()));
    }
    berth_json::parse::distinct_labels(labels).map_err(|problem| Problem::invalid(field, problem))
}

/// Splits a form field at commas.
pub(crate) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|word| !word.is_empty())
}
