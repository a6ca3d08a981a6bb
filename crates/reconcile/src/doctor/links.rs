//! Compares each scope's ID and linked hubs with Azure.

use std::collections::BTreeSet;

use berth_azure::resources::DpsProperties;
use berth_core::{Hub, HubEndpoint, HubName, PlaceState, Scope, Topology};
use berth_io::az;
use berth_proto::v1::Check;

use super::check::Subject;
use super::explain::DELETED_HUB_FIX;
use super::findings::HubFacts;

pub(super) fn has_host(instance: &DpsProperties, scope: &Scope) -> bool {
    let host = instance.service_operations_host_name.as_ref();
    host.is_some_and(|host| host.as_str().eq_ignore_ascii_case(&scope.service_host))
}

fn links_of(instance: &DpsProperties) -> Vec<HubName> {
    instance.iot_hubs.iter().flatten().filter_map(|link| HubName::parse(link.name.as_str()).ok()).collect()
}

fn link_caution(endpoint: HubEndpoint) -> &'static str {
    if endpoint == HubEndpoint::Device { az::DEVICE_LINK_CAUTION } else { az::CLASSIC_LINK_CAUTION }
}

/// The links of one scope in the topology.
pub struct ScopeLinks<'a> {
    topology: &'a Topology,
    scope: &'a Scope,
    subject: Subject,
    linked: BTreeSet<HubName>,
    /// Restricts the comparison to the targets of a move.
    targets: Option<BTreeSet<HubName>>,
    /// The sources of that move.
    sources: Vec<HubName>,
    /// The hubs that the enabled enrollments and groups of a sample name.
    sample: BTreeSet<HubName>,
}

impl<'a> ScopeLinks<'a> {
    pub fn new(topology: &'a Topology, scope: &'a Scope) -> Self {
        let linked =
            scope.linked_hubs.iter().filter_map(|no| Some(topology.hub(*no)?.name.clone())).collect();
        Self {
            topology,
            scope,
            subject: Subject::new("scope", &scope.name),
            linked,
            targets: None,
            sources: Vec::new(),
            sample: BTreeSet::new(),
        }
    }

    /// Compares only the links of `targets`, which both DPS and the topology must have.
    pub fn for_targets(self, targets: BTreeSet<HubName>, sources: Vec<HubName>) -> Self {
        Self { targets: Some(targets), sources, ..self }
    }

    pub fn with_sample(self, hubs: &[String]) -> Self {
        Self { sample: self.canonical(hubs.iter().map(String::as_str)), ..self }
    }

