//! `FollowService`: runs the lookups and reports of an operation. The caller waits, so the node keeps no state.

mod operation;

use std::time::Duration;

use berth_consensus::metrics::LookupOutcome;
use berth_core::DeviceId;
use berth_edge::call_log;
use berth_proto::convert::{Consistency, parse_enum};
use berth_proto::error::ApiError;
use berth_proto::v1::follow_response::Next;
use berth_proto::v1::lookup_request::Device;
use berth_proto::v1::{FollowRequest, FollowResponse, LookupRequest, LookupResult, lookup_response};
use tonic::{Request, Response, Status};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::operation::Operation;
use super::Api;
use super::lookup::{lookup_result, parse_kind};
use super::names::{self, DeviceKey};

/// The handlers of `FollowService`.
impl Api {
    pub(super) async fn follow(
        &self,
        request: Request<FollowRequest>,
    ) -> Result<Response<FollowResponse>, Status> {
        let response = if request.get_ref().token.is_empty() {
            self.start_operation(request.get_ref()).await
        } else {
            let origin = berth_edge::access::Origin::of(&request);
            // Boxing this rare path keeps the future of a first request small.
            Box::pin(berth_edge::audit::for_report(origin, self.continue_operation(request.get_ref()))).await
        };
        response.map(Response::new).map_err(|error| self.lookup_status(error))
    }
}

impl Api {
    async fn start_operation(&self, request: &FollowRequest) -> Result<FollowResponse, ApiError> {
        if request.observation != 0 {
            return Err(ApiError::invalid(
                "observation",
                "needs a token; send the one that came with `call`",
            ));
        }
        let mut operation = Operation::new(self.subject(&request.device_id));
        operation.state(parse_kind(request.kind)?, request.accept_loss);
        let found = match self.replica_hub(request).await? {
            Some(found) => found,
            None => self.current_hub(&request.device_id).await?,
        };
        if operation.is_guarded() {
            self.hold_write(&request.device_id, &found, operation.kind()).await?;
        }
        let next = operation.call(found);
        Ok(operation.into_response(next))
    }

    async fn continue_operation(&self, request: &FollowRequest) -> Result<FollowResponse, ApiError> {
        let device = &request.device_id;
        call_log::note_device(device);
        DeviceId::parse(device).map_err(|problem| ApiError::invalid("device_id", problem))?;
        let observation = parse_enum("observation", request.observation)
            .map_err(|problem| ApiError::invalid("observation", problem))?;
        // A node that is still joining knows its cluster only after a barrier.
        if self.directory.newest().cluster().is_none() {
            self.directory.barrier().await?;
        }
        let subject = self.subject(device);
        let mut operation = Operation::from_token(&request.token, subject)?;
        operation.state(parse_kind(request.kind)?, request.accept_loss);
        operation.observe(observation, self.directory.now())?;
        let (next, problem) = match self.next_step(device, &mut operation).await {
            Err(ApiError::NoHub { kind, .. }) => {
                (operation.after_no_hub(kind, self.directory.now()), String::new())
            }
            step => step?,
        };
        // The caller repeats this request after the error, so the operation keeps its history.
        if let Next::Call(found) = &next
            && operation.is_guarded()
        {
            self.hold_write(device, found, operation.kind()).await?;
        }
        let mut response = operation.into_response(next);
        match &response.next {
            Some(Next::Call(found)) => call_log::note_hub(&found.hub),
            _ => response.problem = problem,
        }
        Ok(response)
    }

    /// Also returns the problem of the report, if it has sent one.
    async fn next_step(&self, device: &str, operation: &mut Operation) -> Result<(Next, String), ApiError> {
        if operation.has_waited()
            && let Some(next) = operation.after_lookup(self.current_hub(device).await?, self.directory.now())
        {
            return Ok((next, String::new()));
        }
        let report = self.handle_report(operation.report_request(device)).await?;
        let problem = report.problem.clone();
        Ok((operation.after_report(report, self.directory.now()), problem))
    }

    /// Returns the hub in this node's replica, if `first_step` allows that and the mapping has no move and no doubt.
    async fn replica_hub(&self, request: &FollowRequest) -> Result<Option<LookupResult>, ApiError> {
        let age_max = match Consistency::from_field("first_step", request.first_step.as_ref())? {
            Consistency::Bounded(age) => age,
            Consistency::Local => Duration::MAX,
            Consistency::Linearizable | Consistency::AtLeast(_) => return Ok(None),
        };
        // A bounded read of an old replica would run a barrier, and the linearizable lookup another.
        let Ok(fresh) = self.directory.read(Consistency::Local).await else { return Ok(None) };
        let Ok(key) = DeviceKey::device(&request.device_id) else { return Ok(None) };
        let Some(mapping) = key.find(&fresh.snapshot).ok().and_then(|entry| entry.mapping) else {
            return Ok(None);
        };
        let found = lookup_result(&fresh.snapshot, &key, &request.device_id, &mapping);
        let may_change = found.r#move.is_some() || found.doubt != 0;
        if fresh.age_bound > age_max || names::negative(Some(&mapping)).is_some() || may_change {
            return Ok(None);
        }
        call_log::note_device(&request.device_id);
        call_log::note_hub(&found.hub);
        self.directory.work().record_lookups(LookupOutcome::Hit, 1);
        Ok(Some(found))
    }

    async fn current_hub(&self, device: &str) -> Result<LookupResult, ApiError> {
        let request =
            LookupRequest { device: Some(Device::DeviceId(device.to_owned())), ..Default::default() };
        let response = self.look_up(request, |_, _| ()).await;
        match response.map_err(|failure| failure.doubt.map_or(failure.error, |doubt| *doubt))?.result {
            Some(lookup_response::Result::Found(found)) => Ok(found),
            _ => Err(ApiError::NoQuorum { cause: "the lookup was not confirmed".to_owned() }),
        }
    }

    /// Returns the hash that ties a token to one device of this cluster.
    fn subject(&self, device: &str) -> u64 {
        let cluster = self.directory.newest().cluster();
        let (high, low) = cluster.map(|cluster| cluster.id.as_u64_pair()).unwrap_or_default();
        xxh3_64_with_seed(device.as_bytes(), high ^ low)
    }
}
