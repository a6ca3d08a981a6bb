//! Direct methods: synchronous calls to a connected device. The limits are those of IoT Hub.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::json::Unknown;

pub const RESPONSE_TIMEOUT_MIN_S: u32 = 5;
pub const RESPONSE_TIMEOUT_MAX_S: u32 = 300;
pub const CONNECT_TIMEOUT_MAX_S: u32 = 300;
pub const PAYLOAD_BYTES_MAX: usize = 128 * 1_024;
/// The hub's default response timeout.
const RESPONSE_DEFAULT_S: u32 = 30;
/// Time allowed for the hub and the network, in addition to the device's timeouts.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(10);
const NAME_CHARS_MAX: usize = 100;

/// IoT Hub's `CloudToDeviceMethod`.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MethodCall {
    pub method_name: String,
    pub payload: Value,
    /// Time for the device to respond: 5 to 300 s, 30 s by default. The client's timeout must be longer, or
    /// the outcome may be unknown.
    #[serde(rename = "responseTimeoutInSeconds", skip_serializing_if = "Option::is_none")]
    pub response_timeout_s: Option<u32>,
    /// Time for a disconnected device to connect: 0 to 300 s, 0 by default.
    #[serde(rename = "connectTimeoutInSeconds", skip_serializing_if = "Option::is_none")]
    pub connect_timeout_s: Option<u32>,
}

impl MethodCall {
    /// Creates a call with no payload and the hub's default timeouts.
    pub fn new(name: &str) -> Self {
        Self {
            method_name: name.to_owned(),
            payload: Value::Null,
            response_timeout_s: None,
            connect_timeout_s: None,
        }
    }

    /// Returns a timeout that is long enough for the hub to report the outcome.
    pub(super) fn attempt_timeout(&self) -> Duration {
        let device_s =
            self.response_timeout_s.unwrap_or(RESPONSE_DEFAULT_S) + self.connect_timeout_s.unwrap_or(0);
        Duration::from_secs(u64::from(device_s)) + TIMEOUT_MARGIN
    }

    pub(super) fn validation_error(&self) -> Option<String> {
        if self.method_name.is_empty() || self.method_name.chars().count() > NAME_CHARS_MAX {
            return Some(format!("the method name must have 1 to {NAME_CHARS_MAX} characters"));
        }
        let response = self.response_timeout_s.unwrap_or(RESPONSE_DEFAULT_S);
        if !(RESPONSE_TIMEOUT_MIN_S..=RESPONSE_TIMEOUT_MAX_S).contains(&response) {
            return Some(format!(
                "invalid response timeout of {response} s; expected {RESPONSE_TIMEOUT_MIN_S} to \
                 {RESPONSE_TIMEOUT_MAX_S} s"
            ));
        }
        let connect = self.connect_timeout_s.unwrap_or(0);
        if connect > CONNECT_TIMEOUT_MAX_S {
            return Some(format!(
                "invalid connect timeout of {connect} s; expected at most {CONNECT_TIMEOUT_MAX_S} s"
            ));
        }
        let bytes = serde_json::to_vec(&self.payload).map(|bytes| bytes.len()).unwrap_or(usize::MAX);
        (bytes > PAYLOAD_BYTES_MAX)
            .then(|| format!("the payload has {bytes} bytes (maximum {PAYLOAD_BYTES_MAX})"))
    }
}

/// The device's response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MethodResponse {
    /// Defined by the device. The client does not treat any value as an error.
    pub status: i64,
    #[serde(default)]
    pub payload: Value,
    #[serde(flatten)]
    pub unknown: Unknown,
}
