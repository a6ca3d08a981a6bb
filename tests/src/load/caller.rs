//! Calls to specific nodes. Writes and lookups are not retried or redirected, so tests see each node's
//! response.

use std::net::SocketAddr;
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_proto::v1::topology_service_client::TopologyServiceClient;
use tonic::transport::{Channel, Endpoint};

use super::DEVICES;
use crate::azure;
use crate::history::{Device, Hub, NO_HUB, ObservedMapping};
use crate::process::{admin_channel, eventually};

/// Short, so that a paused node does not block its callers.
const CALL_TIMEOUT: Duration = Duration::from_millis(900);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// The result of one attempt to write.
#[derive(Debug)]
pub enum WriteAttempt {
    /// Applied at this revision.
    Done(u64),
    /// Rejected without effect.
    Refused,
    /// This node cannot accept the write. Holds the leader's index, if known.
    NotLeader(Option<usize>),
    /// The write may or may not take effect.
    Unknown,
}

/// Consistency levels.
pub mod read_at {
    use berth_proto::v1::{Consistency, Linearizable, Local, consistency::Level};

    pub fn linearizable() -> Consistency {
        Consistency { level: Some(Level::Linearizable(Linearizable {})) }
    }

    pub fn local() -> Consistency {
        Consistency { level: Some(Level::Local(Local {})) }
    }
}

/// Connections to every node.
pub struct Caller {
    endpoints: Vec<SocketAddr>,
    channels: Vec<Channel>,
}

pub fn device_id(device: Device) -> String {
    match device.checked_sub(DEVICES) {
        None => format!("device-{device:04}"),
        Some(index) => azure::device(index.into()),
    }
}

pub fn hub_name(hub: Hub) -> String {
    format!("hub-{hub}.example.net")
}

pub fn hub_number(name: &str) -> Option<Hub> {
    name.strip_prefix("hub-")?.strip_suffix(".example.net")?.parse().ok()
}

pub(super) fn observed_mapping(found: &v1::LookupResult) -> Option<ObservedMapping> {
    Some(ObservedMapping { hub: hub_number(&found.hub)?, epoch: found.epoch, revision: found.revision })
}

impl Caller {
    /// Connects to each endpoint when it is first used.
    pub fn new(endpoints: &[SocketAddr]) -> Self {
        let channel = |addr: &SocketAddr| {
            let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address is a URI");
            admin_channel(&endpoint.timeout(CALL_TIMEOUT).connect_timeout(CONNECT_TIMEOUT), *addr)
        };
        Self { endpoints: endpoints.to_vec(), channels: endpoints.iter().map(channel).collect() }
    }

    /// Creates one stamp with `count` hubs.
    pub async fn create_hubs(&self, count: u32) {
        let stamp = v1::DesiredStamp { name: "load".to_owned(), ..Default::default() };
        let hubs = (0..count).map(|hub| v1::DesiredHub {
            name: hub_name(hub),
            stamp: Some("load".to_owned()),
            ..Default::default()
        });
        self.apply(v1::DesiredTopology { stamps: vec![stamp], hubs: hubs.collect(), ..Default::default() })
            .await;
    }

    /// Applies a topology. Tries the nodes in turn until one succeeds.
    pub(super) async fn apply(&self, desired: v1::DesiredTopology) {
        let request = v1::ApplyRequest {
            request_id: uuid::Uuid::now_v7().to_string(),
            reason: "load setup".to_owned(),
            desired: Some(desired),
            ..Default::default()
        };
        let mut node = 0;
        let done = eventually(|| {
            node += 1;
            let mut client = TopologyServiceClient::new(self.channels[node % self.channels.len()].clone());
            let request = request.clone();
            async move { client.apply(request).await.ok() }
        });
        assert!(done.await.is_some(), "no node accepted the topology");
    }

