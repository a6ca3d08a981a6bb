//! Chooses the hub for a device that registers through the allocation hook.
//!
//! A known device keeps its hub or follows its migration. A new device is placed by a command, which the
//! caller must commit before it responds to DPS.

mod route;

pub use self::route::RequestedRoute;
use crate::member_check::MoveState;
use crate::placement::{PlacementRequest, suggest};
use crate::reconcile::{Drift, DriftClass, DriftSide};
use crate::{
    Assign, DeviceId, EvidenceSource, HubName, HubNo, Labels, Mapping, MemberEvent, MemberUpdate,
    MigrationAction, MigrationStep, Origin, Precondition, Registration, RegistrationId, RouteKey, Scope,
    ScopeName, Status, View,
};

/// Maximum linked hubs in a request. This is twice the documented DPS limit of 50, in case Azure raises it.
pub const LINKED_HUBS_MAX: usize = 100;

/// A custom allocation request from DPS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllocationRequest {
    pub scope: ScopeName,
    pub registration: RegistrationId,
    /// The device ID at the hub. Defaults to the registration ID.
    pub device: Option<DeviceId>,
    /// The response must name one of these hubs.
    pub linked_hubs: Vec<HubName>,
    /// The hub that DPS assigned previously.
    pub current_hub: Option<HubName>,
    /// The reprovisioning policy gives a moved device its initial twin.
    pub resets_twin: bool,
    /// Labels that the stamp must have to receive a new device.
    pub stamp_labels: Labels,
    /// The route whose stamp receives a new device.
    pub route: Option<RequestedRoute>,
    /// Labels that a placement adds, unless the device has their keys.
    pub device_labels: Labels,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Allocation {
    /// The device is on this hub, or is migrating to it.
    Existing { device: DeviceId, hub: HubName },
    /// The enrollment allows no hub that the directory wants for the device, so the device keeps its current hub.
    KeepCurrent {
        device: DeviceId,
        /// The directory's hub if the enrollment allows it, otherwise the hub that DPS assigned previously.
        hub: HubName,
        drift: Box<Drift>,
    },
    /// Commit `step`, then call [`allocate`] again. A member must be marked as instructed before DPS receives
    /// its target, so that a rollback knows the device may be there.
    Instruct {
        device: DeviceId,
        step: Box<MigrationStep>,
        /// The device's current hub, if its enrollment allows it. Used when the node is too busy to commit
        /// `step`.
        fallback: Option<HubName>,
    },
    /// Commit `assign`, then respond with `hub`. If its precondition fails, a concurrent request won: call
    /// [`allocate`] again.
    Place { hub: HubName, assign: Box<Assign> },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AllocationError {
    #[error("scope `{0}` is not known; add it to the topology, or correct it in the webhook's URL")]
    ScopeUnknown(ScopeName),
    #[error(
        "none of the linked hubs ({hubs}) is linked to the scope in the directory; add them to the topology"
    )]
    HubsUnknown { device: DeviceId, hubs: String, drift: Box<Drift> },
    #[error(
        "device `{device}` is on hub `{hub}`, which is not among the linked hubs of its enrollment; link it, or move the device"
    )]
    HubNotLinked { device: DeviceId, hub: HubName, drift: Box<Drift> },
    #[error(
        "the directory has device `{device}` under another scope, registration ID or device ID; remove \
         that mapping or the enrollment"
    )]
    Duplicate { device: DeviceId, drift: Box<Drift> },
    #[error(
        "none of the linked hubs accepts device `{device}`: each is full, cordoned, or in a stamp without \
         the requested labels; raise a capacity, or uncordon one; retired devices keep their seats"
    )]
    NoCapacity { device: DeviceId },
    #[error(
        "no linked hub on the stamp of route `{route}` accepts device `{device}`: each is full, cordoned or missing from \
         the enrollment's hub list, or the stamp lacks the requested labels; correct that, or move the tenant with its route; \
         retired devices keep their seats"
    )]
    RouteFull { device: DeviceId, route: RouteKey },
    #[error(
        "route `{0}` is not known; create it with `berth route create`, or correct it in the webhook's URL"
    )]
    RouteUnknown(RouteKey),
    #[error("`route` is malformed or repeated in the webhook's URL; give one key of `berth route list`")]
    RouteMalformed,
}

