//! Keeps secrets out of the topology, and hides those that an earlier release accepted.

use super::routing::Routing;
use crate::secret::{HIDDEN, looks_secret, redact};
use crate::{
    Command, Labels, ObjectKind, ObjectPatch, ObjectPrecondition, ObjectRef, Rejection, Scope, Stamp,
    Topology,
};

/// The error for a field that looks secret. It follows the field's name.
pub const SECRET_PROBLEM: &str =
    "holds what looks like a secret; remove it, because the topology is not confidential";

/// The words with which a credential reference starts.
const REFERENCE_KINDS: [&str; 3] = ["file:", "env:", "token-file:"];
const IDENTITY_KINDS: [&str; 2] = ["managed-identity", "workload-identity"];

/// Any text other than a reference counts as a secret, because a password can have any form.
fn is_secret_reference(text: &str) -> bool {
    let is_reference = REFERENCE_KINDS.iter().any(|kind| text.starts_with(kind))
        || IDENTITY_KINDS.contains(&text.split(':').next().unwrap_or_default());
    !text.is_empty() && !is_reference || looks_secret(text)
}

fn is_secret_pair((name, value): (&str, &str)) -> bool {
    looks_secret(name) || looks_secret(value)
}

fn has_secret_endpoint(routing: &Routing) -> bool {
    routing.iter().any(|(name, url)| is_secret_pair((name, url)))
}

/// Returns an application's URL without its user name, query and fragment if it looks secret.
pub fn redact_endpoint(url: &str) -> String {
    if !looks_secret(url) {
        return url.to_owned();
    }
    let Some((scheme, rest)) = url.split_once("://") else { return String::new() };
    let rest = rest.split(['?', '#']).next().unwrap_or_default();
    let rest = rest.rsplit('@').next().unwrap_or_default();
    let host = rest.split('/').next().unwrap_or_default();
    let mut shorter = [rest, host].into_iter().map(|rest| format!("{scheme}://{rest}"));
    // With a `?` or `#` in the password, `host` is the user name and the start of the password.
    let is_host = !host.is_empty()
        && (host.starts_with('[')
            || host.split_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_ok()));
    shorter.find(|url| is_host && !looks_secret(url)).unwrap_or_default()
}

/// Omits the endpoints that look secret.
pub fn redact_routing(routing: &Routing) -> Routing {
    let mut routing = routing.clone();
    routing.retain(|name, url| !is_secret_pair((name, url)));
    routing
}

impl Stamp {
    /// Returns the stamp as readers see it.
    #[must_use]
    pub fn redacted(&self) -> Self {
        let labels = self.labels.iter().filter(|(key, _)| !looks_secret(key));
        let labels = Labels::parse(labels.map(|(key, value)| (key, redact(value)))).unwrap_or_default();
        Self { labels, app_endpoint: redact_endpoint(&self.app_endpoint), ..self.clone() }
    }
}

impl Scope {
    /// Returns the scope as readers see it.
    #[must_use]
    pub fn redacted(&self) -> Self {
        let reference = if is_secret_reference(&self.credential_ref) { HIDDEN } else { &self.credential_ref };
        let service_host = redact(&self.service_host).to_owned();
        Self { service_host, credential_ref: reference.to_owned(), ..self.clone() }
    }
}

/// A stored field that looks secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSecret<'a> {
    pub kind: ObjectKind,
    /// The object's name, or [`HIDDEN`].
    pub name: &'a str,
    pub field: &'static str,
}

