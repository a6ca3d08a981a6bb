//! The three host names of an IoT hub.
//!
//! The topology stores one name per hub. The other two are derived from it, so they need no replicated state.

use std::borrow::Cow;

use crate::allocation::AllocationRequest;
use crate::migration::{MigrationSpec, Population, Target};
use crate::{Assign, Command, Hub, HubName, ObjectPatch, ObjectRef, Topology, TopologyEdit};

/// An endpoint of an IoT hub. National clouds use the same scheme under another top-level domain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HubEndpoint {
    /// `HUB.azure-devices.net`, for devices and back ends.
    Classic,
    /// `HUB.device.azure-devices.net`, for devices only.
    Device,
    /// `HUB.service.azure-devices.net`, for back ends only.
    Service,
}

impl HubEndpoint {
    pub(crate) const ALL: [Self; 3] = [Self::Classic, Self::Device, Self::Service];

    /// Returns the endpoint to keep for devices that DPS sends to these links, or `None` without a link.
    ///
    /// If both endpoints are linked, old firmware may reach only the classic one. In a national cloud, current firmware
    /// distrusts that one.
    pub fn of_links<'a>(links: impl IntoIterator<Item = &'a HubName>) -> Option<Self> {
        let ranks = links.into_iter().map(|link| {
            let endpoint = link.for_devices().endpoint();
            ((endpoint == Self::Device) == link.is_national(), endpoint)
        });
        ranks.max_by_key(|(is_safer, _)| *is_safer).map(|(_, endpoint)| endpoint)
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::Classic => "azure-devices.",
            Self::Device => "device.azure-devices.",
            Self::Service => "service.azure-devices.",
        }
    }
}

impl HubName {
    /// Splits an Azure host name into resource name, endpoint and cloud suffix.
    fn split(&self) -> Option<(&str, HubEndpoint, &str)> {
        let (hub, domain) = self.as_str().split_once('.')?;
        HubEndpoint::ALL
            .into_iter()
            .find_map(|endpoint| Some((hub, endpoint, domain.strip_prefix(endpoint.prefix())?)))
    }

    /// Returns the endpoint that this name addresses. A name outside Azure's domains counts as classic.
    pub fn endpoint(&self) -> HubEndpoint {
        self.split().map_or(HubEndpoint::Classic, |(_, endpoint, _)| endpoint)
    }

    /// Returns this hub's host name for `endpoint`. A name outside Azure's domains is returned unchanged.
    pub fn with_endpoint(&self, endpoint: HubEndpoint) -> Self {
        self.split()
            .and_then(|(hub, _, cloud)| Self::parse(&format!("{hub}.{}{cloud}", endpoint.prefix())).ok())
            .unwrap_or_else(|| self.clone())
    }

    /// Returns this name, or the classic one in place of a service name, which devices cannot use.
    pub fn for_devices(&self) -> Self {
        match self.endpoint() {
            HubEndpoint::Service => self.with_endpoint(HubEndpoint::Classic),
            HubEndpoint::Classic | HubEndpoint::Device => self.clone(),
        }
    }

    /// Returns the name that a new hub should get. Current systems distrust the classic hosts of national clouds.
    pub fn for_apps(&self) -> Self {
        self.with_endpoint(if self.is_national() { HubEndpoint::Service } else { HubEndpoint::Classic })
    }

    /// Returns `true` for a hub in Azure Government or China.
    pub fn is_national(&self) -> bool {
        matches!(self.split(), Some((_, _, "us" | "cn")))
    }

    /// Returns `true` if both names address the same hub.
    pub fn same_hub(&self, other: &Self) -> bool {
        match (self.split(), other.split()) {
            (Some((a, _, a_cloud)), Some((b, _, b_cloud))) => (a, a_cloud) == (b, b_cloud),
            _ => self == other,
        }
    }
}

