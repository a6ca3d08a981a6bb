//! The test bed: a client connected to a scripted server, with a manual clock.

mod budget;
mod clock;
mod server;

use std::path::PathBuf;
use std::sync::Arc;

use berth_azure::id::HostName;
use berth_azure::{Client, Credential, Endpoints, KeySource, Transport, dps, hub};

pub use budget::RecordingBudget;
pub use clock::TestClock;
pub use server::{Action, RecordedRequest, ScriptedServer, json};

/// The documented test vector: bytes 0 to 31.
pub const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
pub const DPS: &str = "dps-a.azure-devices-provisioning.net";
pub const HUB: &str = "hub-a.azure-devices.net";

pub struct WireBed {
    pub server: ScriptedServer,
    pub clock: TestClock,
    pub transport: Arc<Transport>,
    pub client: Client,
    dir: tempfile::TempDir,
}

pub fn host(text: &str) -> HostName {
    HostName::new(text).unwrap()
}

impl WireBed {
    /// Routes all test hosts to a new server over plain HTTP.
    pub async fn new() -> Self {
        Self::with_connections(16).await
    }

    pub async fn with_connections(per_host_max: usize) -> Self {
        Self::with_plain_server(ScriptedServer::plain().await, per_host_max)
    }

    pub fn with_plain_server(server: ScriptedServer, per_host_max: usize) -> Self {
        let address = host(&server.address().to_string());
        let endpoints = [DPS, HUB, dps::GLOBAL_HOST, berth_azure::traffic_manager::ARM_HOST]
            .iter()
            .fold(Endpoints::public(), |endpoints, name| endpoints.plain_at(host(name), address.clone()));
        Self::with_endpoints(server, endpoints, per_host_max)
    }

    pub fn with_endpoints(server: ScriptedServer, endpoints: Endpoints, per_host_max: usize) -> Self {
        let clock = TestClock::new();
        let transport = Transport::with_connections(endpoints, per_host_max).unwrap();
        let client = Client::new(Arc::clone(&transport), Arc::new(clock.clone()));
        Self { server, clock, transport, client, dir: tempfile::tempdir().unwrap() }
    }

    /// Writes a file in the test bed's temporary directory.
    pub fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    pub fn credential(&self, name: &str) -> Arc<Credential> {
        let text = format!("HostName={name};SharedAccessKeyName=service;SharedAccessKey={KEY}");
        Credential::connection_string(KeySource::File(self.file(name, &text))).unwrap()
    }

    pub fn dps(&self) -> dps::Service {
        dps::Service::new(self.client.clone(), host(DPS), self.credential(DPS))
    }

    pub fn hub(&self) -> hub::Service {
        hub::Service::new(self.client.clone(), host(HUB), self.credential(HUB))
    }
}
