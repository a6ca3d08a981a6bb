//! Keeps other websites from using the caller's browser to reach a node.

use std::net::IpAddr;

use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{Request, StatusCode};

use crate::problem::Problem;

/// The host names that plain requests may use, besides `localhost` and IP addresses.
///
/// A website can point its own name at a node (DNS rebinding). It can then send any header, but it has no
/// certificate for that name.
#[derive(Debug, Clone, Default)]
pub struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    /// Takes names with or without a port. The port is ignored.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self(
            names
                .into_iter()
                .filter_map(|name| Some(name.parse::<Authority>().ok()?.host().to_owned()))
                .collect(),
        )
    }

    fn allows(&self, authority: &str) -> bool {
        let Ok(authority) = authority.parse::<Authority>() else { return false };
        let host = authority.host().trim_matches(['[', ']']).trim_end_matches('.');
        host.parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || self.0.iter().any(|name| name.eq_ignore_ascii_case(host))
    }
}

pub fn check<B>(request: &Request<B>, is_tls: bool, hosts: &AllowedHosts) -> Result<(), Problem> {
    let headers = request.headers();
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = request.uri().authority().map(Authority::as_str).or_else(|| header(HOST.as_str()));
    if let Some(host) = host.filter(|host| !is_tls && !hosts.allows(host)) {
        let detail = format!(
            "`{host}` is not a known name of this node; use its IP address, or add the name to the setting `http_hosts`"
        );
        return Err(Problem::new(StatusCode::FORBIDDEN, "HOST_NOT_ALLOWED", detail));
    }
    // Browsers send `Sec-Fetch-Site` only to HTTPS and loopback addresses. Other clients send neither header.
    let is_foreign = match (header("sec-fetch-site"), header(ORIGIN.as_str())) {
        (Some(site), _) => site != "same-origin" && site != "none",
        (None, Some(origin)) => origin.split_once("://").map(|(_, origin)| origin) != host,
        (None, None) => false,
    };
    if is_foreign && !request.method().is_safe() {
        let detail = "another website sent this request; make changes from the console or from a server";
        return Err(Problem::new(StatusCode::FORBIDDEN, "CROSS_ORIGIN", detail));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(method: &str, headers: &[(&str, &str)], is_tls: bool) -> Option<String> {
        let request = headers.iter().fold(Request::builder().method(method), |b, (k, v)| b.header(*k, *v));
        let hosts = AllowedHosts::new(["berth.example:7400"]);
        check(&request.body(()).unwrap(), is_tls, &hosts).err().map(|problem| problem.reason)
    }

    #[test]
    fn unknown_host_needs_tls() {
        for host in ["127.0.0.1:7400", "[::1]:7400", "LOCALHOST", "Berth.example:80", "berth.example."] {
            assert_eq!(refusal("GET", &[("host", host)], false), None, "{host}");
        }
        for host in ["other.example", "127.0.0.1.other.example", "localhost.other.example", ""] {
            assert_eq!(refusal("GET", &[("host", host)], false).unwrap(), "HOST_NOT_ALLOWED");
            assert_eq!(refusal("GET", &[("host", host)], true), None);
        }
    }

    #[test]
    fn token_does_not_admit_an_unknown_host() {
        for header in ["authorization", berth_auth::TOKEN_HEADER] {
            let headers = [("host", "other.example"), (header, "Bearer t")];
            assert_eq!(refusal("GET", &headers, false).unwrap(), "HOST_NOT_ALLOWED");
        }
    }

    #[test]
    fn other_origins_cannot_write() {
        let host = ("host", "localhost:7400");
        for foreign in
            [("origin", "http://localhost:8080"), ("origin", "null"), ("sec-fetch-site", "same-site")]
        {
            assert_eq!(refusal("POST", &[host, foreign], true).unwrap(), "CROSS_ORIGIN");
            assert_eq!(refusal("GET", &[host, foreign], true), None);
        }
        assert_eq!(refusal("POST", &[host, ("origin", "http://localhost:7400")], false), None);
        let proxied = [host, ("origin", "https://proxy.example"), ("sec-fetch-site", "same-origin")];
        assert_eq!(refusal("POST", &proxied, false), None);
    }
}
