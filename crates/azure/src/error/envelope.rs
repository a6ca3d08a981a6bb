//! Parses Azure's error responses, which have several formats.
//!
//! - DPS: `{"errorCode":404201,"trackingId":…,"message":…}`, and `x-ms-error-code` in newer versions.
//! - IoT Hub, registry and twins: `{"Message":"ErrorCode:DeviceNotFound;…","ExceptionMessage":"Tracking ID:…"}`.
//! - IoT Hub, direct methods: as above, but `Message` contains a DPS-style JSON object as a string.
//! - IoT Hub, other operations: DPS-style. Every hub error also has its name in the `iothub-errorcode`
//!   header.
//! - ARM: `{"error":{"code":"ResourceNotFound","message":…}}`.

use std::time::Duration;

use http::HeaderMap;
use serde_json::{Map, Value};

use super::code;
use super::{NAME_CHARS_MAX, redact};

const HUB_ERROR_HEADER: &str = "iothub-errorcode";
const DPS_ERROR_HEADER: &str = "x-ms-error-code";
/// Maximum depth of JSON nested in JSON strings. Direct method errors use one level.
const NESTING_MAX: u32 = 2;
/// A longer delay in an error message is ignored.
const MESSAGE_DELAY_MAX_S: u64 = 600;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ErrorEnvelope {
    pub(super) code: Option<u32>,
    pub(super) name: Option<String>,
    pub(super) message: String,
    pub(super) tracking_id: Option<String>,
    /// The response names the error in an Azure header or in ARM's `error.code`. Proxies set neither.
    has_azure_name: bool,
}

impl ErrorEnvelope {
    /// Returns `true` if Azure produced the error. A proxy's error page has no code that matches the status.
    pub(super) fn is_from_azure(&self, status: u16) -> bool {
        match self.code {
            Some(code) => code / 1_000 == u32::from(status),
            None => self.has_azure_name,
        }
    }
}

/// Parses an error. The header takes precedence over the body's code, followed by the message's `ErrorCode:`
/// prefix.
pub(super) fn parse(headers: &HeaderMap, body: &[u8]) -> ErrorEnvelope {
    let mut envelope = ErrorEnvelope::default();
    match serde_json::from_slice::<Value>(body) {
        Ok(Value::Object(object)) => parse_object(&object, 0, &mut envelope),
        Ok(Value::String(text)) => parse_message(&text, 0, &mut envelope),
        _ => envelope.message = String::from_utf8_lossy(body.get(..4_096).unwrap_or(body)).into_owned(),
    }
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).map(str::trim);
    let header_name =
        header(HUB_ERROR_HEADER).or_else(|| header(DPS_ERROR_HEADER)).filter(|name| !name.is_empty());
    if let Some(name) = header_name {
        envelope.has_azure_name = true;
        match (name.parse().ok(), code::code_for_name(name)) {
            (Some(number), _) => envelope.code = Some(number),
            (None, number) => {
                envelope.name = Some(redact(name, NAME_CHARS_MAX));
                envelope.code = number.or(envelope.code);
            }
        }
    }
    if envelope.code.is_none() {
        envelope.code = envelope.name.as_deref().and_then(code::code_for_name);
    }
    envelope
}

/// Looks up a key, ignoring case: IoT Hub writes `Message`, and DPS writes `message`.
fn field<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    object.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn parse_object(object: &Map<String, Value>, depth: u32, envelope: &mut ErrorEnvelope) {
    if let Some(Value::Object(inner)) = field(object, "error") {
        envelope.has_azure_name |=
            matches!(field(inner, "code"), Some(Value::String(code)) if !code.is_empty());
        return parse_object(inner, depth, envelope);
    }
    match field(object, "errorCode").or_else(|| field(object, "code")) {
        Some(Value::Number(number)) => {
            envelope.code = number.as_u64().and_then(|number| u32::try_from(number).ok())
        }
        Some(Value::String(text)) => match text.parse() {
            Ok(number) => envelope.code = Some(number),
            Err(_) => envelope.name = Some(redact(text, NAME_CHARS_MAX)),
        },
        _ => {}
    }
    if let Some(Value::String(id)) = field(object, "trackingId") {
        envelope.tracking_id = Some(redact(id, NAME_CHARS_MAX));
    }
    if let Some(Value::String(text)) = field(object, "exceptionMessage")
        && let Some(id) = tracking_id(text)
    {
        envelope.tracking_id = Some(id);
    }
    if let Some(Value::String(text)) = field(object, "message") {
        parse_message(text, depth, envelope);
    }
}

fn parse_message(text: &str, depth: u32, envelope: &mut ErrorEnvelope) {
    if depth < NESTING_MAX
        && text.trim_start().starts_with('{')
        && let Ok(Value::Object(inner)) = serde_json::from_str::<Value>(text)
    {
        return parse_object(&inner, depth + 1, envelope);
    }
    if envelope.tracking_id.is_none() {
        envelope.tracking_id = tracking_id(text);
    }
    let Some(rest) = text.strip_prefix("ErrorCode:") else {
        envelope.message = text.to_owned();
        return;
    };
    let (name, message) = rest.split_once(';').unwrap_or((rest, ""));
    if envelope.name.is_none() {
        envelope.name = Some(redact(name, NAME_CHARS_MAX));
    }
    envelope.message = message.to_owned();
}

/// Extracts the ID after `Tracking ID:`, without its timestamp.
fn tracking_id(text: &str) -> Option<String> {
    let (_, rest) = text.split_once("Tracking ID:")?;
    let end = rest.find("-TimeStamp").or_else(|| rest.find(|c: char| c.is_whitespace() || c == ','));
    let id = rest.get(..end.unwrap_or(rest.len())).unwrap_or_default().trim();
    (!id.is_empty()).then(|| redact(id, NAME_CHARS_MAX))
}

/// Extracts the delay from a message such as `Wait 10 seconds and try again`.
pub(super) fn delay_in_message(message: &str) -> Option<Duration> {
    let (_, rest) = message.split_once("Wait ")?;
    let (number, rest) = rest.split_once(' ')?;
    let seconds: u64 = number.parse().ok()?;
    (rest.starts_with("second") && seconds <= MESSAGE_DELAY_MAX_S).then(|| Duration::from_secs(seconds))
}
