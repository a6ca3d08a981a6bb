//! Generates encoded requests and checks their responses.

use berth_client::v1;
use bytes::Bytes;
use http::uri::PathAndQuery;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use super::echo::ECHO_PATH;
use super::prepare::{HUBS, device_id, hub};

/// Number of pre-encoded batch requests: enough to touch pages across the store, few enough to fit in the CPU
/// cache.
const BATCH_POOL: usize = 128;

/// An RPC and the method of generating its requests.
#[derive(Debug, Clone)]
pub(super) struct Workload {
    pub(super) path: PathAndQuery,
    kind: RequestKind,
}

#[derive(Debug, Clone)]
enum RequestKind {
    /// Looks up a random device. `rest` holds the encoded fields that follow the ID.
    Lookup { devices: u64, rest: Vec<u8> },
    /// Picks a random pre-encoded batch lookup.
    Pool(Vec<Bytes>),
    /// Assigns `batch` random devices to a random hub, with a new request ID.
    Assign { devices: u64, batch: usize },
}

/// Per-caller state for generating requests.
pub(super) struct RequestScratch {
    random: SmallRng,
    buffer: Vec<u8>,
}

impl RequestScratch {
    pub(super) fn new() -> Self {
        Self::seeded(rand::random())
    }

    pub(super) fn seeded(seed: u64) -> Self {
        Self { random: SmallRng::seed_from_u64(seed), buffer: Vec::new() }
    }
}

impl Workload {
    pub(super) fn lookup(devices: u64, consistency: v1::Consistency) -> Self {
        let rest = v1::LookupRequest { device: None, consistency: Some(consistency), ..Default::default() }
            .encode_to_vec();
        Self { path: lookup_path("Lookup"), kind: RequestKind::Lookup { devices, rest } }
    }

    pub(super) fn batch(devices: u64, batch: usize, consistency: v1::Consistency) -> Self {
        let mut random = SmallRng::seed_from_u64(rand::random());
        let message = |_| {
            let ids = distinct(&mut random, devices, batch).map(device_id);
            let request = v1::BatchLookupRequest {
                consistency: Some(consistency.clone()),
                packed_device_ids: packed(ids).into(),
                ..Default::default()
            };
            Bytes::from(request.encode_to_vec())
        };
        Self {
            path: lookup_path("BatchLookup"),
            kind: RequestKind::Pool((0..BATCH_POOL).map(message).collect()),
        }
    }

    pub(super) fn assign(devices: u64, batch: usize) -> Self {
        let method = if batch == 1 { "Assign" } else { "BatchAssign" };
        let path = PathAndQuery::from_maybe_shared(format!("/berth.v1.DeviceService/{method}"));
        let path = path.unwrap_or_else(|_| PathAndQuery::from_static("/"));
        Self { path, kind: RequestKind::Assign { devices, batch } }
    }

    /// Returns a workload that sends the same requests to the echo service.
    pub(super) fn as_echo(&self) -> Self {
        Self { path: PathAndQuery::from_static(ECHO_PATH), kind: self.kind.clone() }
    }

