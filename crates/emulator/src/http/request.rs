//! Request parsing for all services.

use bytes::Bytes;
use http::{HeaderMap, Method, Uri};
use percent_encoding::percent_decode_str;
use serde_json::Value;

pub(super) use crate::version::is_version_since;
use crate::world::{Object, PageRequest};

/// Maximum length of path and query. It easily fits three IDs of 128 bytes.
const TARGET_BYTES_MAX: usize = 8_192;

/// A fully buffered request.
#[derive(Debug, Clone)]
pub(crate) struct ApiRequest {
    pub(crate) method: Method,
    /// `Host`, lower-cased, without the port.
    pub(crate) host: String,
    /// The path, decoded once, segment by segment, without a trailing slash.
    pub(crate) path: Vec<String>,
    query: Vec<(String, String)>,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

/// The body is not the expected JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InvalidBody(pub(crate) String);

impl ApiRequest {
    /// Returns `None` if the target is too long or does not decode to UTF-8.
    pub(crate) fn new(method: Method, uri: &Uri, headers: HeaderMap, body: Bytes) -> Option<Self> {
        let host_header = headers.get(http::header::HOST).and_then(|host| host.to_str().ok());
        let host = host_header.or_else(|| uri.host()).unwrap_or_default();
        let host = host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|b| b.is_ascii_digit()));
        let host = host.map_or(host_header.or_else(|| uri.host()).unwrap_or_default(), |(host, _)| host);
        let query = uri.query().unwrap_or_default();
        if uri.path().len() + query.len() > TARGET_BYTES_MAX {
            return None;
        }
        let decode = |text: &str| percent_decode_str(text).decode_utf8().ok().map(|text| text.into_owned());
        let path = uri.path().trim_matches('/').split('/').map(decode).collect::<Option<Vec<_>>>()?;
        let query = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            Some((decode(name)?, decode(value)?))
        });
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        Some(Self { method, host, path, query: query.collect::<Option<_>>()?, headers, body })
    }

    /// Returns a query parameter. The name is case-insensitive.
    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    pub(crate) fn if_match(&self) -> Option<&str> {
        self.header("if-match")
    }

    /// Returns `true` if the body is empty or its content type is JSON.
    pub(crate) fn is_json(&self) -> bool {
        let content_type = self
            .header("content-type")
            .and_then(|content_type| content_type.split(';').next())
            .unwrap_or_default();
        self.body.is_empty() || content_type.trim().eq_ignore_ascii_case("application/json")
    }

    pub(crate) fn page(&self) -> PageRequest {
        PageRequest {
            rows_max: self.header("x-ms-max-item-count").and_then(|count| count.parse().ok()),
            // SDKs may send it empty for the first page.
            continuation: self
                .header("x-ms-continuation")
                .filter(|token| !token.is_empty())
                .map(str::to_owned),
        }
    }

    pub(crate) fn json(&self) -> Result<Value, InvalidBody> {
        // Omit the parser's message: it may quote a key from the body.
        serde_json::from_slice(&self.body).map_err(|error| {
            InvalidBody(format!(
                "The body is not valid JSON: line {}, column {}",
                error.line(),
                error.column()
            ))
        })
    }

    pub(crate) fn object(&self) -> Result<Object, InvalidBody> {
        match self.json()? {
            Value::Object(object) => Ok(object),
            _ => Err(InvalidBody("The body must be a JSON object".to_owned())),
        }
    }

    /// Like `object`, but treats an empty body as `{}`.
    pub(crate) fn object_or_empty(&self) -> Result<Object, InvalidBody> {
        if self.body.iter().all(u8::is_ascii_whitespace) { Ok(Object::new()) } else { self.object() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(uri: &str, host: &str) -> ApiRequest {
        let mut headers = HeaderMap::new();
        headers.insert("host", host.parse().unwrap());
        ApiRequest::new(Method::GET, &uri.parse().unwrap(), headers, Bytes::new()).unwrap()
    }

    #[test]
    fn path_is_decoded_once_without_trailing_slash() {
        let request = request(
            "/devices/dev%231%3Fx%2525y/?Api-Version=2021-04-12&forceRegistration=true",
            "HUB-a.net:8443",
        );
        assert_eq!(request.path, ["devices", "dev#1?x%25y"]);
        assert_eq!(request.host, "hub-a.net");
        assert_eq!(request.parameter("api-version"), Some("2021-04-12"));
    }

    #[test]
    fn versions_are_dates() {
        for good in ["2018-09-01-preview", "2019-03-31", "2021-10-01", "2026-04-01"] {
            assert!(is_version_since(good, "2018-09-01"), "{good}");
        }
        for bad in ["", "2018-04-01", "2021-10", "banana", "2021-10-01-x", "20211001"] {
            assert!(!is_version_since(bad, "2018-09-01"), "{bad}");
        }
    }
}
