//! `TopologyService`: stamps, hubs, scopes, routes and their capacity.

mod capacity;
pub mod pages;
mod stored;

use std::collections::BTreeMap;

use berth_azure::CredentialRef;
use berth_consensus::directory::data_loss;
use berth_core::secret::{looks_secret, redact};
use berth_core::{
    Command, HubName, HubPatch, ObjectKind, ObjectPatch, ObjectPrecondition, ObjectRef, Outcome, PlaceState,
    Rejection, Revision, RouteKey, ScopeName, StampName, StampPatch, TopologyEdit,
};
use berth_proto::convert::{
    Consistency, ExpectedPatch, change_message, desired_edit_with_routing, hub_message, hub_update, new_hub,
    new_route, new_scope, new_stamp, route_message, route_update, routing_messages, scope_message,
    scope_update, stamp_message, stamp_update, state_from, state_message, warning_message,
};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::set_state_request::Target;
use berth_store::machine::Snapshot;
use tonic::{Request, Response, Status};

use self::pages::{PAGE_SIZE_MAX, page, page_size};
use super::common::{WriteContext, request_actor, unexpected_outcome};
use super::{Api, names};

/// Splits a write request into its message and its [`WriteContext`].
macro_rules! parse_write {
    ($request:ident) => {{
        let actor = request_actor(&$request);
        let request = $request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        (request, write)
    }};
}

