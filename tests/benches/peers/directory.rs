//! A Berth cluster with default settings, and the calls that the benchmark makes.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use berth_lab::bench::echo::{ECHO_PATH, EchoMethod, EchoMode, EchoProcess};
use berth_proto::v1;
use berth_tests::load::Caller;
use berth_tests::process::{Cluster, ClusterOptions, Memory, Network, Security};
use prost::Message;

use crate::load::{self, Call};
use crate::{Build, fleet};

pub const LOOKUP: &str = "/berth.v1.LookupService/Lookup";

pub struct Directory {
    pub cluster: Cluster,
    pub has_tls: bool,
}

impl Directory {
    /// Starts a cluster with hubs but no devices.
    pub async fn start(binary: &str, nodes: usize, network: Option<Network>) -> Self {
        Self::with_options(binary, nodes, ClusterOptions { network, ..ClusterOptions::production() }).await
    }

    pub async fn with_options(binary: &str, nodes: usize, options: ClusterOptions) -> Self {
        let has_tls = options.security == Security::Tls;
        let cluster = Cluster::start(binary, nodes, options);
        cluster.wait_all_ready().await;
        Caller::new(&cluster.endpoints()).create_hubs(fleet::HUBS as u32).await;
        Self { cluster, has_tls }
    }

    /// Runs `berth import` on a CSV file and returns its duration.
    pub async fn import(&self, devices: Range<u64>) -> Duration {
        self.import_as(devices, fleet::device_id).await
    }

    /// Like [`Self::import`], with other IDs.
    pub async fn import_as(&self, devices: Range<u64>, id: fn(u64) -> String) -> Duration {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("devices.csv");
        let mut file = BufWriter::new(File::create(&path).unwrap());
        writeln!(file, "device_id,hub").unwrap();
        for device in devices {
            writeln!(file, "{},{}", id(device), fleet::hub(device)).unwrap();
        }
        file.into_inner().unwrap().sync_all().unwrap();
        let leader = self.cluster.leader().await;
        let cli =
            if self.has_tls { self.cluster.cli_as(leader, "operator") } else { self.cluster.cli(leader) };
        let started = Instant::now();
        let output = tokio::task::block_in_place(|| cli.run_args(&["import", path.to_str().unwrap()]));
        assert_eq!(output.code, Some(0), "{output:?}");
        started.elapsed()
    }

    /// Returns the memory use of the largest node.
    pub fn memory(&self) -> Memory {
        let nodes = (0..self.cluster.nodes().len()).map(|node| self.cluster.memory(node));
        nodes.max_by_key(|memory| memory.resident).unwrap()
    }

    /// Returns the CPU time of all nodes.
    pub fn cpu_time(&self) -> Duration {
        (0..self.cluster.nodes().len()).map(|node| self.cluster.cpu_time(node)).sum()
    }

    /// Starts a bare tonic service that repeats one of this cluster's responses, and calls it.
    pub async fn echo(&self, binary: &str) -> Call {
        let channel = load::channels(self.cluster.endpoints()[0]).await.remove(0);
        let response =
            load::unary::<v1::LookupResponse>(channel, LOOKUP, lookup_request(0)).await.encode_to_vec();
        let echo =
            EchoProcess::start(Path::new(binary), EchoMode::Messages, EchoMethod::Lookup, &response).unwrap();
        load::call_on(load::channels(echo.address()).await, move |channel, devices| {
            // The process runs until the returned `Call` is dropped.
            let _running = &echo;
            async move {
                let response: v1::LookupResponse =
                    load::unary(channel, ECHO_PATH, lookup_request(devices[0])).await;
                assert!(response.result.is_some());
            }
        })
    }

    /// Calls the leader.
    pub async fn lookup(&self) -> Call {
        self.lookup_at(self.cluster.leader().await).await
    }