impl AllocationError {
    /// Returns the device and its drift, if the error shows a mismatch with Azure.
    pub fn drift(&self) -> Option<(&DeviceId, &Drift)> {
        match self {
            Self::HubsUnknown { device, drift, .. }
            | Self::HubNotLinked { device, drift, .. }
            | Self::Duplicate { device, drift } => Some((device, drift)),
            Self::ScopeUnknown(_)
            | Self::NoCapacity { .. }
            | Self::RouteFull { .. }
            | Self::RouteUnknown(_)
            | Self::RouteMalformed => None,
        }
    }
}

/// Maximum hubs listed in an error message.
const ERROR_HUBS_MAX: usize = 4;

/// Chooses a hub for the registering device.
pub fn allocate(view: &impl View, request: &AllocationRequest) -> Result<Allocation, AllocationError> {
    let request = &view.topology().canonical_request(request);
    let Some(scope) = view.topology().scope_named(&request.scope) else {
        return Err(AllocationError::ScopeUnknown(request.scope.clone()));
    };
    let allocator = Allocator { view, request, scope };
    if let Some(device) = view.registration(scope.no, &request.registration) {
        let Some(mapping) = view.device(&device) else { return allocator.place(device, None) };
        return match &request.device {
            // Device IDs are case-sensitive, unlike registration IDs.
            Some(requested) if *requested != device => Err(allocator.duplicate_error(device, &mapping)),
            _ => allocator.allocate_existing(device, &mapping),
        };
    }
    let device = match &request.device {
        Some(requested) => requested.clone(),
        None => DeviceId::from(&request.registration),
    };
    match view.device(&device) {
        None => allocator.place(device, None),
        Some(mapping) => match mapping.scope {
            Some(current_scope)
                if current_scope != scope.no || mapping.registration != Registration::None =>
            {
                Err(allocator.duplicate_error(device, &mapping))
            }
            _ => allocator.allocate_existing(device, &mapping),
        },
    }
}

/// Like [`allocate`], but finds a known device by its device ID alone. The caller has verified the
/// registration ID, which the directory may not store yet.
pub fn allocate_verified(
    view: &impl View,
    request: &AllocationRequest,
) -> Result<Allocation, AllocationError> {
    if let Some(scope) = view.topology().scope_named(&request.scope)
        && let Some(device) = &request.device
        && let Some(mapping) = view.device(device).filter(|mapping| mapping.scope == Some(scope.no))
    {
        let request = &view.topology().canonical_request(request);
        return Allocator { view, request, scope }.allocate_existing(device.clone(), &mapping);
    }
    allocate(view, request)
}

struct Allocator<'a, V> {
    view: &'a V,
    request: &'a AllocationRequest,
    scope: &'a Scope,
}

