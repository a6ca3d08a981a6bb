//! Chooses and commits a hub for a registering device. Followers forward the request to the leader, at most
//! one hop.

use std::fmt;

use berth_consensus::directory::{Directory, data_loss};
use berth_consensus::raft::Role;
use berth_core::allocation::{
    Allocation, AllocationError, AllocationRequest, LINKED_HUBS_MAX, RequestedRoute, allocate,
    allocate_verified,
};
use berth_core::{
    Assign, Command, DeviceId, HubName, LABELS_MAX, Labels, Outcome, Proposal, RegistrationId, Rejection,
    ScopeName, ScopeNo, View,
};
use berth_proto::error::ApiError;
use berth_proto::internal as peer;
use berth_proto::internal::AllocationRefusal;
use berth_store::machine::ViewQuery;
use futures_util::future::BoxFuture;

use super::guard::{Reads, holds_messages, member_destination};
use super::warnings;
use crate::reconciler::Reconciler;

/// Maximum attempts per allocation. An attempt is repeated if a concurrent write invalidates its decision.
const ATTEMPTS_MAX: usize = 16;
/// Actor recorded for the hook's writes.
const ACTOR: &str = "allocation hook";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubAllocation {
    pub hub: HubName,
    /// True if this call assigned the hub, false if the device already had it.
    pub placed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllocateError {
    /// No hub can be allocated to the device.
    Refused { reason: AllocationRefusal, problem: String },
    /// A transient failure. The assignment may have been committed, in which case a retry returns it.
    Failed(ApiError),
}

impl From<ApiError> for AllocateError {
    fn from(error: ApiError) -> Self {
        Self::Failed(error)
    }
}

/// Allocates hubs to registering devices.
#[derive(Clone)]
pub struct Allocator {
    directory: Directory,
    pub(super) reconciler: Reconciler,
}

impl fmt::Debug for Allocator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Allocator").field("node", self.directory.node()).finish_non_exhaustive()
    }
}

impl Allocator {
    /// `reconciler` records any drift that a request reveals.
    pub fn new(directory: Directory, reconciler: Reconciler) -> Self {
        Self { directory, reconciler }
    }

    /// Returns the device's hub, and assigns one if needed. Works on any node.
    pub async fn allocate(&self, request: &AllocationRequest) -> Result<HubAllocation, AllocateError> {
        if self.directory.role() == Role::Leader {
            return self.answer(request).await;
        }
        let call = peer::forward_request::Call::Allocate(to_message(request));
        let response = self.reconciler.forward(peer::ForwardRequest { call: Some(call) }).await?.answer;
        let Some(peer::forward_response::Answer::Allocated(allocated)) = response else {
            return Err(unavailable("unexpected response from the leader"));
        };
        match allocated.result {
            Some(peer::allocated::Result::Hub(hub)) => match HubName::parse(&hub) {
                Ok(hub) => Ok(HubAllocation { hub, placed: allocated.placed }),
                Err(error) => Err(unavailable(&format!("invalid response from the leader: {error}"))),
            },
            Some(peer::allocated::Result::Refused(refusal)) => {
                Err(AllocateError::Refused { reason: refusal.reason(), problem: refusal.problem })
            }
            None => Err(unavailable("empty response from the leader")),
        }
    }