    /// Sends `Lookup` for one device, or `BatchLookup` for several.
    pub async fn lookup_at(&self, node: usize) -> Call {
        let tls = self.has_tls.then(|| self.cluster.certs().client("lookup"));
        let channels = load::channels_as(self.cluster.endpoints()[node], tls.as_deref()).await;
        load::call_on(channels, async |channel, devices| {
            if let [device] = devices[..] {
                match load::unary::<v1::LookupResponse>(channel, LOOKUP, lookup_request(device)).await.result
                {
                    Some(v1::lookup_response::Result::Found(found)) => {
                        return fleet::assert_hub(device, found.hub.as_bytes());
                    }
                    result => panic!("device {device}: {result:?}"),
                }
            }
            let batch: v1::BatchLookupResponse =
                load::unary(channel, "/berth.v1.LookupService/BatchLookup", fleet::encode_ids(2, &devices))
                    .await;
            assert_eq!((batch.hub_numbers.len(), batch.negatives.len()), (devices.len(), 0));
            for (device, number) in devices.into_iter().zip(batch.hub_numbers) {
                fleet::assert_hub(device, batch.hubs[number as usize - 1].hub.as_bytes());
            }
        })
    }

    /// Sends `Follow` without a token to the leader.
    pub async fn follow(&self) -> Call {
        let leader = self.cluster.endpoints()[self.cluster.leader().await];
        load::call_on(load::channels(leader).await, async |channel, devices| {
            let step: v1::FollowResponse =
                load::unary(channel, "/berth.v1.FollowService/Follow", fleet::encode_ids(1, &devices)).await;
            match step.next {
                Some(v1::follow_response::Next::Call(found)) => {
                    fleet::assert_hub(devices[0], found.hub.as_bytes())
                }
                next => panic!("device {}: {next:?}", devices[0]),
            }
        })
    }

    /// Gives the devices of a call a new label in one write.
    pub async fn relabel(&self) -> Call {
        let leader = self.cluster.endpoints()[self.cluster.leader().await];
        load::call_on(load::channels(leader).await, async |channel, mut devices| {
            devices.sort_unstable();
            devices.dedup();
            let packed = vec![v1::PackedAssignment {
                packed_device_ids: berth_proto::convert::pack_ids(devices.into_iter().map(fleet::device_id)),
                labels: Some(v1::LabelSet {
                    labels: [("n".to_owned(), rand::random::<u8>().to_string())].into(),
                }),
                ..Default::default()
            }];
            let request = v1::BatchAssignRequest { packed, ..Default::default() }.encode_to_vec();
            load::unary::<()>(channel, "/berth.v1.DeviceService/BatchAssign", request).await;
        })
    }

    /// Assigns a device to a random hub.
    pub async fn assign(&self, with_request_id: bool) -> Call {
        let leader = self.cluster.endpoints()[self.cluster.leader().await];
        load::call_on(load::channels(leader).await, move |channel, devices| async move {
            let assignment = v1::DeviceAssignment {
                device_id: fleet::device_id(devices[0]),
                hub: fleet::hub(rand::random()).to_owned(),
                ..Default::default()
            };
            let request = v1::AssignRequest {
                request_id: if with_request_id { uuid::Uuid::now_v7().to_string() } else { String::new() },
                assignment: Some(assignment),
                ..Default::default()
            };
            load::unary::<v1::AssignResponse>(
                channel,
                "/berth.v1.DeviceService/Assign",
                request.encode_to_vec(),
            )
            .await;
        })
    }
}

/// Starts three nodes of each build, and imports the devices.
pub async fn start_all(builds: &[Build], devices: u64) -> Vec<Directory> {
    let mut directories = Vec::new();
    for Build { binary, .. } in builds {
        let directory = Directory::start(binary, 3, None).await;
        directory.import(0..devices).await;
        directories.push(directory);
    }
    directories
}

/// Lookups are linearizable by default.
fn lookup_request(device: u64) -> Vec<u8> {
    fleet::encode_ids(1, &[device])
}
