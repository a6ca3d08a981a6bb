//! `FollowService`: runs the lookups and reports of an operation. The caller waits, so the node keeps no state.

mod operation;

use berth_core::DeviceId;
use berth_edge::call_log;
use berth_proto::convert::parse_enum;
use berth_proto::error::ApiError;
use berth_proto::v1::follow_response::Next;
use berth_proto::v1::follow_service_server::FollowService;
use berth_proto::v1::lookup_request::Device;
use berth_proto::v1::{FollowRequest, FollowResponse, LookupRequest, LookupResult, lookup_response};
use berth_store::machine::Snapshot;
use tonic::{Request, Response, Status};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::operation::Operation;
use super::Api;
use super::lookup::OnDoubt;

#[tonic::async_trait]
impl FollowService for Api {
    async fn follow(&self, request: Request<FollowRequest>) -> Result<Response<FollowResponse>, Status> {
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
        let found = self.current_hub(&request.device_id).await?;
        let mut operation = Operation::new(self.subject(&self.directory.newest(), &request.device_id));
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
        let subject = self.subject(&self.directory.barrier().await?.snapshot, device);
        let mut operation = Operation::from_token(&request.token, subject)?;
        operation.observe(observation, self.directory.now())?;
        let next = match self.next_step(device, &mut operation).await {
            Err(ApiError::NoHub { kind, .. }) => operation.after_no_hub(kind, self.directory.now()),
            next => next?,
        };
        if let Next::Call(found) = &next {
            call_log::note_hub(&found.hub);
        }
        Ok(operation.into_response(next))
    }

    async fn next_step(&self, device: &str, operation: &mut Operation) -> Result<Next, ApiError> {
        if operation.has_waited()
            && let Some(next) = operation.after_lookup(self.current_hub(device).await?, self.directory.now())
        {
            return Ok(next);
        }
        let report = self.handle_report(operation.report_request(device)).await?;
        Ok(operation.after_report(report, self.directory.now()))
    }

    async fn current_hub(&self, device: &str) -> Result<LookupResult, ApiError> {
        let request = LookupRequest { device: Some(Device::DeviceId(device.to_owned())), consistency: None };
        match self.look_up(request, OnDoubt::Fail, |_, _| ()).await?.result {
            Some(lookup_response::Result::Found(found)) => Ok(found),
            _ => Err(ApiError::NoQuorum { cause: "the lookup was not confirmed".to_owned() }),
        }
    }

    /// Returns the hash that ties a token to one device of this cluster.
    fn subject(&self, snapshot: &Snapshot, device: &str) -> u64 {
        let token = self.directory.token(snapshot, snapshot.revision());
        let (high, low) = token.map(|token| token.cluster.as_u64_pair()).unwrap_or_default();
        xxh3_64_with_seed(device.as_bytes(), high ^ low)
    }
}
