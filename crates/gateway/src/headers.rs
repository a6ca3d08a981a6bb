//! Filters the headers that pass through the gateway (RFC 9110, section 7.6.1).

use http::HeaderMap;
use http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, HOST, HeaderName, PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};

/// Request header that overrides the configured timeout, in milliseconds.
pub const TIMEOUT_HEADER: HeaderName = HeaderName::from_static("berth-timeout-ms");

/// Includes `Content-Length`, which is recomputed from the body that is sent.
const HOP_BY_HOP: [HeaderName; 10] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
    CONTENT_LENGTH,
];

/// Request headers that are not forwarded. The gateway reads response bodies, so hubs must not compress them.
const GATEWAY_ONLY: [HeaderName; 5] = [HOST, AUTHORIZATION, EXPECT, ACCEPT_ENCODING, TIMEOUT_HEADER];

pub(crate) fn for_hub(headers: &HeaderMap) -> HeaderMap {
    filter_headers(headers, |name| !GATEWAY_ONLY.contains(name))
}

pub(crate) fn for_caller(headers: &HeaderMap) -> HeaderMap {
    filter_headers(headers, |_| true)
}

fn filter_headers(headers: &HeaderMap, is_allowed: impl Fn(&HeaderName) -> bool) -> HeaderMap {
    // `Connection` lists more hop-by-hop headers.
    let named: Vec<&str> = headers
        .get_all(CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .collect();
    let is_hop_by_hop = |name: &HeaderName| {
        HOP_BY_HOP.contains(name) || named.iter().any(|named| name.as_str().eq_ignore_ascii_case(named))
    };
    let mut forwarded = HeaderMap::with_capacity(headers.keys_len());
    for (name, value) in headers {
        if is_allowed(name) && !is_hop_by_hop(name) {
            forwarded.append(name.clone(), value.clone());
        }
    }
    forwarded
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn map(headers: &[(&str, &str)]) -> HeaderMap {
        let pair =
            |(name, value): &(&str, &str)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
        headers.iter().map(pair).collect()
    }

    #[test]
    fn request_drops_hop_by_hop_and_gateway_headers() {
        let headers = map(&[
            ("authorization", "SharedAccessSignature sr=x"),
            ("host", "gateway.example"),
            ("connection", "keep-alive, X-Private"),
            ("keep-alive", "timeout=5"),
            ("x-private", "1"),
            ("transfer-encoding", "chunked"),
            ("content-length", "3"),
            ("accept-encoding", "gzip"),
            ("berth-timeout-ms", "500"),
            ("if-match", "\"*\""),
            ("content-type", "application/json"),
            ("traceparent", "00-1-2-01"),
        ]);
        let forwarded = for_hub(&headers);
        let mut names: Vec<&str> = forwarded.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["content-type", "if-match", "traceparent"]);
    }

    #[test]
    fn response_keeps_error_code_and_retry_after() {
        let headers = map(&[
            ("retry-after", "7"),
            ("iothub-errorcode", "ThrottlingException"),
            ("connection", "close"),
            ("x-ms-request-id", "1"),
        ]);
        let forwarded = for_caller(&headers);
        assert_eq!(forwarded.len(), 3);
        assert_eq!(forwarded["retry-after"], "7");
    }

    proptest! {
        #[test]
        fn headers_listed_in_connection_are_dropped(
            names in proptest::collection::btree_set("x-[a-z]{1,6}", 1..8),
            listed in proptest::collection::vec(any::<bool>(), 8),
        ) {
            let named: Vec<&String> = names.iter().zip(&listed).filter(|(_, listed)| **listed).map(|(name, _)| name).collect();
            let mut headers: HeaderMap = names.iter().map(|name| (name.parse::<HeaderName>().unwrap(), "v".parse().unwrap())).collect();
            let list = named.iter().map(|name| name.to_ascii_uppercase()).collect::<Vec<_>>().join(" , ");
            headers.append(CONNECTION, list.parse().unwrap());
            let forwarded = for_hub(&headers);
            for name in &names {
                prop_assert_eq!(forwarded.contains_key(name.as_str()), !named.contains(&name), "{}", name);
            }
        }
    }
}
