//! The request builder and response parser that the service clients use.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::retry::RetryPolicy;
use super::{ATTEMPT_MAX, HostClient};
use crate::error::{AzureError, CallTarget, ResourceKind, masked_prefix};
use crate::id::{Etag, encoded};
use crate::secret::ZeroizingBuffer;
use crate::transport::{BufferedResponse, OBJECT_BYTES_MAX};

pub const REQUEST_BYTES_MAX: usize = 16 * 1_024 * 1_024;
pub const CONTINUATION_BYTES_MAX: usize = 32 * 1_024;

pub(crate) const CONTINUATION: HeaderName = HeaderName::from_static("x-ms-continuation");
pub(crate) const ITEM_COUNT: HeaderName = HeaderName::from_static("x-ms-max-item-count");
pub(crate) const ITEM_TYPE: HeaderName = HeaderName::from_static("x-ms-item-type");

/// The precondition of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IfMatch {
    /// The resource must not exist.
    Absent,
    /// The resource must exist, in any version.
    Any,
    /// The resource must still have this etag.
    Etag(Etag),
}

/// The format of an etag in `If-Match`. It follows each service's SDKs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EtagFormat {
    /// Used by DPS.
    Bare,
    /// Used by IoT Hub.
    Quoted,
}

/// A request without a host or credential.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) operation: &'static str,
    pub(crate) resource_kind: ResourceKind,
    pub(crate) retry_policy: RetryPolicy,
    /// The request has no side effects, so a lost response does not make later outcomes unknown.
    pub(crate) is_read: bool,
    pub(crate) method: Method,
    /// Percent-encoded path and query.
    pub(crate) path: String,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    pub(crate) success_statuses: &'static [u16],
    pub(crate) attempt_timeout: Duration,
    /// Maximum body size of a successful response.
    pub(crate) response_bytes_max: usize,
}

impl Request {
    pub(crate) fn get(operation: &'static str, resource_kind: ResourceKind, path: String) -> Self {
        Self::new(operation, resource_kind, Method::GET, path).read_only()
    }

    pub(crate) fn new(
        operation: &'static str,
        resource_kind: ResourceKind,
        method: Method,
        path: String,
    ) -> Self {
        Self {
            operation,
            resource_kind,
            retry_policy: RetryPolicy::Idempotent,
            is_read: false,
            method,
            path,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            success_statuses: &[200],
            attempt_timeout: ATTEMPT_MAX,
            response_bytes_max: OBJECT_BYTES_MAX,
        }
    }

    /// Marks the request as free of side effects, even if it is a POST.
    pub(crate) fn read_only(mut self) -> Self {
        self.is_read = true;
        self
    }

    pub(crate) fn attempt_timeout(mut self, attempt_timeout: Duration) -> Self {
        self.attempt_timeout = attempt_timeout;
        self
    }

    pub(crate) fn response_bytes_max(mut self, bytes: usize) -> Self {
        self.response_bytes_max = bytes;
        self
    }

    pub(crate) fn success_statuses(mut self, statuses: &'static [u16]) -> Self {
        self.success_statuses = statuses;
        self
    }

    pub(crate) fn retry_policy(mut self, retry_policy: RetryPolicy) -> Self {
        self.retry_policy = retry_policy;
        self
    }

    /// Sets the precondition and the matching retry policy.
    ///
    /// Only an etag makes a write safe to retry after a lost response. A repeated create would conflict with
    /// its first attempt. A repeated unconditional write could overwrite another writer's change.
    pub(crate) fn if_match(
        mut self,
        if_match: &IfMatch,
        etag_format: EtagFormat,
    ) -> Result<Self, AzureError> {
        let text = match (if_match, etag_format) {
            (IfMatch::Absent, _) => {
                self.retry_policy = RetryPolicy::IfNotExecuted;
                return Ok(self);
            }
            (IfMatch::Any, _) => {
                self.retry_policy = RetryPolicy::IfNotExecuted;
                "*".to_owned()
            }
            (IfMatch::Etag(etag), EtagFormat::Quoted) if !etag.as_str().starts_with('"') => {
                format!("\"{etag}\"")
            }
            (IfMatch::Etag(etag), _) => etag.to_string(),
        };
        let value = HeaderValue::from_str(&text).map_err(|_| {
            AzureError::invalid(self.operation, format!("etag `{text}` is not a valid header value"))
        })?;
        self.headers.insert(http::header::IF_MATCH, value);
        Ok(self)
    }