impl Topology {
    pub fn stored_secrets<'a>(&'a self) -> Vec<StoredSecret<'a>> {
        let mut found = Vec::new();
        let mut add = |kind, name: &'a str, fields: &[(&'static str, bool)]| {
            let own = (if kind == ObjectKind::Route { "key" } else { "name" }, looks_secret(name));
            let secret = fields.iter().chain([&own]).filter(|(_, is_secret)| *is_secret);
            found.extend(secret.map(|(field, _)| StoredSecret { kind, name: redact(name), field }));
        };
        for stamp in self.stamps() {
            let labels = ("labels", stamp.labels.iter().any(is_secret_pair));
            let endpoint = ("app_endpoint", looks_secret(&stamp.app_endpoint));
            add(ObjectKind::Stamp, stamp.name.as_str(), &[labels, endpoint]);
        }
        for hub in self.hubs() {
            add(ObjectKind::Hub, hub.name.as_str(), &[("routing", has_secret_endpoint(&hub.routing))]);
        }
        for scope in self.scopes() {
            let host = ("service_host", looks_secret(&scope.service_host));
            let reference = ("credential_ref", is_secret_reference(&scope.credential_ref));
            add(ObjectKind::Scope, scope.name.as_str(), &[host, reference]);
        }
        self.routes().for_each(|route| add(ObjectKind::Route, route.key.as_str(), &[]));
        found
    }

    /// Rejects a command that would put a secret into the topology or the log. The error quotes no value.
    ///
    /// Call this before proposing, because the log also keeps rejected commands. It ignores stored values, so an
    /// object that holds a secret can still be updated and deleted.
    pub fn check_no_secret(&self, command: &Command) -> Result<(), Rejection> {
        match command {
            Command::Topology(edit) => {
                edit.patches.iter().try_for_each(|(expect, patch)| self.check_patch(*expect, patch))?;
                edit.deletes.iter().try_for_each(|(expect, object)| self.check_name(*expect, object))
            }
            Command::CreateMigration(spec) => spec.routes.iter().try_for_each(|key| {
                self.check_name(ObjectPrecondition::Present, &ObjectRef::Route(key.clone()))
            }),
            _ => Ok(()),
        }
    }

    fn check_name(&self, expect: ObjectPrecondition, object: &ObjectRef) -> Result<(), Rejection> {
        let exists = || match object {
            ObjectRef::Stamp(name) => self.stamp_named(name).is_some(),
            ObjectRef::Hub(name) => self.resolve_hub(name).is_some(),
            ObjectRef::Scope(name) => self.scope_named(name).is_some(),
            ObjectRef::Route(key) => self.route(key).is_some(),
        };
        if looks_secret(object.name()) && (expect == ObjectPrecondition::Absent || !exists()) {
            let field = if object.kind() == ObjectKind::Route { "key" } else { "name" };
            return Err(invalid(object, format!("{field} {SECRET_PROBLEM}")));
        }
        Ok(())
    }

    fn check_patch(&self, expect: ObjectPrecondition, patch: &ObjectPatch) -> Result<(), Rejection> {
        let object = patch.object();
        self.check_name(expect, &object)?;
        let refuse = |field: &str, is_secret: bool| match is_secret {
            true => Err(invalid(&object, format!("{field} {SECRET_PROBLEM}"))),
            false => Ok(()),
        };
        let check_reference = |other| self.check_name(ObjectPrecondition::Present, &other);
        match patch {
            ObjectPatch::Stamp(stamp) => {
                refuse("labels", stamp.labels.iter().flat_map(Labels::iter).any(is_secret_pair))?;
                let url = stamp.app_endpoint.as_deref().unwrap_or_default();
                refuse("app_endpoint", looks_secret(url))?;
                crate::decide::check_endpoint(object.kind(), redact(object.name()), url)
            }
            ObjectPatch::Hub(hub) => {
                refuse("routing", hub.routing.as_ref().is_some_and(has_secret_endpoint))?;
                hub.stamp.clone().map(ObjectRef::Stamp).map_or(Ok(()), check_reference)
            }
            ObjectPatch::Scope(scope) => {
                let host = scope.service_host.as_deref().unwrap_or_default();
                refuse("service_host", looks_secret(host))?;
                crate::decide::check_host(object.kind(), redact(object.name()), host)?;
                let reference = scope.credential_ref.as_deref().unwrap_or_default();
                if is_secret_reference(reference) {
                    let problem = "credential_ref holds what looks like a secret; name its source instead: file:PATH, \
                                   env:NAME, token-file:PATH, managed-identity or workload-identity";
                    return Err(invalid(&object, problem.to_owned()));
                }
                crate::decide::check_credential_ref(object.kind(), redact(object.name()), reference)?;
                scope.linked_hubs.iter().flatten().cloned().map(ObjectRef::Hub).try_for_each(check_reference)
            }
            ObjectPatch::Route(route) => {
                route.stamp.clone().map(ObjectRef::Stamp).map_or(Ok(()), check_reference)
            }
        }
    }
}

fn invalid(object: &ObjectRef, problem: String) -> Rejection {
    Rejection::Invalid { kind: object.kind(), name: redact(object.name()).to_owned(), problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_keep_what_is_not_secret() {
        for (url, shown) in [
            ("https://a.example/api?v=1", "https://a.example/api?v=1"),
            ("https://a.example/api?v=1&code=k", "https://a.example/api"),
            ("https://user:k/k@a.example:8443/api", "https://a.example:8443/api"),
            ("https://user:k?k@a.example/api", ""),
            ("https://a.example/api;token=k", "https://a.example"),
        ] {
            assert_eq!(redact_endpoint(url), shown);
        }
    }
}