    pub(super) fn next_request(&self, scratch: &mut RequestScratch) -> Bytes {
        match &self.kind {
            RequestKind::Lookup { devices, rest } => {
                let id = device_id(scratch.random.random_range(0..*devices));
                scratch.buffer.clear();
                // Protobuf field 1, a string. Its length is below 128, so the varint is one byte.
                scratch.buffer.push(0x0a);
                scratch.buffer.push(u8::try_from(id.len()).unwrap_or(0));
                scratch.buffer.extend_from_slice(id.as_bytes());
                scratch.buffer.extend_from_slice(rest);
                Bytes::copy_from_slice(&scratch.buffer)
            }
            RequestKind::Pool(pool) => pool[scratch.random.random_range(0..pool.len())].clone(),
            RequestKind::Assign { devices, batch: 1 } => {
                let request = v1::AssignRequest {
                    request_id: Uuid::now_v7().to_string(),
                    assignment: Some(v1::DeviceAssignment {
                        device_id: device_id(scratch.random.random_range(0..*devices)),
                        hub: hub(scratch.random.random_range(0..HUBS)),
                        ..Default::default()
                    }),
                    ..Default::default()
                };
                request.encode_to_vec().into()
            }
            RequestKind::Assign { devices, batch } => {
                let hub = hub(scratch.random.random_range(0..HUBS));
                let ids = distinct(&mut scratch.random, *devices, *batch).map(device_id);
                let assignment =
                    v1::PackedAssignment { hub, packed_device_ids: packed(ids).into(), ..Default::default() };
                let request = v1::BatchAssignRequest {
                    request_id: Uuid::now_v7().to_string(),
                    packed: vec![assignment],
                    ..Default::default()
                };
                request.encode_to_vec().into()
            }
        }
    }

    /// Returns a description of the problem if the response is wrong.
    pub(super) fn check(&self, response: &Bytes) -> Option<String> {
        match &self.kind {
            _ if self.path.as_str() == ECHO_PATH => None,
            RequestKind::Lookup { .. } => match v1::LookupResponse::decode(response.clone()) {
                Ok(v1::LookupResponse { result: Some(v1::lookup_response::Result::Found(_)), .. }) => None,
                Ok(_) => Some("a device has no hub".to_owned()),
                Err(error) => Some(format!("cannot decode a response: {error}")),
            },
            RequestKind::Pool(_) => match v1::BatchLookupResponse::decode(response.clone()) {
                Ok(response) if response.negatives.is_empty() && !response.hub_numbers.contains(&0) => None,
                Ok(response) => {
                    Some(format!("a batch has no hub for {} of its devices", response.negatives.len()))
                }
                Err(error) => Some(format!("cannot decode a response: {error}")),
            },
            RequestKind::Assign { .. } => response.is_empty().then(|| "a response is empty".to_owned()),
        }
    }
}

pub(super) fn lookup_path(method: &str) -> PathAndQuery {
    let path = PathAndQuery::from_maybe_shared(format!("/berth.v1.LookupService/{method}"));
    path.unwrap_or_else(|_| PathAndQuery::from_static("/"))
}

/// Returns `count` distinct, scattered device numbers, using a stride that is coprime to `devices`.
fn distinct(random: &mut SmallRng, devices: u64, count: usize) -> impl Iterator<Item = u64> + use<> {
    let start = random.random_range(0..devices);
    let mut step = random.random_range(1..=devices);
    while gcd(step, devices) != 1 {
        step = step % devices + 1;
    }
    (0..count as u64).map(move |i| (start + i * step) % devices)
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

fn packed(ids: impl Iterator<Item = String>) -> Vec<u8> {
    let mut packed = Vec::new();
    for id in ids {
        packed.push(u8::try_from(id.len()).unwrap_or(0));
        packed.extend_from_slice(id.as_bytes());
    }
    packed
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn batch_has_no_duplicate_devices() {
        let mut random = SmallRng::seed_from_u64(7);
        for devices in [1_000, 1_001, 1_024, 30_030] {
            let ids: BTreeSet<u64> = distinct(&mut random, devices, 1_000).collect();
            assert_eq!(ids.len(), 1_000);
            assert!(ids.iter().all(|id| *id < devices));
        }
    }

    #[test]
    fn hand_encoded_lookup_decodes() {
        let work = Workload::lookup(10, berth_client::linearizable().unwrap());
        let request = v1::LookupRequest::decode(work.next_request(&mut RequestScratch::new())).unwrap();
        let Some(v1::lookup_request::Device::DeviceId(id)) = request.device else { panic!("a device ID") };
        assert!(id.starts_with("bench-") && id.len() == 16);
        assert_eq!(request.consistency, berth_client::linearizable());
    }
}