    /// Compares the scope with Resource Manager's data. The error says why its links are unknown.
    pub fn compare(&self, instances: &[DpsProperties]) -> Result<Vec<Check>, String> {
        let unlisted = "Resource Manager does not list it";
        let name = self.scope.name.as_str();
        let has_id =
            |instance: &&DpsProperties| instance.id_scope.iter().any(|id| id.eq_ignore_ascii_case(name));
        let Some(instance) = instances.iter().find(has_id) else {
            let instance = instances.iter().find(|instance| has_host(instance, self.scope));
            let id = instance.and_then(|instance| instance.id_scope.as_ref()).ok_or(unlisted)?;
            let host = &self.scope.service_host;
            let operand = berth_io::shell::operand(id);
            let fix = format!(
                "run `berth scope create {operand} --service-host {host} --credential-ref REFERENCE` and use that scope, \
                 or `berth scope update {name} --service-host HOST`"
            );
            return Ok(vec![self.subject.problem(
                "WRONG_ID_SCOPE",
                &format!("{host} has ID scope {id}"),
                &fix,
            )]);
        };
        let host = instance.service_operations_host_name.as_ref().ok_or(unlisted)?;
        if !has_host(instance, self.scope) {
            let fix = format!("`berth scope update {name} --service-host {host}`");
            return Ok(vec![self.subject.problem(
                "WRONG_HOST",
                &format!("this ID scope belongs to {host}"),
                &fix,
            )]);
        }
        let mut actual = self.canonical(instance.iot_hubs.iter().flatten().map(|hub| hub.name.as_str()));
        if actual.is_empty() {
            let cause = "Resource Manager lists no hubs for the DPS instance, which may belong to a Device Registry namespace";
            return Err(cause.to_owned());
        }
        actual.retain(|hub| self.targets.as_ref().is_none_or(|targets| targets.contains(hub)));
        let expected = self.targets.as_ref().unwrap_or(&self.linked);
        let mut checks = Vec::from_iter(self.missing_in_topology("DPS links", &actual));
        let unlisted = expected - &actual;
        let link_fix = |hub: &HubName| {
            let command = az::create_link(host.as_str(), hub.as_str());
            let caution = link_caution(self.present_endpoint(instance));
            format!("`{command}`, after which DPS can assign devices there; {caution}; {}", az::DPS_CAUTION)
        };
        if instance.is_in_namespace() {
            checks.extend(self.missing_in_topology("the move needs", &unlisted));
        }
        checks.extend(unlisted.iter().map(|hub| {
            if instance.is_in_namespace() {
                let message = format!(
                    "link to {hub} not checked: DPS does not list the hubs of its Device Registry namespace"
                );
                return self.subject.skipped(&message, "check the namespace's hubs in the Azure portal");
            }
            let message = if self.linked.contains(hub) {
                format!("the topology links {hub}, but DPS does not")
            } else {
                format!("neither DPS nor the topology links {hub}")
            };
            self.subject.problem(
                "LINK_MISSING_IN_DPS",
                &message,
                &format!("{}; {DELETED_HUB_FIX}", link_fix(hub)),
            )
        }));
        // A deployment can remove a link that is in use, and `berth discover` then removes it from the topology too.
        let forgotten = self.sample.iter().filter(|hub| !actual.contains(hub) && !self.linked.contains(hub));
        checks.extend(forgotten.filter(|_| !instance.is_in_namespace()).map(|hub| {
            let message = format!(
                "enrollments name {hub}, which neither DPS nor the topology links, so their next registration can fail"
            );
            let fix = format!("remove the hub from those enrollments, or run {}", link_fix(hub));
            self.subject.warning("LINK_MISSING_IN_DPS", &message, &fix)
        }));
        checks.extend(self.unallocated(instance));
        if checks.is_empty() && self.targets.is_none() {
            checks.push(self.subject.ok("LINKS", "the ID scope and the linked hubs match DPS"));
        }
        Ok(checks)
    }

    /// Returns a problem if the hub refuses the credential of each link that DPS has to it.
    pub fn refused_key(&self, instances: &[DpsProperties], hub: &HubFacts) -> Option<Check> {
        let instance = instances.iter().find(|instance| has_host(instance, self.scope))?;
        let hubs_with = |uses_key| {
            let links = instance.iot_hubs.iter().flatten().filter(|link| link.uses_key() == uses_key);
            self.canonical(links.map(|link| link.name.as_str()))
        };
        let with_key = hubs_with(true);
        let with_identity = hubs_with(false);
        let needs_key = with_key.difference(&with_identity).any(|name| name.as_str() == hub.name);
        if !needs_key || !hub.resource.properties.disable_local_auth {
            return None;
        }
        let message = format!("{} refuses the key of DPS's link: disableLocalAuth is true", hub.name);
        let fix = format!("`{}`, which enables all of the hub's access policies", az::allow_keys(&hub.name));
        Some(self.subject.problem("LINK_REFUSED", &message, &fix))
    }

    /// Returns the endpoint of the links to a move's sources, or else of all links.
    fn present_endpoint(&self, instance: &DpsProperties) -> HubEndpoint {
        let links = links_of(instance);
        let of_sources = links.iter().filter(|link| self.sources.iter().any(|source| source.same_hub(link)));
        HubEndpoint::of_links(of_sources)
            .or_else(|| HubEndpoint::of_links(&links))
            .unwrap_or(HubEndpoint::Classic)
    }

