//! Apps that write twins and send messages through each way in. They give up when they are told to wait.

use std::time::Duration;

use berth_amqp::{Address, Message};
use berth_azure::hub;
use berth_azure::{Secret, SharedKey};
use berth_client::{Call, HubFailureKind, Resolved, Resolver, ResolverOptions};
use berth_gateway::{Config, Gateway};
use berth_host::net::TcpStream;
use berth_proto::v1::follow_response::Next;
use berth_proto::v1::follow_service_client::FollowServiceClient;
use berth_proto::v1::{FollowRequest, HubObservation, OperationKind};
use http::{HeaderMap, Method};
use serde_json::json;
use tokio::sync::OnceCell;
use tonic::transport::Channel;

use super::cache::Cache;
use super::hubs::{Failure, Hubs};
use crate::bed::{AzureBed, HUBS};
use crate::{KEY, gateway};

/// It is shorter than the waits that Berth asks for.
const DEADLINE: Duration = Duration::from_millis(400);
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Every way in passes these words of the leader on.
const HELD: &str = "could lose the ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    Follow,
    /// The agent also uses it.
    Resolver,
    Gateway,
    /// The peer, which does not ask Berth.
    Cache,
}

pub const WAYS: [Way; 3] = [Way::Follow, Way::Resolver, Way::Gateway];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Payload {
    Twin,
    Message,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    Held,
    Failed,
}

impl Outcome {
    fn of<T>(result: Result<T, impl ToString>) -> Self {
        match result {
            Ok(_) => Self::Acknowledged,
            Err(error) if error.to_string().contains(HELD) => Self::Held,
            Err(_) => Self::Failed,
        }
    }
}

#[derive(Debug, Clone)]
pub struct Write {
    pub number: usize,
    pub device: String,
    pub way: Way,
    pub payload: Payload,
}

impl Write {
    /// The name of its desired property, or the ID of its message.
    pub fn name(&self) -> String {
        format!("w{}", self.number)
    }

    fn kind(&self) -> OperationKind {
        // A twin write relies on the default.
        if self.payload == Payload::Message { OperationKind::Message } else { OperationKind::Unspecified }
    }

    pub(super) fn message(&self) -> Message {
        Message::new("hello").with_id(&self.name()).with_to(&Address::device(&self.device))
    }

    pub async fn follow(&self, node: Channel, hubs: &Hubs, accept_loss: bool) -> Outcome {
        let (device_id, kind) = (self.device.clone(), self.kind().into());
        let mut request = FollowRequest { device_id, kind, accept_loss, ..Default::default() };
        loop {
            let response = match FollowServiceClient::new(node.clone()).follow(request.clone()).await {
                Ok(response) => response.into_inner(),
                Err(status) => return Outcome::of(Err::<(), _>(status)),
            };
            let Some(Next::Call(found)) = response.next else { return Outcome::Failed };
            match hubs.write(found.hub, self).await {
                Ok(()) => return Outcome::Acknowledged,
                Err(Failure(HubFailureKind::NotFound)) => request.set_observation(HubObservation::NotFound),
                Err(_) => return Outcome::Failed,
            }
            request.token = response.token;
        }
    }

    pub async fn resolve(&self, resolver: &Resolver, hubs: &Hubs, accept_loss: bool) -> Outcome {
        let call = Call { deadline: DEADLINE, kind: self.kind(), accept_loss, ..Call::default() };
        let send = |at: Resolved| hubs.write(at.hub, self);
        Outcome::of(
            resolver.with_device(&self.device, call, send).await.map_err(|error| format!("{error:?}")),
        )
    }
}

/// The apps of an [`AzureBed`]. They do not survive a restart of its node.
pub struct Apps {
    accept_loss: bool,
    resolver: Resolver,
    hubs: Hubs,
    cache: Cache,
    gateway: OnceCell<(Gateway, hub::Service, berth_amqp::Client)>,
}

impl Apps {
    pub fn new(bed: &AzureBed, accept_loss: bool) -> Self {
        let resolver = Resolver::new(bed.client.clone(), ResolverOptions::default()).unwrap();
        Self {
            accept_loss,
            resolver,
            hubs: Hubs::new(&bed.azure, bed.hubs.clone()),
            cache: Cache::default(),
            gateway: OnceCell::new(),
        }
    }

    pub async fn send(&self, bed: &AzureBed, write: Write) -> Outcome {
        match write.way {
            Way::Follow => write.follow(bed.node.channel(), &self.hubs, self.accept_loss).await,
            Way::Resolver => write.resolve(&self.resolver, &self.hubs, self.accept_loss).await,
            Way::Gateway => self.through_gateway(bed, &write).await,
            Way::Cache => self.cache.send(bed, &self.hubs, &write).await,
        }
    }

    async fn through_gateway(&self, bed: &AzureBed, write: &Write) -> Outcome {
        let (_, http, amqp) = self.gateway.get_or_init(|| Box::pin(self.start_gateway(bed))).await;
        if write.payload == Payload::Message {
            return Outcome::of(amqp.send(write.message(), SEND_TIMEOUT).await);
        }
        let mut headers = HeaderMap::new();
        headers.insert("berth-timeout-ms", (DEADLINE.as_millis() as u64).into());
        headers.insert("content-type", "application/json".parse().unwrap());
        let body = json!({ "properties": { "desired": { write.name(): 1 } } }).to_string();
        let (status, _, text) =
            gateway::send(http, Method::PATCH, &["twins", &write.device], headers, &body).await;
        Outcome::of(if status == 200 { Ok(()) } else { Err(text) })
    }

    async fn start_gateway(&self, bed: &AzureBed) -> (Gateway, hub::Service, berth_amqp::Client) {
        let mut settings = gateway::settings(bed);
        // The gateway's own signatures would expire when the emulator's clock jumps.
        let token = format!("token-file:{}", bed.dir.path().join("arm-token").display());
        settings.azure.hub_credentials = Some(HUBS.map(|hub| (hub.to_owned(), token.clone())).into());
        (settings.accept_loss, settings.timeout_seconds) = (Some(self.accept_loss), Some(1));
        let running = Gateway::start(Config::from_settings(settings).unwrap()).await.unwrap();
        running.ready().await;
        let http = gateway::app(bed, &running, "owner", KEY);
        let host = http.host().name();
        let expiry = berth_host::since_epoch().as_secs() + 3_600;
        let token = SharedKey::decode(&Secret::new(KEY.to_owned())).unwrap().sas_token(host, "owner", expiry);
        let stream = TcpStream::connect(&[running.addresses().amqp.unwrap()]).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let amqp = berth_amqp::Client::connect(stream, host, token.expose()).await.unwrap();
        (running, http, amqp)
    }
}
