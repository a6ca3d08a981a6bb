//! The request and response bodies of a bulk registry operation (IoT Hub REST API, Bulk Registry).

use std::collections::BTreeSet;

use berth_azure::id::DeviceId;
use http::Response;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::body::Payload;
use crate::copies::{Change, Outcome};
use crate::error::{ErrorFormat, GatewayError, HubErrorCode};
use crate::fleet::json_response;
use crate::proxy::text;

/// Matches the limit of an IoT hub.
const ITEMS_MAX: usize = 100;

/// The codes that the gateway may give an item. The .NET SDK fails to read a result that has a code it does not know.
const ITEM_CODES: [&str; 12] = [
    "ArgumentInvalid",
    "DeviceAlreadyExists",
    "DeviceNotFound",
    "InvalidOperation",
    "InvalidProtocolVersion",
    "IotHubFormatError",
    "IotHubQuotaExceeded",
    "MessageTooLarge",
    "ServerError",
    "ServiceUnavailable",
    "ThrottleBacklogLimitExceeded",
    "ThrottlingException",
];

/// A change to one device or module.
pub(super) struct BulkItem {
    pub(super) device: DeviceId,
    pub(super) fields: Map<String, Value>,
    renews_key: bool,
}

/// The errors and warnings of all items.
#[derive(Default)]
pub(super) struct BulkResult {
    pub(super) errors: Vec<Value>,
    pub(super) warnings: Vec<Value>,
    pub(super) rotated_keys: Vec<Value>,
}

pub(super) fn invalid(message: String) -> GatewayError {
    GatewayError::new(HubErrorCode::ArgumentInvalid, message)
}

pub(super) fn parse_items(body: &[u8]) -> Result<Vec<BulkItem>, GatewayError> {
    let objects: Vec<Map<String, Value>> = serde_json::from_slice(body)
        .map_err(|_| invalid("the body must be a JSON array of devices".to_owned()))?;
    validate_items(objects, false)
}

/// Validates the whole request, so that no hub applies a part of an invalid one.
pub(super) fn validate_items(
    objects: Vec<Map<String, Value>>,
    renews_key: bool,
) -> Result<Vec<BulkItem>, GatewayError> {
    if !(1..=ITEMS_MAX).contains(&objects.len()) {
        return Err(invalid(format!("the request has {} devices; send 1 to {ITEMS_MAX}", objects.len())));
    }
    let mut seen = BTreeSet::new();
    let parse = |(index, fields): (usize, Map<String, Value>)| {
        let device = DeviceId::new(text(&fields, "id").unwrap_or_default())
            .map_err(|error| invalid(format!("item {} has an invalid `id`: {error}", index + 1)))?;
        let item = BulkItem { device, fields, renews_key };
        let is_first = seen.insert((item.device.to_string(), item.module().map(str::to_owned)));
        // To renew all keys, `az` lists each IoT Edge device twice.
        if !is_first && !renews_key {
            return Err(invalid(format!("device `{}` appears twice; send it once", item.device)));
        }
        Ok(is_first.then_some(item))
    };
    objects.into_iter().enumerate().map(parse).filter_map(Result::transpose).collect()
}

impl BulkItem {
    fn module(&self) -> Option<&str> {
        text(&self.fields, "moduleId")
    }

    fn mode(&self) -> Option<&str> {
        text(&self.fields, "importMode")
    }

    pub(super) fn may_create_device(&self) -> bool {
        self.may_create() && self.module().is_none()
    }

    pub(super) fn may_create_module(&self) -> bool {
        self.may_create() && self.module().is_some()
    }

    fn may_create(&self) -> bool {
        !self.renews_key && self.mode().is_none_or(|mode| mode.to_ascii_lowercase().starts_with("create"))
    }

    /// The other modes can disable a device, which must never wait.
    pub(super) fn writes_only_twin(&self) -> bool {
        self.mode().is_some_and(|mode| mode.to_ascii_lowercase().starts_with("updatetwin"))
    }

    /// Returns `None` unless the item updates or deletes the identity of a device.
    pub(super) fn change(&self) -> Option<Change> {
        let mode = self.mode().filter(|_| !self.renews_key && self.module().is_none())?;
        match mode.to_ascii_lowercase().as_str() {
            "delete" | "deleteifmatchetag" => Some(Change::Delete),
            "update" | "updateifmatchetag" => Change::of_update(&self.fields),
            _ => None,
        }
    }

