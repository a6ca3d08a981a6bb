//! Parses the parameters of the webhook's URL.

use std::fmt;

use berth_core::allocation::RequestedRoute;
use berth_core::secret::looks_secret;
use berth_core::{LABELS_MAX, Labels, ScopeName};
use percent_encoding::percent_decode_str;

use super::call::MalformedCall;

pub(super) const PARAMETERS: [&str; 5] = ["scope", "code", "label", "route", "device_label"];

pub(super) fn parse_scope(query: &str) -> Result<ScopeName, MalformedCall> {
    let mut scopes = query_values(query, "scope");
    let (Some(text), None) = (scopes.next(), scopes.next()) else {
        let problem = "the webhook URL must contain the DPS ID scope exactly once, as ?scope=…";
        return Err(MalformedCall::new("scope", problem));
    };
    ScopeName::parse(&text.unwrap_or_default()).map_err(|error| MalformedCall::new("scope", error))
}

/// Parses the repeatable `label=KEY:VALUE` parameter.
pub(super) fn parse_labels(query: &str) -> Result<Labels, MalformedCall> {
    let malformed = |problem: &dyn fmt::Display| MalformedCall::new("label", problem);
    let mut pairs = Vec::new();
    for text in query_values(query, "label") {
        let Some((key, value)) = text.as_deref().and_then(|text| text.split_once(':')) else {
            return Err(malformed(&"expected label=KEY:VALUE in the webhook URL"));
        };
        if pairs.len() == LABELS_MAX || pairs.iter().any(|(existing, _)| existing == key) {
            return Err(malformed(&format_args!(
                "at most {LABELS_MAX} labels with distinct keys are allowed"
            )));
        }
        pairs.push((key.to_owned(), value.to_owned()));
    }
    Labels::parse(pairs).map_err(|error| malformed(&error))
}

pub(super) fn parse_route(query: &str) -> Option<RequestedRoute> {
    let mut routes = query_values(query, "route");
    Some(match (routes.next()?, routes.next()) {
        (Some(text), None) => RequestedRoute::parse(&text),
        _ => RequestedRoute::Malformed,
    })
}

/// Parses the repeatable `device_label=KEY:VALUE` parameter. Also returns the number of labels that it has skipped.
pub(super) fn parse_device_labels(query: &str) -> (Labels, usize) {
    let mut labels = Labels::default();
    let mut skipped = 0;
    for text in query_values(query, "device_label") {
        if let Some((key, value)) = text.as_deref().and_then(|text| text.split_once(':'))
            && labels.get(key).is_none()
            && !looks_secret(value)
            && let Ok(extended) = Labels::parse(labels.iter().chain([(key, value)]))
        {
            labels = extended;
        } else {
            skipped += 1;
        }
    }
    (labels, skipped)
}

pub(super) fn unknown_parameters(query: &str) -> impl Iterator<Item = &str> {
    let names = query.split('&').filter_map(|pair| pair.split('=').next());
    names.filter(|name| !name.is_empty() && !PARAMETERS.contains(name))
}

/// Returns the secret in the `code` parameter, or `None` if it is missing or repeated.
pub(super) fn code(query: &str) -> Option<String> {
    let mut codes = query_values(query, "code");
    match (codes.next(), codes.next()) {
        (Some(code), None) => code,
        _ => None,
    }
}

/// Returns the percent-decoded values of a parameter, with `None` for invalid UTF-8.
///
/// `+` is not decoded as a space, because keys contain `+` but no spaces.
fn query_values<'q>(query: &'q str, name: &'static str) -> impl Iterator<Item = Option<String>> + use<'q> {
    query.split('&').filter_map(move |pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then(|| percent_decode_str(value).decode_utf8().ok().map(std::borrow::Cow::into_owned))
    })
}
