//! Responses, and the error format of each service.

use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::clock::{Randomness, Time, guid};
use crate::world::{ArmApiError, DpsApiError, Envelope, HubApiError, HubCode, Page};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: Vec<u8>,
}

/// The tracking ID and timestamp of a response.
#[derive(Debug, Clone)]
pub(crate) struct RequestTrace {
    pub(crate) id: String,
    pub(crate) now: Time,
}

impl RequestTrace {
    pub(crate) fn new(random: &dyn Randomness, now: Time) -> Self {
        let mut bytes = [0; 16];
        random.fill(&mut bytes);
        Self { id: guid(bytes), now }
    }

    fn hex(&self) -> String {
        self.id.chars().filter(|c| *c != '-').collect()
    }
}

impl ApiResponse {
    pub(crate) fn empty(status: u16) -> Self {
        Self { status, headers: Vec::new(), body: Vec::new() }
    }

    pub(crate) fn json(status: u16, body: &Value) -> Self {
        Self::empty(status)
            .with_header("content-type", "application/json; charset=utf-8")
            .with_body(body.to_string())
    }

    /// A hub repeats an identity's `etag` in a header, in quotes.
    pub(crate) fn identity(identity: Map<String, Value>) -> Self {
        let body = Value::Object(identity);
        let etag = body["etag"].as_str().unwrap_or_default();
        Self::json(200, &body).with_header("etag", format!("\"{etag}\""))
    }

    pub(crate) fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Version 1 of the .NET SDK reads the second header.
    pub(crate) fn with_hub_code(self, code: HubCode) -> Self {
        self.with_header("iothub-errorcode", code.name()).with_header("iothuberrorcode", code.name())
    }

    pub(crate) fn with_body(mut self, body: String) -> Self {
        self.body = body.into_bytes();
        self
    }

    /// Omits the continuation header on the last page. An empty value would make SDKs loop forever.
    pub(crate) fn page(page: Page) -> Self {
        let response = Self::json(200, &Value::Array(page.rows))
            .with_header("x-ms-item-type", page.item_type)
            .with_header("x-content-type-options", "nosniff");
        match page.continuation {
            Some(token) => response.with_header("x-ms-continuation", token),
            None => response,
        }
    }

    fn retry_after(self, wait: Option<Duration>) -> Self {
        match wait {
            // Round up so that the client does not retry too early.
            Some(wait) => {
                self.with_header("retry-after", wait.as_millis().div_ceil(1_000).max(1).to_string())
            }
            None => self,
        }
    }

    pub(crate) fn dps_error(error: &DpsApiError, trace: &RequestTrace) -> Self {
        let body = json!({
            "errorCode": error.code,
            "trackingId": trace.id,
            "message": error.message,
            "timestampUtc": trace.now.to_string(),
        });
        Self::json(error.status, &body)
            .with_header("x-ms-error-code", error.code.to_string())
            .retry_after(error.retry_after)
    }

    pub(crate) fn hub_error(error: &HubApiError, trace: &RequestTrace) -> Self {
        let (code, name) = (error.code, error.code.name());
        let (hex, stamp) = (trace.hex(), trace.now);
        let body = match error.envelope {
            Envelope::Registry => json!({
                "Message": format!("ErrorCode:{name};{}", error.message),
                "ExceptionMessage": format!("Tracking ID:{hex}-G:0-TimeStamp:{stamp}"),
            }),
            Envelope::Nested => {
                let info = error.timeout.map(|timeout| {
                    let seconds = timeout.as_secs();
                    let text = format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60);
                    json!({ "timeout": text })
                });
                let inner = json!({
                    "errorCode": code.number(),
                    "message": error.message,
                    "trackingId": format!("{hex}-G2:-TimeStamp:{stamp}"),
                    "timestampUtc": stamp.to_string(),
                    "info": info,
                });
                json!({ "Message": inner.to_string(), "ExceptionMessage": "" })
            }
            Envelope::Bare => json!({
                "errorCode": code.number(),
                "message": error.message,
                "trackingId": trace.id,
                "timestampUtc": stamp.to_string(),
            }),
        };
        let response = Self::json(code.status(), &body).with_hub_code(code);
        // A real hub closes the connection after a 429 and sends no `Retry-After`.
        if code.status() == 429 { response.with_header("connection", "close") } else { response }
    }

    pub(crate) fn arm_error(error: &ArmApiError) -> Self {
        let body = json!({ "error": { "code": error.code, "message": error.message } });
        Self::json(error.status, &body)
    }
}