    /// Calls `Assign` for one item, or `BatchAssign` for several.
    pub async fn write(&self, node: usize, request_id: &str, items: &[(Device, Hub)]) -> WriteAttempt {
        let mut client = DeviceServiceClient::new(self.channels[node].clone());
        let assignment = |(device, hub): &(Device, Hub)| v1::DeviceAssignment {
            device_id: device_id(*device),
            hub: hub_name(*hub),
            ..Default::default()
        };
        let (request_id, reason) = (request_id.to_owned(), "load".to_owned());
        let result = if let [single] = items {
            let assignment = Some(assignment(single));
            let request = v1::AssignRequest { request_id, reason, assignment, ..Default::default() };
            client.assign(request).await.map(|response| response.into_inner().header)
        } else {
            let items = items.iter().map(assignment).collect();
            let request = v1::BatchAssignRequest { request_id, reason, items, ..Default::default() };
            client.batch_assign(request).await.map(|response| response.into_inner().header)
        };
        match result {
            Ok(header) => WriteAttempt::Done(header.map_or(0, |header| header.revision)),
            Err(status) => self.classify_error(&status),
        }
    }

    pub(super) fn classify_error(&self, status: &tonic::Status) -> WriteAttempt {
        match ApiError::from(status) {
            ApiError::NotLeader { leader } => {
                let address = leader.and_then(|hint| hint.address.parse::<SocketAddr>().ok());
                WriteAttempt::NotLeader(
                    address.and_then(|addr| self.endpoints.iter().position(|e| *e == addr)),
                )
            }
            ApiError::NoQuorum { .. } | ApiError::NotServing { .. } | ApiError::Overloaded { .. } => {
                WriteAttempt::NotLeader(None)
            }
            ApiError::Rejected(_) | ApiError::BatchRefused { .. } | ApiError::Invalid(_) => {
                WriteAttempt::Refused
            }
            _ => WriteAttempt::Unknown,
        }
    }

    pub(super) fn channel(&self, node: usize) -> Channel {
        self.channels[node].clone()
    }

    /// Calls `Lookup` for one device, or `BatchLookup` for several. Returns the revision and the results, or
    /// `None` on failure.
    pub async fn look_up(
        &self,
        node: usize,
        devices: &[Device],
        consistency: v1::Consistency,
    ) -> Option<(u64, Vec<Option<ObservedMapping>>)> {
        let mut client = LookupServiceClient::new(self.channels[node].clone());
        let consistency = Some(consistency);
        if let [single] = devices {
            let device = Some(v1::lookup_request::Device::DeviceId(device_id(*single)));
            let response =
                match client.lookup(v1::LookupRequest { device, consistency, ..Default::default() }).await {
                    Ok(response) => response.into_inner(),
                    Err(status) => match ApiError::from(&status) {
                        // These devices always have a hub and are never removed.
                        lost @ ApiError::NoHub { .. } if *single < DEVICES => {
                            panic!("node {} has lost a device: {lost}", node + 1)
                        }
                        _ => return None,
                    },
                };
            let seen = match response.result? {
                v1::lookup_response::Result::Found(found) => Some(observed_mapping(&found)?),
                // This result has no revision of the last change, so the checker cannot use it.
                v1::lookup_response::Result::Negative(negative) if negative.epoch != 0 => return None,
                v1::lookup_response::Result::Negative(_) => None,
            };
            return Some((response.header?.revision, vec![seen]));
        }
        let device_ids = devices.iter().map(|device| device_id(*device)).collect();
        let request = v1::BatchLookupRequest { consistency, device_ids, ..Default::default() };
        let response = client.batch_lookup(request).await.ok()?.into_inner();
        let (revision, seen) = observed_batch(response)?;
        assert_eq!(seen.len(), devices.len(), "expected one result for each ID");
        Some((revision, seen))
    }
}

/// Returns the revision and the results.
pub(super) fn observed_batch(
    response: v1::BatchLookupResponse,
) -> Option<(u64, Vec<Option<ObservedMapping>>)> {
    let rows = response.hub_numbers.iter().zip(&response.epochs).zip(&response.revisions);
    let seen = |((number, epoch), revision): ((&u32, &u64), &u64)| {
        let hub = match number.checked_sub(1) {
            Some(at) => hub_number(&response.hubs.get(usize::try_from(at).ok()?)?.hub)?,
            None if *revision == 0 => return None,
            None => NO_HUB,
        };
        Some(ObservedMapping { hub, epoch: *epoch, revision: *revision })
    };
    Some((response.header.as_ref()?.revision, rows.map(seen).collect()))
}