impl<V: View> Allocator<'_, V> {
    fn allocate_existing(&self, device: DeviceId, mapping: &Mapping) -> Result<Allocation, AllocationError> {
        let name = |no| self.view.topology().hub(no).map(|hub| hub.name.clone());
        let is_linked = |hub: &HubName| self.request.linked_hubs.contains(hub);
        // DPS could enable a revoked device at any other hub.
        if mapping.status == Status::Disabled
            && let Some(hub) = self.last_hub(mapping)
        {
            if is_linked(&hub) {
                return Ok(Allocation::Existing { device, hub });
            }
            let drift = self.build_drift(DriftClass::HubNotLinked, Some(mapping));
            return Err(AllocationError::HubNotLinked { device, hub, drift });
        }
        let topology = self.view.topology();
        let stored = mapping.hub.and_then(|no| topology.hub(no));
        let is_open = stored.is_some_and(|hub| topology.accepts_new_devices(hub) && is_linked(&hub.name));
        if mapping.is_retired() && mapping.member.is_none() && !is_open {
            return self.place(device, Some(mapping));
        }
        let destination = self.view.migrations().hub_to_register_at(mapping);
        let Some(hub) = destination.and_then(name) else { return self.place(device, Some(mapping)) };
        if is_linked(&hub) {
            return Ok(match self.instruct_step(&device, mapping, destination) {
                Some(step) => {
                    let fallback = mapping.hub.and_then(name).filter(is_linked);
                    Allocation::Instruct { device, step: Box::new(step), fallback }
                }
                None if mapping.is_retired() => {
                    let assign = Assign { origin: mapping.origin, ..self.enrolling(device, Some(mapping)) };
                    Allocation::Place { hub, assign: Box::new(assign) }
                }
                None => Allocation::Existing { device, hub },
            });
        }
        let mut drift = self.build_drift(DriftClass::HubNotLinked, Some(mapping));
        drift.ours.hub = Some(hub.clone());
        match mapping.hub.and_then(name).filter(is_linked).or_else(|| self.current_hub()) {
            Some(hub) => Ok(Allocation::KeepCurrent { device, hub, drift }),
            None => Err(AllocationError::HubNotLinked { device, hub, drift }),
        }
    }

    /// Returns the hub at which a mapped device was last seen. A cut-over changes the mapping before the device moves.
    fn last_hub(&self, mapping: &Mapping) -> Option<HubName> {
        let no = match mapping.member {
            Some(member) if !member.is_settled => member.source,
            _ => mapping.hub?,
        };
        let mapped = self.view.topology().hub(no)?;
        Some(self.request.current_hub.clone().unwrap_or_else(|| mapped.name.clone()))
    }

    /// Returns the device's current hub if DPS offers it. This is the last resort whatever the hub's state in the
    /// topology, because a refusal fails the registration and takes a working device offline.
    fn current_hub(&self) -> Option<HubName> {
        self.request.current_hub.clone().filter(|hub| self.request.linked_hubs.contains(hub))
    }

    /// Places a device that has no hub in the directory. If no hub accepts it, it stays on its current one.
    fn place(&self, device: DeviceId, mapping: Option<&Mapping>) -> Result<Allocation, AllocationError> {
        self.choose_hub(device.clone(), mapping).or_else(|error| {
            let hub = self.current_hub().ok_or(error)?;
            let class = match self.view.topology().hub_named(&hub) {
                None => DriftClass::HubUnknown,
                Some(known) if self.scope.linked_hubs.contains(&known.no) => DriftClass::WrongHub,
                Some(_) => DriftClass::HubNotLinked,
            };
            Ok(Allocation::KeepCurrent { device, hub, drift: self.build_drift(class, mapping) })
        })
    }

    /// Returns the step that marks a member as instructed, if one is needed before sending it to
    /// `destination`.
    fn instruct_step(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        destination: Option<HubNo>,
    ) -> Option<MigrationStep> {
        let member =
            mapping.member.filter(|member| !member.is_instructed && destination == Some(member.target))?;
        // A flipped member counts too, so that a rollback nudges it.
        if mapping.hub == destination && MoveState::pending(self.view.migrations(), mapping).is_none() {
            return None;
        }
        let members = vec![(device.clone(), mapping.epoch)];
        let update = MemberUpdate { event: MemberEvent::Instructed, evidence: EvidenceSource::Hook, members };
        Some(MigrationStep {
            migration: member.migration,
            expected: None,
            action: MigrationAction::UpdateMembers(update),
        })
    }

    fn choose_hub(&self, device: DeviceId, mapping: Option<&Mapping>) -> Result<Allocation, AllocationError> {
        let request = self.request;
        let topology = self.view.topology();
        let linked: Vec<HubNo> = request
            .linked_hubs
            .iter()
            .filter_map(|name| topology.hub_named(name))
            .map(|hub| hub.no)
            .filter(|no| self.scope.linked_hubs.contains(no))
            .collect();
        if linked.is_empty() {
            let hubs: Vec<&str> =
                request.linked_hubs.iter().take(ERROR_HUBS_MAX).map(HubName::as_str).collect();
            let drift = self.build_drift(DriftClass::HubUnknown, mapping);
            return Err(AllocationError::HubsUnknown { device, hubs: hubs.join(", "), drift });
        }
        let placement = PlacementRequest {
            seats: 1,
            stamp_labels: request.stamp_labels.clone(),
            scope: Some(self.scope.name.clone()),
        };
        let mut candidates = suggest(self.view, &placement).unwrap_or_default();
        candidates.retain(|candidate| linked.contains(&candidate.hub));
        let current =
            request.current_hub.as_ref().and_then(|name| topology.hub_named(name)).map(|hub| hub.no);
        let chosen = if candidates.iter().any(|candidate| Some(candidate.hub) == current) {
            // A move would lose the messages queued at the current hub, and could enable a revoked device.
            current
        } else if let Some(requested) = &request.route {
            let route = requested.resolve(topology)?;
            let hub = route::choose(self.view, route, &self.scope.name, &candidates);
            Some(hub.ok_or_else(|| AllocationError::RouteFull {
                device: device.clone(),
                route: route.key.clone(),
            })?)
        } else {
            candidates.first().map(|best| best.hub)
        };
        let Some(hub) = chosen.and_then(|no| topology.hub(no)) else {
            return Err(AllocationError::NoCapacity { device });
        };
        let labels = self.missing_labels(mapping);
        let merge_labels = labels.is_some() && mapping.is_some();
        let assign =
            Assign { hub: Some(hub.name.clone()), labels, merge_labels, ..self.enrolling(device, mapping) };
        Ok(Allocation::Place { hub: hub.name.clone(), assign: Box::new(assign) })
    }

    /// Returns the requested labels whose keys the device lacks, if there are any.
    fn missing_labels(&self, mapping: Option<&Mapping>) -> Option<Labels> {
        let stored = mapping.and_then(|mapping| self.view.label_set(mapping.labels));
        let missing = self
            .request
            .device_labels
            .iter()
            .filter(|(key, _)| stored.is_none_or(|stored| stored.get(key).is_none()));
        Labels::parse(missing).ok().filter(|labels| !labels.is_empty())
    }

    /// Returns the command that records a registration in progress. It keeps the mapped hub.
    fn enrolling(&self, device: DeviceId, mapping: Option<&Mapping>) -> Assign {
        let has_registration = mapping.is_some_and(|m| m.registration != Registration::None);
        Assign {
            device,
            hub: None,
            status: Some(Status::Enrolling),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: Some(self.scope.name.clone()),
            registration: (!has_registration).then(|| self.request.registration.clone()),
            precondition: mapping.map_or(Precondition::Absent, |m| Precondition::Epoch(m.epoch)),
            origin: Origin::Placed,
            evidence: EvidenceSource::Hook,
        }
    }

    fn duplicate_error(&self, device: DeviceId, mapping: &Mapping) -> AllocationError {
        AllocationError::Duplicate { device, drift: self.build_drift(DriftClass::Duplicate, Some(mapping)) }
    }

    fn build_drift(&self, class: DriftClass, mapping: Option<&Mapping>) -> Box<Drift> {
        let hub = mapping.and_then(|m| m.hub).and_then(|no| self.view.topology().hub(no));
        let ours = DriftSide { hub: hub.map(|hub| hub.name.clone()), status: mapping.map(|m| m.status) };
        // Azure's side is the current hub, or else the first linked hub.
        let hub = self.request.current_hub.as_ref().or(self.request.linked_hubs.first());
        let theirs = DriftSide { hub: hub.cloned(), status: Some(Status::Enrolling) };
        Box::new(Drift { class, ours, theirs })
    }
}
