//! Performs a write at the hub that Berth has named.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use berth_amqp::{Condition, SendError};
use berth_azure::hub::{self, TwinChange};
use berth_azure::{
    ARM_SCOPE, Client, Credential, Endpoints, IfMatch, KeySource, StoredToken, System, Transport,
};
use berth_client::{HubFailure, HubFailureKind};
use berth_emulator::RunningEmulator;
use serde_json::json;
use tokio::sync::Mutex;

use super::apps::{Payload, SEND_TIMEOUT, Write};
use crate::bed::{ARM_TOKEN, device};

pub struct Hubs {
    /// Each has the AMQP connection that its last message used.
    services: BTreeMap<&'static str, (hub::Service, Mutex<Option<berth_amqp::Client>>)>,
    /// The emulator tells the hub of an AMQP connection by its TLS server name.
    tls: Client,
}

#[derive(Debug)]
pub(super) struct Failure(pub HubFailureKind);

impl HubFailure for Failure {
    fn seen(&self) -> HubFailureKind {
        self.0
    }
}

impl Hubs {
    pub fn new(
        azure: &RunningEmulator,
        services: impl IntoIterator<Item = (&'static str, hub::Service)>,
    ) -> Self {
        let address = azure.https_address().to_string().parse().unwrap();
        let endpoints = Endpoints::public().all_at(address).trust_pem(azure.ca_pem().as_bytes()).unwrap();
        Self {
            services: services
                .into_iter()
                .map(|(name, service)| (name, (service, Mutex::default())))
                .collect(),
            tls: Client::new(Transport::new(endpoints).unwrap(), Arc::new(System::new())),
        }
    }

    pub(super) async fn write(&self, hub: String, write: &Write) -> Result<(), Failure> {
        if write.payload == Payload::Twin {
            let change = TwinChange { desired: Some(json!({ write.name(): 1 })), tags: None };
            let service = self.services[hub.as_str()].0.attempts(1);
            let result = service.patch_twin(&device(&write.device), &change, &IfMatch::Any).await;
            return result.map(drop).map_err(|error| Failure(error.seen()));
        }
        let client = self.connect(&hub).await.ok_or(Failure(HubFailureKind::Final))?;
        client.send(write.message(), SEND_TIMEOUT).await.map_err(|error| match error {
            SendError::Rejected(refusal) if refusal.condition == Condition::NotFound => {
                Failure(HubFailureKind::NotFound)
            }
            _ => Failure(HubFailureKind::Final),
        })
    }

    async fn connect(&self, hub: &str) -> Option<berth_amqp::Client> {
        let mut connection = self.services[hub].1.lock().await;
        if connection.as_ref().is_none_or(berth_amqp::Client::is_closed) {
            // The service only opens the stream, so it never reads its credential.
            let unused = StoredToken::new(KeySource::File(PathBuf::new()), Arc::new(System::new()));
            let credential = Credential::bearer(Arc::new(unused), ARM_SCOPE);
            let stream =
                hub::Service::new(self.tls.clone(), hub.parse().unwrap(), credential).amqp_stream().await;
            *connection =
                berth_amqp::Client::connect(stream.ok()?, hub, &format!("Bearer {ARM_TOKEN}")).await.ok();
        }
        connection.clone()
    }
}
