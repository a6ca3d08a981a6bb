//! An app that invokes methods through `Follow`, as the gRPC guide does. Its caller decides how time passes.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_azure::hub::{self, MethodCall};
use berth_client::{HubFailure as _, HubFailureKind};
use berth_emulator::Clock as _;
use berth_proto::v1::follow_response::Next;
use berth_proto::v1::follow_service_client::FollowServiceClient;
use berth_proto::v1::{Consistency, FollowRequest, HubObservation, OperationKind};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::bed::{AzureBed, device};

/// The end of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Success,
    Temporary,
    Offline,
    /// A final answer that the device is missing or disabled.
    NotFound,
}

pub struct Operation {
    client: FollowServiceClient<Channel>,
    request: FollowRequest,
    /// The meaning of a final stop.
    last_failure: Answer,
    /// The sum of the waits that `Follow` has asked for.
    pub waited: Duration,
    pub hub_calls: u32,
    pub end: Option<Answer>,
}

impl Operation {
    pub fn new(bed: &AzureBed, id: &str) -> Self {
        Self::over(bed.node.channel(), id)
    }

    pub fn over(channel: Channel, id: &str) -> Self {
        let request = FollowRequest {
            device_id: id.to_owned(),
            kind: OperationKind::Method.into(),
            ..Default::default()
        };
        Self {
            client: FollowServiceClient::new(channel),
            request,
            last_failure: Answer::Temporary,
            waited: Duration::ZERO,
            hub_calls: 0,
            end: None,
        }
    }

    /// Delays the first request.
    pub fn after(self, waited: Duration) -> Self {
        Self { waited, ..self }
    }

    /// An operation that has not ended has reached its deadline.
    pub fn answer(&self) -> Answer {
        self.end.unwrap_or(Answer::Temporary)
    }

    /// Continues at another node.
    pub fn switch_to(&mut self, channel: Channel) {
        self.client = FollowServiceClient::new(channel);
    }

    pub fn set_first_step(&mut self, consistency: Option<Consistency>) {
        self.request.first_step = consistency;
    }

    /// Sends one request, and calls the hub that it names.
    pub async fn step(&mut self, bed: &AzureBed) {
        self.try_step(&bed.hubs).await.unwrap();
    }

    /// Like [`Self::step`], but returns an error that the app does not expect of a reachable node.
    pub async fn try_step(&mut self, hubs: &BTreeMap<&str, hub::Service>) -> Result<(), Status> {
        let response = match self.client.follow(self.request.clone()).await {
            Ok(response) => response.into_inner(),
            Err(status) => {
                match status.code() {
                    Code::Unavailable | Code::ResourceExhausted => self.waited += Duration::from_secs(1),
                    Code::NotFound | Code::FailedPrecondition => self.end = Some(Answer::NotFound),
                    _ => return Err(status),
                }
                return Ok(());
            }
        };
        self.request.token = response.token;
        self.request.set_observation(HubObservation::Unspecified);
        match response.next.unwrap() {
            Next::Call(found) => self.call(&hubs[found.hub.as_str()]).await,
            Next::WaitMs(ms) => self.waited += Duration::from_millis(ms.into()),
            Next::Stop(stop) if stop.temporary => self.end = Some(Answer::Temporary),
            _ => self.end = Some(self.last_failure),
        }
        Ok(())
    }

    async fn call(&mut self, hub: &hub::Service) {
        self.hub_calls += 1;
        let result = hub.attempts(1).invoke(&device(&self.request.device_id), &MethodCall::new("ping")).await;
        match result.map_err(|error| error.seen()) {
            Ok(_) => self.end = Some(Answer::Success),
            Err(HubFailureKind::NotFound) => self.observe(HubObservation::NotFound, Answer::NotFound),
            Err(HubFailureKind::Offline) => self.observe(HubObservation::Offline, Answer::Offline),
            Err(_) => self.end = Some(Answer::Temporary),
        }
    }

    fn observe(&mut self, observation: HubObservation, meaning: Answer) {
        self.request.set_observation(observation);
        self.last_failure = meaning;
    }
}

impl AzureBed {
    /// Runs operations side by side, until each has ended or would wait for over `seconds`. Waits advance the clock.
    pub async fn drive(&self, operations: &mut [Operation], seconds: u64) {
        let mut passed = Duration::ZERO;
        let is_open = |operation: &&mut Operation| {
            operation.end.is_none() && operation.waited <= Duration::from_secs(seconds)
        };
        while let Some(operation) =
            operations.iter_mut().filter(is_open).min_by_key(|operation| operation.waited)
        {
            self.clock.advance(operation.waited - passed);
            passed = operation.waited;
            operation.step(self).await;
        }
    }

    pub async fn invoke_within(&self, id: &str, seconds: u64) -> Operation {
        let mut operation = Operation::new(self, id);
        self.drive(std::slice::from_mut(&mut operation), seconds).await;
        operation
    }
}
