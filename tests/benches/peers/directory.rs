//! A Berth cluster with default settings, and the calls that the benchmark makes.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::ops::Range;
use std::time::{Duration, Instant};

use berth_client::{Client, Resolver, ResolverOptions, Source};
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use berth_tests::load::Caller;
use berth_tests::process::{Cluster, ClusterOptions, Memory, Network};
use bytes::{Buf, BufMut};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, skip_field};

use crate::fleet;
use crate::load::{self, Call};

pub struct Directory {
    pub cluster: Cluster,
}

impl Directory {
    /// Starts a cluster with hubs but no devices.
    pub async fn start(binary: &str, nodes: usize, network: Option<Network>) -> Self {
        let cluster =
            Cluster::start(binary, nodes, ClusterOptions { network, ..ClusterOptions::production() });
        cluster.wait_all_ready().await;
        Caller::new(&cluster.endpoints()).create_hubs(fleet::HUBS as u32).await;
        Self { cluster }
    }

    /// Runs `berth import` on a CSV file and returns its duration.
    pub async fn import(&self, devices: Range<u64>) -> Duration {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("devices.csv");
        let mut file = BufWriter::new(File::create(&path).unwrap());
        writeln!(file, "device_id,hub").unwrap();
        for device in devices {
            writeln!(file, "{},{}", fleet::device_id(device), fleet::hub(device)).unwrap();
        }
        file.into_inner().unwrap().sync_all().unwrap();
        let (cli, started) = (self.cluster.cli(self.cluster.leader().await), Instant::now());
        let output = tokio::task::block_in_place(|| cli.run_args(&["import", path.to_str().unwrap()]));
        assert_eq!(output.code, Some(0), "{output:?}");
        started.elapsed()
    }

    /// Returns the memory use of the largest node.
    pub fn memory(&self) -> Memory {
        let nodes = (0..self.cluster.nodes().len()).map(|node| self.cluster.memory(node));
        nodes.max_by_key(|memory| memory.resident).unwrap()
    }

    /// Returns a real response for the echo service to repeat.
    pub async fn sample_response(&self) -> v1::LookupResponse {
        let mut client = LookupServiceClient::new(self.cluster.long_timeout_channel(0));
        client.lookup(lookup_request(0)).await.unwrap().into_inner()
    }

    /// Calls the leader.
    pub async fn lookup(&self) -> Call {
        self.lookup_at(self.cluster.leader().await)
    }

    /// Sends `Lookup` for one device, or `BatchLookup` for several.
    pub fn lookup_at(&self, node: usize) -> Call {
        load::call_on(load::channels(self.cluster.endpoints()[node]), async |channel, devices| {
            if let [device] = devices[..] {
                let mut client = LookupServiceClient::new(channel);
                match client.lookup(lookup_request(device)).await.unwrap().into_inner().result {
                    Some(v1::lookup_response::Result::Found(found)) => {
                        return fleet::assert_hub(device, found.hub.as_bytes());
                    }
                    result => panic!("device {device}: {result:?}"),
                }
            }
            let call =
                load::unary(channel, "/berth.v1.LookupService/BatchLookup", StringBatch::new(&devices));
            let batch: v1::BatchLookupResponse = call.await.unwrap();
            assert_eq!((batch.hub_numbers.len(), batch.negatives.len()), (devices.len(), 0));
            for (device, number) in devices.into_iter().zip(batch.hub_numbers) {
                fleet::assert_hub(device, batch.hubs[number as usize - 1].hub.as_bytes());
            }
        })
    }

    /// Uses one `Resolver` with default options, which calls all nodes.
    pub fn resolve(&self) -> Call {
        let endpoints: Vec<_> = self.cluster.endpoints().iter().map(ToString::to_string).collect();
        let client = Client::connect(&endpoints, berth_client::Options::default()).unwrap();
        let resolver = Resolver::new(client, ResolverOptions::default()).unwrap();
        load::call_on(vec![resolver], async |resolver, devices| {
            let found = resolver.resolve(&fleet::device_id(devices[0])).await.unwrap();
            assert_eq!(found.source, Source::Linearizable);
            fleet::assert_hub(devices[0], found.hub.as_bytes());
        })
    }

    /// Assigns a device to a random hub.
    pub async fn assign(&self) -> Call {
        let leader = self.cluster.endpoints()[self.cluster.leader().await];
        load::call_on(load::channels(leader), async |channel, devices| {
            let assignment = v1::DeviceAssignment {
                device_id: fleet::device_id(devices[0]),
                hub: fleet::hub(rand::random()).to_owned(),
                ..Default::default()
            };
            let request = v1::AssignRequest {
                request_id: uuid::Uuid::now_v7().to_string(),
                assignment: Some(assignment),
                ..Default::default()
            };
            DeviceServiceClient::new(channel).assign(request).await.unwrap();
        })
    }
}

/// Lookups are linearizable by default.
pub fn lookup_request(device: u64) -> v1::LookupRequest {
    let device = v1::lookup_request::Device::DeviceId(fleet::device_id(device));
    v1::LookupRequest { device: Some(device), consistency: None }
}

/// An encoded `BatchLookupRequest` with `device_ids`. The generated type would allocate a string for each ID.
struct StringBatch(Vec<u8>);

impl StringBatch {
    fn new(devices: &[u64]) -> Self {
        let mut bytes = Vec::with_capacity(18 * devices.len());
        for &device in devices {
            // Field 2 with a length of 16.
            bytes.extend_from_slice(&[0x12, 16]);
            bytes.extend_from_slice(&fleet::id_bytes(device));
        }
        Self(bytes)
    }
}

impl prost::Message for StringBatch {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        buffer.put_slice(&self.0);
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn merge_field(
        &mut self,
        tag: u32,
        kind: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(kind, tag, buffer, context)
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