impl Topology {
    /// Finds a hub by any of its host names. An exact match takes precedence.
    pub fn resolve_hub(&self, name: &HubName) -> Option<&Hub> {
        self.hub_named(name).or_else(|| {
            HubEndpoint::ALL.into_iter().find_map(|endpoint| self.hub_named(&name.with_endpoint(endpoint)))
        })
    }

    /// Returns the name under which the topology stores this hub, or `name` if the hub is unknown.
    pub fn canonical_hub(&self, name: &HubName) -> HubName {
        self.resolve_hub(name).map_or(name, |hub| &hub.name).clone()
    }

    /// Replaces each hub name in `command` with its canonical name.
    pub fn canonical_command<'a>(&self, command: &'a Command) -> Cow<'a, Command> {
        let is_unlisted =
            |assign: &Assign| assign.hub.as_ref().is_some_and(|hub| self.hub_named(hub).is_none());
        // Batches hold long runs of one hub. Each run needs one lookup.
        let same_hub = |a: &Assign, b: &Assign| a.hub == b.hub;
        let canonical = |assign: &Assign| assign.hub.as_ref().map(|hub| self.canonical_hub(hub));
        Cow::Owned(match command {
            Command::Assign(assign) if is_unlisted(assign) => {
                Command::Assign(Assign { hub: canonical(assign), ..assign.clone() })
            }
            Command::BatchAssign(batch) if batch.chunk_by(same_hub).any(|run| is_unlisted(&run[0])) => {
                let mut batch = batch.clone();
                for run in batch.chunk_by_mut(same_hub) {
                    let hub = canonical(&run[0]);
                    run.iter_mut().for_each(|assign| assign.hub.clone_from(&hub));
                }
                Command::BatchAssign(batch)
            }
            Command::Topology(edit) => Command::Topology(self.canonical_edit(edit)),
            Command::CreateMigration(spec) => Command::CreateMigration(Box::new(self.canonical_spec(spec))),
            _ => return Cow::Borrowed(command),
        })
    }

    /// Replaces the source and target hub of `spec` with their canonical names.
    pub fn canonical_spec(&self, spec: &MigrationSpec) -> MigrationSpec {
        let mut spec = spec.clone();
        if let Target::Hub(hub) = &mut spec.target {
            *hub = self.canonical_hub(hub);
        }
        if let Population::Selected(selector) = &mut spec.population {
            selector.hub = selector.hub.as_ref().map(|hub| self.canonical_hub(hub));
        }
        spec
    }

    pub(crate) fn canonical_request(&self, request: &AllocationRequest) -> AllocationRequest {
        let mut request = request.clone();
        for hub in request.linked_hubs.iter_mut().chain(&mut request.current_hub) {
            *hub = self.canonical_hub(hub);
        }
        request
    }

    fn canonical_edit(&self, edit: &TopologyEdit) -> TopologyEdit {
        // An edit can refer to hubs that it creates. The first patch of a new hub sets its name.
        let mut created = std::collections::BTreeMap::new();
        for (_, patch) in &edit.patches {
            if let ObjectPatch::Hub(hub) = patch {
                created.entry(hub.name.with_endpoint(HubEndpoint::Classic)).or_insert(&hub.name);
            }
        }
        let rename = |name: &mut HubName| {
            let stored = self.resolve_hub(name).map(|hub| &hub.name);
            if let Some(canonical) =
                stored.or_else(|| created.get(&name.with_endpoint(HubEndpoint::Classic)).copied())
            {
                name.clone_from(canonical);
            }
        };
        let mut edit = edit.clone();
        for (_, patch) in &mut edit.patches {
            match patch {
                ObjectPatch::Hub(hub) => rename(&mut hub.name),
                ObjectPatch::Scope(scope) => scope.linked_hubs.iter_mut().flatten().for_each(rename),
                ObjectPatch::Stamp(_) | ObjectPatch::Route(_) => {}
            }
        }
        for (_, object) in &mut edit.deletes {
            if let ObjectRef::Hub(name) = object {
                rename(name);
            }
        }
        edit
    }
}