/// The handlers of `TopologyService`.
impl Api {
    pub(super) async fn create_stamp(
        &self,
        request: Request<v1::CreateStampRequest>,
    ) -> Result<Response<v1::CreateStampResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = request.stamp.as_ref().map(|stamp| stamp.name.clone()).unwrap_or_default();
        let header = self.patch(&write, new_stamp(request.stamp)?).await?;
        let stamp = self.read_back(&write, |snapshot| stored::stamp(snapshot, &name));
        Ok(Response::new(v1::CreateStampResponse { header: Some(header), stamp }))
    }

    pub(super) async fn get_stamp(
        &self,
        request: Request<v1::GetStampRequest>,
    ) -> Result<Response<v1::GetStampResponse>, Status> {
        let request = request.into_inner();
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| stored::stamp(snapshot, &request.name);
        let (fresh, stamp) = self.directory.find(consistency, find).await?;
        Ok(Response::new(v1::GetStampResponse { header: Some(self.header(&fresh)), stamp: Some(stamp) }))
    }

    pub(super) async fn list_stamps(
        &self,
        request: Request<v1::ListStampsRequest>,
    ) -> Result<Response<v1::ListStampsResponse>, Status> {
        let request = request.into_inner();
        let fresh = self.directory.read(Consistency::from_message(request.consistency.as_ref())?).await?;
        let all = fresh.snapshot.topology().stamps().map(|stamp| (stamp.name.as_str(), stamp));
        let (stamps, next_page_token) =
            page(all, request.page_size, &request.page_token, |_| true, stamp_message)?;
        Ok(Response::new(v1::ListStampsResponse {
            header: Some(self.header(&fresh)),
            stamps,
            next_page_token,
        }))
    }

    pub(super) async fn update_stamp(
        &self,
        request: Request<v1::UpdateStampRequest>,
    ) -> Result<Response<v1::UpdateStampResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = request.stamp.as_ref().map(|stamp| stamp.name.clone()).unwrap_or_default();
        let patch = stamp_update(request.stamp, request.update_mask, request.expected_revision)?;
        let header = self.patch(&write, patch).await?;
        let stamp = self.read_back(&write, |snapshot| stored::stamp(snapshot, &name));
        Ok(Response::new(v1::UpdateStampResponse { header: Some(header), stamp }))
    }

    pub(super) async fn delete_stamp(
        &self,
        request: Request<v1::DeleteStampRequest>,
    ) -> Result<Response<v1::DeleteStampResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = StampName::parse(&request.name).map_err(|error| ApiError::invalid("name", error))?;
        let header = self.delete(&write, request.expected_revision, ObjectRef::Stamp(name)).await?;
        Ok(Response::new(v1::DeleteStampResponse { header: Some(header) }))
    }

    pub(super) async fn create_hub(
        &self,
        request: Request<v1::CreateHubRequest>,
    ) -> Result<Response<v1::CreateHubResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = request.hub.as_ref().map(|hub| hub.name.clone()).unwrap_or_default();
        let header = self.patch(&write, new_hub(request.hub)?).await?;
        let (hub, routing) = self.read_back(&write, |snapshot| stored::hub(snapshot, &name)).unzip();
        Ok(Response::new(v1::CreateHubResponse {
            header: Some(header),
            hub,
            routing: routing.unwrap_or_default(),
        }))
    }

    pub(super) async fn get_hub(
        &self,
        request: Request<v1::GetHubRequest>,
    ) -> Result<Response<v1::GetHubResponse>, Status> {
        let request = request.into_inner();
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| stored::hub(snapshot, &request.name);
        let (fresh, (hub, routing)) = self.directory.find(consistency, find).await?;
        Ok(Response::new(v1::GetHubResponse { header: Some(self.header(&fresh)), hub: Some(hub), routing }))
    }

    pub(super) async fn list_hubs(
        &self,
        request: Request<v1::ListHubsRequest>,
    ) -> Result<Response<v1::ListHubsResponse>, Status> {
        let request = request.into_inner();
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| optional_stamp(snapshot, &request.stamp);
        let (fresh, stamp) = self.directory.find(consistency, find).await?;
        let topology = fresh.snapshot.topology();
        let all = topology.hubs().map(|hub| (hub.name.as_str(), hub));
        let (hubs, next_page_token) = page(
            all,
            request.page_size,
            &request.page_token,
            |hub| stamp.is_none_or(|stamp| hub.stamp == stamp),
            |hub| hub_message(topology, hub),
        )?;
        let routing = routing_messages(topology, hubs.iter().map(|hub| &hub.name));
        Ok(Response::new(v1::ListHubsResponse {
            header: Some(self.header(&fresh)),
            hubs,
            next_page_token,
            routing,
        }))
    }

    pub(super) async fn update_hub(
        &self,
        request: Request<v1::UpdateHubRequest>,
    ) -> Result<Response<v1::UpdateHubResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = request.hub.as_ref().map(|hub| hub.name.clone()).unwrap_or_default();
        let patch = hub_update(request.hub, request.update_mask, request.expected_revision)?;
        let header = self.patch(&write, patch).await?;
        let (hub, routing) = self.read_back(&write, |snapshot| stored::hub(snapshot, &name)).unzip();
        Ok(Response::new(v1::UpdateHubResponse {
            header: Some(header),
            hub,
            routing: routing.unwrap_or_default(),
        }))
    }

    pub(super) async fn delete_hub(
        &self,
        request: Request<v1::DeleteHubRequest>,
    ) -> Result<Response<v1::DeleteHubResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = HubName::parse(&request.name).map_err(|error| ApiError::invalid("name", error))?;
        if looks_secret(&request.name) {
            stored::hub(&self.directory.newest(), &request.name)?;
        }
        let header = self.delete(&write, request.expected_revision, ObjectRef::Hub(name)).await?;
        Ok(Response::new(v1::DeleteHubResponse { header: Some(header) }))
    }

    pub(super) async fn create_scope(
        &self,
        request: Request<v1::CreateScopeRequest>,
    ) -> Result<Response<v1::CreateScopeResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = request.scope.as_ref().map(|scope| scope.name.clone()).unwrap_or_default();
        let header = self.patch(&write, new_scope(request.scope, request.disable_read_through)?).await?;
        let scope = self.read_back(&write, |snapshot| stored::scope(snapshot, &name));
        Ok(Response::new(v1::CreateScopeResponse { header: Some(header), scope }))
    }

    pub(super) async fn get_scope(
        &self,
        request: Request<v1::GetScopeRequest>,
    ) -> Result<Response<v1::GetScopeResponse>, Status> {
        let request = request.into_inner();
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| stored::scope(snapshot, &request.name);
        let (fresh, scope) = self.directory.find(consistency, find).await?;
        Ok(Response::new(v1::GetScopeResponse { header: Some(self.header(&fresh)), scope: Some(scope) }))
    }

    pub(super) async fn list_scopes(
        &self,
        request: Request<v1::ListScopesRequest>,
    ) -> Result<Response<v1::ListScopesResponse>, Status> {
        let request = request.into_inner();
        let fresh = self.directory.read(Consistency::from_message(request.consistency.as_ref())?).await?;
        let topology = fresh.snapshot.topology();
        let all = topology.scopes().map(|scope| (scope.name.as_str(), scope));
        let message = |scope: &berth_core::Scope| scope_message(topology, scope);
        let (scopes, next_page_token) = page(all, request.page_size, &request.page_token, |_| true, message)?;
        Ok(Response::new(v1::ListScopesResponse {
            header: Some(self.header(&fresh)),
            scopes,
            next_page_token,
        }))
    }

    pub(super) async fn update_scope(
        &self,
        request: Request<v1::UpdateScopeRequest>,
    ) -> Result<Response<v1::UpdateScopeResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = request.scope.as_ref().map(|scope| scope.name.clone()).unwrap_or_default();
        let patch = scope_update(request.scope, request.update_mask, request.expected_revision)?;
        let header = self.patch(&write, patch).await?;
        let scope = self.read_back(&write, |snapshot| stored::scope(snapshot, &name));
        Ok(Response::new(v1::UpdateScopeResponse { header: Some(header), scope }))
    }

    pub(super) async fn delete_scope(
        &self,
        request: Request<v1::DeleteScopeRequest>,
    ) -> Result<Response<v1::DeleteScopeResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = ScopeName::parse(&request.name).map_err(|error| ApiError::invalid("name", error))?;
        let header = self.delete(&write, request.expected_revision, ObjectRef::Scope(name)).await?;
        Ok(Response::new(v1::DeleteScopeResponse { header: Some(header) }))
    }

    pub(super) async fn create_route(
        &self,
        request: Request<v1::CreateRouteRequest>,
    ) -> Result<Response<v1::CreateRouteResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = request.route.as_ref().map(|route| route.key.clone()).unwrap_or_default();
        let header = self.patch(&write, new_route(request.route)?).await?;
        let route = self.read_back(&write, |snapshot| stored::route(snapshot, &name));
        Ok(Response::new(v1::CreateRouteResponse { header: Some(header), route }))
    }

    pub(super) async fn get_route(
        &self,
        request: Request<v1::GetRouteRequest>,
    ) -> Result<Response<v1::GetRouteResponse>, Status> {
        let request = request.into_inner();
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| stored::route(snapshot, &request.key);
        let (fresh, route) = self.directory.find(consistency, find).await?;
        Ok(Response::new(v1::GetRouteResponse { header: Some(self.header(&fresh)), route: Some(route) }))
    }

    pub(super) async fn list_routes(
        &self,
        request: Request<v1::ListRoutesRequest>,
    ) -> Result<Response<v1::ListRoutesResponse>, Status> {
        let request = request.into_inner();
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| optional_stamp(snapshot, &request.stamp);
        let (fresh, stamp) = self.directory.find(consistency, find).await?;
        let topology = fresh.snapshot.topology();
        let all = topology.routes().map(|route| (route.key.as_str(), route));
        let (routes, next_page_token) = page(
            all,
            request.page_size,
            &request.page_token,
            |route| stamp.is_none_or(|stamp| route.stamp == stamp),
            |route| route_message(topology, route),
        )?;
        Ok(Response::new(v1::ListRoutesResponse {
            header: Some(self.header(&fresh)),
            routes,
            next_page_token,
        }))
    }

    pub(super) async fn update_route(
        &self,
        request: Request<v1::UpdateRouteRequest>,
    ) -> Result<Response<v1::UpdateRouteResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = request.route.as_ref().map(|route| route.key.clone()).unwrap_or_default();
        let patch = route_update(request.route, request.update_mask, request.expected_revision)?;
        let header = self.patch(&write, patch).await?;
        let route = self.read_back(&write, |snapshot| stored::route(snapshot, &name));
        Ok(Response::new(v1::UpdateRouteResponse { header: Some(header), route }))
    }

    pub(super) async fn delete_route(
        &self,
        request: Request<v1::DeleteRouteRequest>,
    ) -> Result<Response<v1::DeleteRouteResponse>, Status> {
        let (request, write) = parse_write!(request);
        let name = RouteKey::parse(&request.key).map_err(|error| ApiError::invalid("key", error))?;
        // The check before the proposal sees only lower case, in which a secret is harder to recognize.
        if looks_secret(&request.key) {
            stored::route(&self.directory.newest(), &request.key)?;
        }
        let header = self.delete(&write, request.expected_revision, ObjectRef::Route(name)).await?;
        Ok(Response::new(v1::DeleteRouteResponse { header: Some(header) }))
    }

    pub(super) async fn apply(
        &self,
        request: Request<v1::ApplyRequest>,
    ) -> Result<Response<v1::ApplyResponse>, Status> {
        let actor = request_actor(&request);
        Ok(Response::new(self.apply_topology(actor, request.into_inner(), BTreeMap::new()).await?))
    }

    pub(super) async fn set_state(
        &self,
        request: Request<v1::SetStateRequest>,
    ) -> Result<Response<v1::SetStateResponse>, Status> {
        let (request, write) = parse_write!(request);
        let state = state_from(request.state).map_err(|problem| ApiError::invalid("state", problem))?;
        let state = state.ok_or_else(|| {
            ApiError::invalid("state", "is missing; use ACTIVE, CORDONED, DRAINING or OFFLINE")
        })?;
        let edit = single_edit((ObjectPrecondition::Present, state_patch(request.target, state)?));
        let (header, outcome) = self.execute(&write, Command::Topology(edit)).await?;
        let Outcome::TopologyEdited { diff, .. } = &outcome else {
            return Err(unexpected_outcome(&outcome).into());
        };
        let (state, changed) = (state_message(state) as i32, !diff.is_empty());
        Ok(Response::new(v1::SetStateResponse { header: Some(header), state, changed }))
    }

    pub(super) async fn get_capacity(
        &self,
        request: Request<v1::GetCapacityRequest>,
    ) -> Result<Response<v1::GetCapacityResponse>, Status> {
        let request = request.into_inner();
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let after = capacity::CapacityCursor::from_token(&request.page_token)?;
        let size = page_size(request.page_size, (PAGE_SIZE_MAX, PAGE_SIZE_MAX))? as usize;
        let find = |snapshot: &Snapshot| optional_stamp(snapshot, &request.stamp);
        let (fresh, stamp) = self.directory.find(consistency, find).await?;
        let query = capacity::CapacityQuery { stamp, after, size };
        let (stamps, hubs, next_page_token) =
            fresh.snapshot.view(query).map_err(|damage| data_loss(&damage))?;
        let header = Some(self.header(&fresh));
        Ok(Response::new(v1::GetCapacityResponse { header, stamps, hubs, next_page_token }))
    }

    pub(super) async fn suggest_placement(
        &self,
        request: Request<v1::SuggestPlacementRequest>,
    ) -> Result<Response<v1::SuggestPlacementResponse>, Status> {
        let request = request.into_inner();
        let placement = capacity::parse_placement(&request)?;
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| {
            let result = snapshot
                .view(capacity::PlacementQuery { placement: &placement })
                .map_err(|damage| data_loss(&damage))?;
            result.map_err(ApiError::from)
        };
        let (fresh, placements) = self.directory.find(consistency, find).await?;
        Ok(Response::new(v1::SuggestPlacementResponse { header: Some(self.header(&fresh)), placements }))
    }
}

