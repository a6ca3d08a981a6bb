//! An app that reads the twins of its region's devices, and its ways to find their hub.

use std::collections::HashMap;

use berth_client::Channel;
use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use prost::Message;
use rand::seq::IndexedRandom;

use super::world::{self, REGIONS, RegionWorld};
use crate::server::Server;
use crate::service::Service;
use crate::{agent, gateway, load};

#[derive(Debug, Clone, Copy)]
pub enum Route {
    Follow,
    Agent,
    Gateway,
}

#[derive(Debug, Clone, Copy)]
pub enum FirstStep {
    Default,
    Bounded,
    Local,
}

impl FirstStep {
    fn flags(self) -> &'static [&'static str] {
        match self {
            Self::Default => &[],
            Self::Bounded => &["--first-step", "bounded:5s", "--prefer-endpoints"],
            Self::Local => &["--first-step", "local", "--prefer-endpoints"],
        }
    }

    fn consistency(self) -> Option<v1::Consistency> {
        let level = match self {
            Self::Default => return None,
            Self::Bounded => Level::Bounded(prost_types::Duration { seconds: 5, nanos: 0 }),
            Self::Local => Level::Local(v1::Local {}),
        };
        Some(v1::Consistency { level: Some(level) })
    }
}

enum Finder {
    Cache(HashMap<String, String>),
    Follow { channel: Channel, first_step: FirstStep },
    Agent { service: Service, _process: Server },
    Gateway { service: Service, _process: Server },
}

pub struct App {
    finder: Finder,
    hub: &'static str,
    azure: Service,
    devices: Vec<String>,
}

impl App {
    /// The cache is full, so each call goes directly to the hub.
    pub fn with_cache(world: &RegionWorld, region: usize) -> Self {
        let entries = world::devices(region).into_iter().map(|id| (id, world::hub(region).to_owned()));
        Self::new(world, region, Finder::Cache(entries.collect()))
    }

    /// Every route gets only the address of the region's node.
    pub async fn start(world: &RegionWorld, region: usize, route: Route, first_step: FirstStep) -> Self {
        let endpoint = world.endpoint(region);
        let finder = match route {
            Route::Follow => Finder::Follow { channel: load::channels(endpoint).await.remove(0), first_step },
            Route::Agent => {
                let (process, address) = agent::start(&world.binary, &[endpoint], first_step.flags()).await;
                Finder::Agent { service: Service::new(&address.to_string(), ""), _process: process }
            }
            Route::Gateway => {
                let hubs =
                    Vec::from_iter((0..REGIONS.len()).map(|region| (world::hub(region), world.emulator())));
                let endpoint = endpoint.to_string();
                let flags = [&["--endpoints", &endpoint], first_step.flags()].concat();
                let (process, service) = gateway::start(&world.binary, world.dir.path(), &hubs, &flags).await;
                Finder::Gateway { service, _process: process }
            }
        };
        Self::new(world, region, finder)
    }

    fn new(world: &RegionWorld, region: usize, finder: Finder) -> Self {
        let hub = world::hub(region);
        let azure = Service::new(&world.emulator().to_string(), &gateway::signature(hub));
        Self { finder, hub, azure, devices: world::devices(region) }
    }

    pub fn choose_device(&self) -> &str {
        self.devices.choose(&mut rand::rng()).unwrap()
    }

    /// Finds the hub, and calls it. Panics if either fails.
    pub async fn read_twin(&self, device: &str) {
        let hub = match &self.finder {
            Finder::Cache(hubs) => hubs[device].clone(),
            Finder::Follow { channel, first_step } => follow(channel, device, *first_step).await,
            Finder::Agent { service, .. } => ask_agent(service, device).await,
            Finder::Gateway { service, .. } => return get_twin(service, "localhost", device).await,
        };
        assert_eq!(hub, self.hub);
        get_twin(&self.azure, &hub, device).await;
    }
}

async fn follow(channel: &Channel, device: &str, first_step: FirstStep) -> String {
    let request = v1::FollowRequest {
        device_id: device.to_owned(),
        first_step: first_step.consistency(),
        kind: v1::OperationKind::Read.into(),
        ..Default::default()
    };
    let step: v1::FollowResponse =
        load::unary(channel.clone(), "/berth.v1.FollowService/Follow", request.encode_to_vec()).await;
    match step.next {
        Some(v1::follow_response::Next::Call(found)) => found.hub,
        next => panic!("{device}: {next:?}"),
    }
}

/// Sends the lookup that starts a client's `with_device`.
async fn ask_agent(agent: &Service, device: &str) -> String {
    let path = format!("v1/lookup/{device}?timeout_ms=30000&kind=read");
    let (status, found) = agent.send("GET", "localhost", &path, "").await;
    assert_eq!(status, 200, "{device}: {found}");
    found["hub"].as_str().unwrap().to_owned()
}

async fn get_twin(service: &Service, host: &str, device: &str) {
    let path = format!("twins/{device}?api-version=2021-04-12");
    let (status, twin) = service.send("GET", host, &path, "").await;
    assert_eq!(status, 200, "{device}: {twin}");
    assert_eq!(twin["deviceId"], device);
}
