//! Authorization of service API requests.

use super::request::ApiRequest;
use crate::auth::{AccessRight, Bearers, Policies, SasResource, SasToken};
use crate::clock::Time;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessDecision {
    Granted,
    /// The request has no `Authorization` header.
    Missing,
    /// The credential is invalid or expired.
    Unauthorized,
    /// The credential is valid but lacks the required right.
    Forbidden,
}

/// The credentials that a service accepts and the right that an operation needs.
pub(crate) struct AccessRequirement<'a> {
    pub(crate) policies: &'a Policies,
    pub(crate) bearers: &'a Bearers,
    /// Required audience of a bearer token.
    pub(crate) audience: &'a str,
    pub(crate) right: AccessRight,
    /// A read-only bearer token is sufficient.
    pub(crate) is_read: bool,
    /// The service's configured host. A token may also name the request's `Host`.
    pub(crate) host: &'a str,
    pub(crate) allow_scheme: bool,
    pub(crate) now: Time,
}

/// Checks the `Authorization` header of a service call.
pub(crate) fn check(request: &ApiRequest, requirement: &AccessRequirement<'_>) -> AccessDecision {
    let Some(header) = request.header("authorization") else { return AccessDecision::Missing };
    check_token(header, &request.host, &request.path, requirement)
}

/// Checks a credential in the format of an `Authorization` header.
pub(super) fn check_token(
    header: &str,
    host: &str,
    path: &[String],
    requirement: &AccessRequirement<'_>,
) -> AccessDecision {
    if header.starts_with("Bearer ") {
        return match requirement.bearers.read_only(header, requirement.audience, requirement.now) {
            None => AccessDecision::Unauthorized,
            Some(true) if !requirement.is_read => AccessDecision::Forbidden,
            Some(_) => AccessDecision::Granted,
        };
    }
    let token = match SasToken::parse(header) {
        Ok(token) => token,
        Err(error) => {
            tracing::debug!(%error, host = requirement.host, "malformed Authorization header");
            return AccessDecision::Unauthorized;
        }
    };
    let policy = token.policy().and_then(|name| requirement.policies.get(name));
    let Some(policy) = policy else { return AccessDecision::Unauthorized };
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let covers =
        SasResource { roots: &[host, requirement.host], path: &path, allow_scheme: requirement.allow_scheme };
    if !token.is_signed_by(policy.keys()) || token.has_expired(requirement.now) || !token.covers(covers) {
        return AccessDecision::Unauthorized;
    }
    if policy.permits(requirement.right) { AccessDecision::Granted } else { AccessDecision::Forbidden }
}