impl Api {
    pub(super) async fn apply_topology(
        &self,
        actor: String,
        request: v1::ApplyRequest,
        routing: BTreeMap<String, v1::Routing>,
    ) -> Result<v1::ApplyResponse, ApiError> {
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let edit = desired_edit_with_routing(request.desired, routing, request.prune)?;
        edit.patches.iter().try_for_each(|(_, patch)| self.check_credential(patch))?;
        let (header, outcome) = self.execute(&write, Command::Topology(edit)).await?;
        let Outcome::TopologyEdited { diff, over_capacity, .. } = &outcome else {
            return Err(unexpected_outcome(&outcome));
        };
        Ok(v1::ApplyResponse {
            header: Some(header),
            changes: diff.iter().map(change_message).collect(),
            warnings: over_capacity.iter().map(warning_message).collect(),
        })
    }

    async fn patch(
        &self,
        write: &WriteContext,
        patch: ExpectedPatch,
    ) -> Result<v1::ResponseHeader, ApiError> {
        self.check_credential(&patch.1)?;
        self.execute(write, Command::Topology(single_edit(patch))).await.map(|(header, _)| header)
    }

    /// Refuses a credential reference that this node would not use. A scope may keep the one that it has.
    fn check_credential(&self, patch: &ObjectPatch) -> Result<(), ApiError> {
        let ObjectPatch::Scope(scope) = patch else { return Ok(()) };
        let Some(text) = scope.credential_ref.as_deref().filter(|text| !text.is_empty()) else {
            return Ok(());
        };
        let snapshot = self.directory.newest();
        if snapshot.topology().scope_named(&scope.name).is_some_and(|stored| stored.credential_ref == text) {
            return Ok(());
        }
        let problem =
            match CredentialRef::parse(text).map(|reference| self.allowed_credentials.check(&reference)) {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(problem)) => format!(
                    "credential_ref: {problem}; add it there and restart the nodes, or use another reference"
                ),
                Err(problem) => format!("credential_ref must name the source of a secret: {problem}"),
            };
        let name = redact(scope.name.as_str()).to_owned();
        Err(Rejection::Invalid { kind: ObjectKind::Scope, name, problem }.into())
    }

    async fn delete(
        &self,
        write: &WriteContext,
        revision: u64,
        object: ObjectRef,
    ) -> Result<v1::ResponseHeader, ApiError> {
        let expect = if revision == 0 {
            ObjectPrecondition::Present
        } else {
            ObjectPrecondition::At(Revision(revision))
        };
        let edit = TopologyEdit { deletes: vec![(expect, object)], ..TopologyEdit::default() };
        self.execute(write, Command::Topology(edit)).await.map(|(header, _)| header)
    }

    /// Reads an object after a write. Returns `None` after a dry run, or if the object has since been
    /// deleted.
    fn read_back<T>(
        &self,
        write: &WriteContext,
        find: impl FnOnce(&Snapshot) -> Result<T, ApiError>,
    ) -> Option<T> {
        if write.validate_only() {
            return None;
        }
        find(&self.directory.newest()).ok()
    }
}

fn single_edit(patch: ExpectedPatch) -> TopologyEdit {
    TopologyEdit { patches: vec![patch], ..TopologyEdit::default() }
}

fn state_patch(target: Option<Target>, state: PlaceState) -> Result<ObjectPatch, ApiError> {
    match target {
        Some(Target::Stamp(name)) => {
            let name = StampName::parse(&name).map_err(|error| ApiError::invalid("stamp", error))?;
            Ok(ObjectPatch::Stamp(StampPatch { state: Some(state), ..StampPatch::new(name) }))
        }
        Some(Target::Hub(name)) => {
            let name = HubName::parse(&name).map_err(|error| ApiError::invalid("hub", error))?;
            Ok(ObjectPatch::Hub(HubPatch { state: Some(state), ..HubPatch::new(name) }))
        }
        None => Err(ApiError::invalid("target", "is missing; name a stamp or a hub")),
    }
}

fn optional_stamp(snapshot: &Snapshot, text: &str) -> Result<Option<berth_core::StampNo>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let name = StampName::parse(text).map_err(|error| ApiError::invalid("stamp", error))?;
    names::stamp_no(snapshot, &name).map(Some)
}