    /// Warns if a move takes devices to another kind of endpoint, which their firmware may not reach.
    pub fn changed_endpoint(&self, instances: &[DpsProperties], source: &Hub, target: &Hub) -> Option<Check> {
        let links = links_of(instances.iter().find(|instance| has_host(instance, self.scope))?);
        let present = HubEndpoint::of_links(links.iter().filter(|link| link.same_hub(&source.name)))?;
        if links.contains(&target.name.with_endpoint(present)) {
            return None;
        }
        let link = links.iter().find(|link| link.same_hub(&target.name))?;
        let (kind, problem) = match present {
            HubEndpoint::Device if link.is_national() => {
                ("device", "has a root certificate that current systems distrust")
            }
            HubEndpoint::Device => return None,
            _ => ("classic", "requires SNI and has fewer ciphers than their present endpoint"),
        };
        let fix = format!(
            "move one device of each firmware first, or link the hub's {kind} host name; {}",
            link_caution(present)
        );
        Some(self.subject.warning(
            "DEVICE_ACCESS",
            &format!("DPS sends devices to {link}, which {problem}"),
            &fix,
        ))
    }

    /// Warns about the targets, or else the active hubs, to which DPS assigns no device.
    fn unallocated(&self, instance: &DpsProperties) -> Vec<Check> {
        let selects = |hub: &Hub| match &self.targets {
            Some(targets) => targets.contains(&hub.name),
            None => hub.state == PlaceState::Active,
        };
        let links = instance.iot_hubs.iter().flatten();
        let checks = links.filter(|link| link.apply_allocation_policy == Some(false)).filter_map(|link| {
            let host = link.name.as_str();
            let hub = self.topology.resolve_hub(&HubName::parse(host).ok()?).filter(|hub| selects(hub))?;
            let message = format!("DPS assigns no device to {}: applyAllocationPolicy is false", hub.name);
            let fix = format!(
                "`{}`; {}",
                az::set_allocation(&self.scope.service_host, host, true),
                if instance.is_in_namespace() { az::NAMESPACE_CAUTION } else { az::DPS_CAUTION }
            );
            Some(self.subject.warning("LINK_NOT_ALLOCATED", &message, &fix))
        });
        checks.collect()
    }

    /// Compares the scope with the hubs that some enrollments name. `cause` explains the lack of better data.
    pub fn compare_sample(&self, hubs: &[String], cause: &str) -> Vec<Check> {
        let fix = format!(
            "set azure.arm_credential to an identity with the Reader role on the DPS instance, or compare \
             `berth scope get {}` with `{}`",
            self.scope.name,
            az::list_links(&self.scope.service_host)
        );
        let message = "only Resource Manager can confirm the ID scope and the linked hubs";
        let mut checks =
            vec![Check { detail: cause.to_owned(), ..self.subject.unverified("LINKS", message, &fix) }];
        checks.extend(
            self.missing_in_topology("enrollments name", &self.canonical(hubs.iter().map(String::as_str))),
        );
        checks
    }

    fn canonical<'h>(&self, hosts: impl Iterator<Item = &'h str>) -> BTreeSet<HubName> {
        let names = hosts.filter_map(|host| HubName::parse(host).ok());
        names
            .map(|name| match self.topology.resolve_hub(&name) {
                Some(hub) => hub.name.clone(),
                None => name.for_apps(),
            })
            .collect()
    }

    fn missing_in_topology(&self, source: &str, actual: &BTreeSet<HubName>) -> Option<Check> {
        let missing: Vec<_> = actual.difference(&self.linked).map(HubName::as_str).collect();
        if missing.is_empty() {
            return None;
        }
        let unknown = actual.iter().filter(|hub| self.topology.resolve_hub(hub).is_none());
        let mut commands: Vec<_> =
            unknown.map(|hub| format!("berth hub create {hub} --stamp STAMP")).collect();
        let all: Vec<_> = self.linked.union(actual).map(HubName::as_str).collect();
        commands.push(format!(
            "berth scope update {} --linked-hub {}",
            self.scope.name,
            all.join(" --linked-hub ")
        ));
        let message = format!("{source} {}, which the topology does not link", missing.join(", "));
        Some(self.subject.problem(
            "LINK_MISSING_IN_TOPOLOGY",
            &message,
            &format!("`{}`", commands.join(" && ")),
        ))
    }
}