    /// Handles a request that a follower has forwarded.
    pub fn handle_forwarded<'a>(
        &'a self,
        message: &'a peer::Allocate,
    ) -> BoxFuture<'a, Result<peer::Allocated, ApiError>> {
        Box::pin(async move {
            let (result, placed) = match self.answer(&from_message(message)?).await {
                Ok(allocated) => (peer::allocated::Result::Hub(allocated.hub.to_string()), allocated.placed),
                Err(AllocateError::Refused { reason, problem }) => {
                    let refusal = peer::AllocationRefused { reason: reason as i32, problem };
                    (peer::allocated::Result::Refused(refusal), false)
                }
                Err(AllocateError::Failed(error)) => return Err(error),
            };
            Ok(peer::Allocated { result: Some(result), placed })
        })
    }

    async fn answer(&self, request: &AllocationRequest) -> Result<HubAllocation, AllocateError> {
        self.decide(request).await.inspect(|_| self.queue_placement(request))
    }

    async fn decide(&self, request: &AllocationRequest) -> Result<HubAllocation, AllocateError> {
        let mut is_verified = false;
        let mut checked_hub = None;
        let mut reads = None;
        for _ in 0..ATTEMPTS_MAX {
            let fresh = self.directory.barrier().await?;
            if fresh.role != Role::Leader {
                return Err(ApiError::NotLeader { leader: None }.into());
            }
            if let Some(scope) = fresh.snapshot.topology().scope_named(&request.scope)
                && let Some(term) = self.reconciler.term()
            {
                term.record_hook_call(scope.no);
            }
            if let Some(hold) = fresh.snapshot.meta().azure_hold {
                return Err(ApiError::NotServing { state: hold.to_string() }.into());
            }
            if !is_verified && self.learn_from_hook(&fresh.snapshot, request).await {
                is_verified = true;
                continue;
            }
            let decision = fresh
                .snapshot
                .view(AllocationQuery { request, is_verified })
                .map_err(|damage| data_loss(&damage))?;
            // A wave may be released between two attempts, so a check holds only for its destination.
            if let Ok(Allocation::Existing { device, .. } | Allocation::Instruct { device, .. }) = &decision
                && let Some(destination) = member_destination(&fresh.snapshot, device)
                && checked_hub != Some(destination)
            {
                checked_hub = Some(destination);
                let reads = reads.get_or_insert_with(Reads::start);
                if let Some(hub) = self.held_at(&fresh.snapshot, device, destination, request, reads).await {
                    return Ok(HubAllocation { hub, placed: false });
                }
                // A rollback may have begun during that read.
                if self.directory.newest().revision() != fresh.snapshot.revision() {
                    continue;
                }
            }
            let (hub, assign) = match decision {
                Ok(Allocation::Existing { device, hub }) => {
                    self.clear_allocation_drift(&device);
                    return Ok(HubAllocation { hub, placed: false });
                }
                Ok(Allocation::KeepCurrent { device, hub, drift }) => {
                    if let Some(scope) = fresh.snapshot.topology().scope_named(&request.scope) {
                        self.record_allocation_drift(&device, &drift, scope.no);
                    }
                    return Ok(HubAllocation { hub, placed: false });
                }
                Ok(Allocation::Instruct { device, step, fallback, .. }) => {
                    // Mark the member as instructed, then decide again: the migration may have been cancelled
                    // in between.
                    let result = match (self.propose(request, Command::Migration(*step)).await, fallback) {
                        (Err(ApiError::DiskFull { .. }), Some(hub)) => {
                            return Ok(HubAllocation { hub, placed: false });
                        }
                        (result, _) => result?,
                    };
                    if let Err(rejection) = result {
                        tracing::debug!(%rejection, "migration changed during allocation; retrying");
                    }
                    // Berth holds messages only from the instruction on. One that has reached the old hub since the check
                    // would stay there, so the queue is read again.
                    if let Some(reads) = &mut reads
                        && holds_messages(&self.directory.newest(), &device)
                    {
                        reads.has_instructed = true;
                        checked_hub = None;
                    }
                    continue;
                }
                Ok(Allocation::Place { hub, assign }) => (hub, assign),
                Err(refusal) => {
                    let scope = fresh.snapshot.topology().scope_named(&request.scope);
                    return Err(self.record_refusal(&refusal, scope.map(|scope| scope.no)));
                }
            };
            let device = assign.device.clone();
            match self.commit_placement(request, *assign).await? {
                Ok(_) => {
                    self.clear_allocation_drift(&device);
                    return Ok(HubAllocation { hub, placed: true });
                }
                Err(rejection) if is_conflict(&rejection) => {
                    tracing::debug!(%rejection, "allocation conflicts with a concurrent write; retrying");
                }
                Err(rejection) => {
                    let (reason, problem) = (AllocationRefusal::Rejected, rejection.to_string());
                    return Err(AllocateError::Refused { reason, problem });
                }
            }
        }
        Err(unavailable("every allocation attempt conflicted with a concurrent write"))
    }

    /// Places the device even if its labels do not fit.
    async fn commit_placement(
        &self,
        request: &AllocationRequest,
        assign: Assign,
    ) -> Result<Result<Outcome, Rejection>, ApiError> {
        let mut result = self.propose(request, Command::Assign(assign.clone())).await?;
        if matches!(result, Err(Rejection::LabelSetsFull { .. })) {
            let unlabelled = Assign { labels: None, merge_labels: false, ..assign.clone() };
            result = self.propose(request, Command::Assign(unlabelled)).await?;
        }
        if result.is_ok() {
            warnings::check_labels(&self.directory.newest(), &assign);
        }
        Ok(result)
    }

    async fn propose(
        &self,
        request: &AllocationRequest,
        command: Command,
    ) -> Result<Result<Outcome, Rejection>, ApiError> {
        let proposal = Proposal {
            request_id: None,
            payload_hash: 0,
            actor: ACTOR.to_owned(),
            reason: format!("a device registered in scope {}", request.scope),
            command,
        };
        self.directory.try_propose(proposal).await
    }

    fn record_refusal(&self, refusal: &AllocationError, scope: Option<ScopeNo>) -> AllocateError {
        // Debug level, because the message names the device. The hook counts the outcome in its metrics.
        tracing::debug!(refused = %refusal, "no hub allocated to a registering device");
        if let (Some((device, drift)), Some(scope)) = (refusal.drift(), scope) {
            self.record_allocation_drift(device, drift, scope);
        }
        let reason = match refusal {
            AllocationError::ScopeUnknown(_) => AllocationRefusal::ScopeUnknown,
            AllocationError::HubsUnknown { .. } => AllocationRefusal::HubsUnknown,
            AllocationError::HubNotLinked { .. } => AllocationRefusal::HubNotLinked,
            AllocationError::Duplicate { .. } => AllocationRefusal::Duplicate,
            AllocationError::NoCapacity { .. } | AllocationError::RouteFull { .. } => {
                AllocationRefusal::NoRoom
            }
            AllocationError::RouteUnknown(_) | AllocationError::RouteMalformed => {
                AllocationRefusal::RouteUnknown
            }
        };
        AllocateError::Refused { reason, problem: refusal.to_string() }
    }
}

