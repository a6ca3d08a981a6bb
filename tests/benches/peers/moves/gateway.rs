//! The kinds of gateway, and the operations that they carry out.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use berth_client::Client;
use berth_proto::v1::follow_response::Next;
use berth_proto::v1::{FollowRequest, HubObservation, OperationKind};
use tokio::time::{sleep, timeout};

use super::SECOND;
use super::cache::Cache;
use super::dev::{Dev, device_id};
use crate::server::Server;
use crate::service::Service;

/// The default of `berth gateway`.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// The interval at which `Follow` polls for a device that DPS is assigning.
const SHARED_POLL: Duration = Duration::from_millis(250);

/// A method, a path suffix and a body.
pub type Request = (&'static str, &'static str, &'static str);

pub const TWIN_READ: Request = ("GET", "", "");
pub const TWIN_WRITE: Request = ("PATCH", "", r#"{"tags":{"seen":true}}"#);
const REQUESTS: [Request; 3] = [TWIN_READ, TWIN_WRITE, ("POST", "/methods", r#"{"methodName":"ping"}"#)];

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Side {
    Cache,
    /// One cache for all gateways
    Shared,
    /// A shared cache that lists the group after many misses
    Listing,
    Follow,
    Gateway,
}

pub enum Gateway {
    Cache(Arc<Cache>),
    Follow { client: Client, azure: Service },
    Berth { service: Service, _process: Server },
}

pub struct Operation {
    pub device: usize,
    request: Request,
}

#[derive(Debug)]
pub struct Outcome {
    pub device: usize,
    pub started: SystemTime,
    pub ended: SystemTime,
    pub failure: Option<String>,
}

#[derive(Debug)]
pub enum HubFailure {
    NotFound,
    Offline,
    Status(u16),
}

impl Operation {
    fn kind(&self) -> OperationKind {
        match self.request.0 {
            "GET" => OperationKind::Read,
            "POST" => OperationKind::Method,
            _ => OperationKind::Write,
        }
    }

    pub async fn send(&self, service: &Service, host: &str) -> Result<(), HubFailure> {
        let (method, suffix, body) = self.request;
        let path = format!("twins/{}{suffix}?api-version=2021-04-12", device_id(self.device));
        let (status, body) = service.send(method, host, &path, body).await;
        // The error of a method is a JSON document inside a string.
        let nested = body["Message"].as_str().and_then(|text| text.parse::<serde_json::Value>().ok());
        match status {
            200 => Ok(()),
            404 if nested.is_some_and(|error| error["errorCode"] == 404_103) => Err(HubFailure::Offline),
            404 => Err(HubFailure::NotFound),
            _ => Err(HubFailure::Status(status)),
        }
    }
}

impl Gateway {
    /// Returns a gateway that has reached one device.
    pub async fn start(side: Side, dev: &Dev) -> Arc<Self> {
        let gateway = match side {
            Side::Cache => Self::Cache(Arc::new(Cache::new(dev, SECOND))),
            Side::Shared => Self::Cache(Arc::new(Cache::new(dev, SHARED_POLL))),
            Side::Listing => Self::Cache(Arc::new(Cache::new(dev, SHARED_POLL).listing_group())),
            Side::Follow => Self::Follow { client: dev.client(), azure: dev.azure() },
            Side::Gateway => {
                let (process, service) = dev.start_gateway().await;
                Self::Berth { service, _process: process }
            }
        };
        assert_eq!(gateway.operate(0).await.failure, None, "{side:?}");
        Arc::new(gateway)
    }

    /// Carries out a random operation.
    pub async fn operate(&self, device: usize) -> Outcome {
        self.call(device, REQUESTS[rand::random_range(0..REQUESTS.len())]).await
    }

    pub async fn call(&self, device: usize, request: Request) -> Outcome {
        let operation = Operation { device, request };
        let started = SystemTime::now();
        let attempts = async {
            match self {
                Self::Cache(cache) => cache.run(&operation).await,
                Self::Follow { client, azure } => follow(client, azure, &operation).await,
                Self::Berth { service, .. } => {
                    operation.send(service, "localhost").await.map_err(|failure| format!("{failure:?}"))
                }
            }
        };
        let result =
            timeout(DEADLINE, Box::pin(attempts)).await.unwrap_or_else(|_| Err("deadline".to_owned()));
        let failure = result.err().map(|failure| format!("{} {failure}", request.0));
        Outcome { device, started, ended: SystemTime::now(), failure }
    }

    pub fn dps_reads(&self) -> u32 {
        match self {
            Self::Cache(cache) => cache.reads.load(Ordering::Relaxed),
            _ => 0,
        }
    }
}

/// The loop of the gRPC guide. Like the cache, it tries again a second after a hub's 429 or 503.
async fn follow(client: &Client, azure: &Service, operation: &Operation) -> Result<(), String> {
    let kind = operation.kind().into();
    let first = FollowRequest { device_id: device_id(operation.device), kind, ..Default::default() };
    let mut request = first.clone();
    loop {
        let Ok(step) = client.follow(request.clone()).await else {
            sleep(SECOND).await;
            continue;
        };
        request = first.clone();
        request.token = step.token;
        match step.next {
            Some(Next::Call(found)) => match operation.send(azure, &found.hub).await {
                Ok(()) => return Ok(()),
                Err(HubFailure::NotFound) => request.set_observation(HubObservation::NotFound),
                Err(HubFailure::Offline) => request.set_observation(HubObservation::Offline),
                Err(HubFailure::Status(429 | 503)) => {
                    request = first.clone();
                    sleep(SECOND).await;
                }
                Err(failure) => return Err(format!("{failure:?}")),
            },
            Some(Next::WaitMs(wait)) => sleep(Duration::from_millis(wait.into())).await,
            stop => return Err(format!("{stop:?}")),
        }
    }
}