    pub(crate) fn json(mut self, body: &impl Serialize) -> Result<Self, AzureError> {
        let mut buffer = ZeroizingBuffer::default();
        serde_json::to_writer(&mut buffer, body).map_err(|error| {
            AzureError::invalid(self.operation, format!("cannot serialize the body: {error}"))
        })?;
        let bytes = buffer.0;
        if bytes.len() > REQUEST_BYTES_MAX {
            let problem = format!("the body has {} bytes (maximum {REQUEST_BYTES_MAX})", bytes.len());
            return Err(AzureError::invalid(self.operation, problem));
        }
        // The buffer is zeroed when the last clone is dropped.
        self.body = Bytes::from_owner(bytes);
        self.headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(self)
    }

    pub(crate) fn header(mut self, name: HeaderName, text: &str) -> Result<Self, AzureError> {
        let value = HeaderValue::from_str(text)
            .map_err(|_| AzureError::invalid(self.operation, format!("invalid value for header `{name}`")))?;
        self.headers.insert(name, value);
        Ok(self)
    }
}

/// Builds `/a/b?api-version=…` with percent-encoded segments.
pub(crate) fn path(segments: &[&str], api_version: &str) -> String {
    let mut path = String::new();
    for segment in segments {
        path.push('/');
        path.push_str(&encoded(segment));
    }
    path.push_str("?api-version=");
    path.push_str(&encoded(api_version));
    path
}

/// A response whose status is one of the request's success statuses.
pub(crate) struct ServiceReply {
    pub(crate) place: CallTarget,
    pub(crate) response: BufferedResponse,
    pub(crate) attempts: u32,
}

impl ServiceReply {
    pub(crate) fn status(&self) -> u16 {
        self.response.status.as_u16()
    }

    pub(crate) fn header(&self, name: &HeaderName) -> Option<&str> {
        self.response.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Checks the content type and parses the body. `expected` describes `T` in errors.
    pub(crate) fn json<'a, T: Deserialize<'a>>(&'a self, expected: &'static str) -> Result<T, AzureError> {
        let content_type = self.header(&http::header::CONTENT_TYPE).unwrap_or("none");
        let is_json = content_type
            .split(';')
            .next()
            .is_some_and(|content_type| content_type.trim().eq_ignore_ascii_case("application/json"));
        if !is_json {
            let content_type = crate::error::redact(content_type, 64);
            return Err(self.invalid_response(expected, format!("the content type is `{content_type}`")));
        }
        super::parse::parse(&self.response.body).map_err(|problem| self.invalid_response(expected, problem))
    }

    /// Parses the body and validates it with `check`.
    pub(crate) fn json_checked<T: DeserializeOwned>(
        &self,
        expected: &'static str,
        check: impl FnOnce(&T) -> Result<(), String>,
    ) -> Result<T, AzureError> {
        let value = self.json(expected)?;
        match check(&value) {
            Ok(()) => Ok(value),
            Err(problem) => Err(self.invalid_response(expected, problem)),
        }
    }

    /// Parses the result of a bulk operation, which can have status 400 if items failed.
    ///
    /// A 400 with an Azure error code means that no item was executed. With any other body, the outcome is
    /// unknown.
    pub(crate) fn bulk_result<T: DeserializeOwned>(
        &self,
        host_client: &HostClient,
        resource_kind: ResourceKind,
    ) -> Result<T, AzureError> {
        self.json("the result of a bulk operation").map_err(|parse_error| {
            let rejection =
                (self.status() == 400).then(|| host_client.as_service_error(self, resource_kind)).flatten();
            rejection.unwrap_or(parse_error)
        })
    }

    pub(crate) fn invalid_response(&self, expected: &'static str, problem: String) -> AzureError {
        AzureError::Nonsense {
            place: self.place.clone(),
            status: self.status(),
            expected,
            problem,
            begins: masked_prefix(&self.response.body),
        }
    }
}