    /// Like [`Self::change`], but includes an item that creates the identity only if it is missing.
    pub(super) fn possible_change(&self) -> Option<Change> {
        if self.may_create_device() { Change::of_update(&self.fields) } else { self.change() }
    }

    /// Returns false if the errors of this item's hub show that it has changed nothing.
    pub(super) fn may_have_run(&self, errors: &[Value]) -> bool {
        let is_throttled =
            errors.iter().any(|error| self.has_error(error, HubErrorCode::ThrottlingException));
        self.outcome(errors) != Outcome::Refused && !is_throttled
    }

    pub(super) fn has_etag(&self) -> bool {
        self.mode().is_some_and(|mode| mode.to_ascii_lowercase().ends_with("ifmatchetag"))
    }

    /// Reads this item's outcome from the errors of its hub.
    pub(super) fn outcome(&self, errors: &[Value]) -> Outcome {
        let Some(error) = errors.iter().find(|error| self.is_failed_by(error)) else { return Outcome::Done };
        match error.as_object().and_then(|error| text(error, "errorCode")) {
            Some(
                "ServerError" | "ServiceUnavailable" | "ThrottleBacklogLimitExceeded" | "ThrottlingException",
            ) => Outcome::Failed,
            _ => Outcome::Refused,
        }
    }

    /// Returns true if `error` is about this item, or names no device and so concerns the whole request.
    pub(super) fn is_failed_by(&self, error: &Value) -> bool {
        error.as_object().is_some_and(|error| text(error, "deviceId").is_none() || self.is_named_in(error))
    }

    pub(super) fn is_named_in(&self, entry: &Map<String, Value>) -> bool {
        text(entry, "deviceId").or(text(entry, "id")) == Some(self.device.as_str())
            && text(entry, "moduleId") == self.module()
    }

    /// Returns true if `error` is about this item and has `code`.
    pub(super) fn has_error(&self, error: &Value, code: HubErrorCode) -> bool {
        error
            .as_object()
            .is_some_and(|error| self.is_named_in(error) && text(error, "errorCode") == Some(code.name()))
    }

    pub(super) fn error(&self, code: &str, message: &str) -> Value {
        let (code, message) = match code {
            _ if ITEM_CODES.contains(&code) => (code, message.to_owned()),
            _ if code.starts_with("Throttl") => {
                (HubErrorCode::ThrottlingException.name(), format!("{message} ({code})"))
            }
            _ => (HubErrorCode::ServerError.name(), format!("{message} ({code})")),
        };
        json!({
            "deviceId": self.device.as_str(),
            "moduleId": self.module(),
            "operation": self.mode(),
            "errorCode": code,
            "errorStatus": message,
        })
    }
}

impl BulkResult {
    /// Returns `None` unless the body tells the outcome of each item.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Body {
            is_successful: bool,
            errors: Option<Vec<Value>>,
            warnings: Option<Vec<Value>>,
        }
        let body: Body = serde_json::from_slice(body).ok()?;
        let (errors, warnings) = (body.errors.unwrap_or_default(), body.warnings.unwrap_or_default());
        (body.is_successful || !errors.is_empty()).then_some(Self { errors, warnings, ..Self::default() })
    }

    pub(super) fn into_response(self, tracking_id: String) -> Response<Payload> {
        let Some(message) = self.failure() else {
            return json_response(
                json!({ "isSuccessful": true, "errors": [], "warnings": self.warnings }).to_string(),
            );
        };
        let error = GatewayError::new(HubErrorCode::BulkRegistryOperationFailure, message)
            .with_tracking_id(tracking_id);
        error
            .into_response_as(ErrorFormat::Bulk { errors: self.errors, warnings: self.warnings })
            .map(Payload::buffered)
    }

    /// Summarizes the errors, if there are any.
    pub(super) fn failure(&self) -> Option<String> {
        let first = self.errors.first()?;
        let field = |name: &str| first.get(name).and_then(Value::as_str).unwrap_or_default();
        Some(format!(
            "{} of the changes failed, the first for `{}` with {}: {}",
            self.errors.len(),
            field("deviceId"),
            field("errorCode"),
            field("errorStatus")
        ))
    }
}
