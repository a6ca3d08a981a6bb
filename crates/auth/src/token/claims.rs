//! The payload of a JSON Web Token.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Deserialize;
use serde_json::{Map, Value};

#[derive(Debug, Deserialize)]
pub struct Claims(Map<String, Value>);

impl Claims {
    /// Returns a claim that is a single string.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name)?.as_str()
    }

    /// Returns the strings in a claim that is a string, an array or a space-separated list of scopes.
    pub fn values(&self, name: &str) -> Vec<&str> {
        match self.get(name) {
            Some(Value::String(scopes)) if matches!(name, "scope" | "scp") => scopes.split(' ').collect(),
            Some(Value::String(value)) => vec![value.as_str()],
            Some(Value::Array(values)) => values.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns true if the issuer left out `groups` because the caller has too many.
    pub fn omits_groups(&self) -> bool {
        let is_marked = self.get("_claim_names.groups").or_else(|| self.get("hasgroups")).is_some();
        is_marked && self.get("groups").is_none()
    }

    /// Returns the time after which a verifier refuses the token. It includes the tolerated clock skew.
    pub fn expires_at(&self) -> Option<SystemTime> {
        let since_epoch = Duration::try_from_secs_f64(self.get("exp")?.as_f64()?).ok()?;
        UNIX_EPOCH.checked_add(since_epoch)?.checked_add(Duration::from_secs(super::SKEW_S))
    }

    /// Finds a claim by its name, or else by a path such as `realm_access.roles`.
    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        // Many issuers let a user enter any address.
        let is_false =
            |verified: &Value| verified.as_bool() != Some(true) && verified.as_str() != Some("true");
        if name == "email" && self.0.get("email_verified").is_some_and(is_false) {
            return None;
        }
        let nested = || {
            let (first, rest) = name.split_once('.')?;
            rest.split('.').try_fold(self.0.get(first)?, |value, key| value.get(key))
        };
        self.0.get(name).or_else(nested).filter(|value| !value.is_null())
    }
}