/// Runs the allocation rules on one snapshot.
struct AllocationQuery<'a> {
    request: &'a AllocationRequest,
    /// Whether the reconciler has accepted the call's registration ID.
    is_verified: bool,
}

impl ViewQuery for AllocationQuery<'_> {
    type Output = Result<Allocation, AllocationError>;

    fn run(self, view: &impl View) -> Self::Output {
        if self.is_verified { allocate_verified(view, self.request) } else { allocate(view, self.request) }
    }
}

/// True if the directory changed between the decision and its commit, so that a retry can succeed.
fn is_conflict(rejection: &Rejection) -> bool {
    matches!(
        rejection,
        Rejection::DeviceExists { .. }
            | Rejection::DeviceUnknown { .. }
            | Rejection::EpochMismatch { .. }
            | Rejection::RegistrationTaken { .. }
            | Rejection::ScopeConflict { .. }
            | Rejection::Unknown { .. }
            | Rejection::Closed { .. }
            | Rejection::Full { .. }
    )
}

fn unavailable(cause: &str) -> AllocateError {
    AllocateError::Failed(ApiError::NoQuorum { cause: cause.to_owned() })
}

fn to_message(request: &AllocationRequest) -> peer::Allocate {
    let text = |id: Option<String>| id.unwrap_or_default();
    let pairs =
        |labels: &Labels| labels.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    peer::Allocate {
        scope: request.scope.to_string(),
        registration_id: request.registration.to_string(),
        device_id: text(request.device.as_ref().map(DeviceId::to_string)),
        linked_hubs: request.linked_hubs.iter().map(HubName::to_string).collect(),
        current_hub: text(request.current_hub.as_ref().map(HubName::to_string)),
        resets_twin: request.resets_twin,
        stamp_labels: pairs(&request.stamp_labels),
        route: request.route.as_ref().map(|route| text(route.key().map(ToString::to_string))),
        device_labels: pairs(&request.device_labels),
    }
}

/// Validates a forwarded request like any other input.
fn from_message(message: &peer::Allocate) -> Result<AllocationRequest, ApiError> {
    let invalid = |field: &'static str| move |error: &dyn fmt::Display| ApiError::invalid(field, error);
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    if message.linked_hubs.is_empty() || message.linked_hubs.len() > LINKED_HUBS_MAX {
        let problem = format_args!("{} hubs; 1 to {LINKED_HUBS_MAX} are allowed", message.linked_hubs.len());
        return Err(ApiError::invalid("linked_hubs", problem));
    }
    if message.stamp_labels.len() > LABELS_MAX {
        return Err(ApiError::invalid("stamp_labels", format_args!("at most {LABELS_MAX} are allowed")));
    }
    let linked: Result<Vec<_>, _> = message.linked_hubs.iter().map(|name| HubName::parse(name)).collect();
    Ok(AllocationRequest {
        scope: ScopeName::parse(&message.scope).map_err(|e| invalid("scope")(&e))?,
        registration: RegistrationId::parse(&message.registration_id)
            .map_err(|e| invalid("registration_id")(&e))?,
        device: non_empty(&message.device_id)
            .map(|id| DeviceId::parse(&id))
            .transpose()
            .map_err(|e| invalid("device_id")(&e))?,
        linked_hubs: linked.map_err(|e| invalid("linked_hubs")(&e))?,
        current_hub: non_empty(&message.current_hub)
            .map(|name| HubName::parse(&name))
            .transpose()
            .map_err(|e| invalid("current_hub")(&e))?,
        resets_twin: message.resets_twin,
        stamp_labels: Labels::parse(&message.stamp_labels).map_err(|e| invalid("stamp_labels")(&e))?,
        route: message.route.as_deref().map(RequestedRoute::parse),
        device_labels: Labels::parse(&message.device_labels).map_err(|e| invalid("device_labels")(&e))?,
    })
}
