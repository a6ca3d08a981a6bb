//! A gateway in front of the emulator, and IoT Hub service clients that call it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_azure::id::HostName;
use berth_azure::{CONNECTIONS_PER_HOST, Client, Credential, Endpoints, KeySource, System, Transport, hub};
use berth_commands::failure::Failure;
use berth_gateway::config::{AzureSettings, Permission, PolicySettings};
use berth_gateway::{Config, Gateway, Settings};

use super::azure::KEY;
use super::{EmulatedAzure, LocalCluster};

pub(crate) const HOST: &str = "gateway.example";
/// Name of the clients' shared access policy.
pub(crate) const POLICY: &str = "app";

fn start_error(error: &dyn std::fmt::Display) -> Failure {
    Failure::refused(format!("cannot start a gateway: {error}"))
}

/// Writes the policy's key to a file for the gateway's configuration.
pub(crate) fn write_key_file(dir: &Path) -> Result<PathBuf, Failure> {
    write_file(dir, "app.key", KEY)
}

pub(crate) fn write_file(dir: &Path, name: &str, text: &str) -> Result<PathBuf, Failure> {
    let file = dir.join(name);
    std::fs::write(&file, text).map_err(|e| Failure::file("write", &file, &e))?;
    Ok(file)
}

/// Creates a service client that reaches the gateway through `endpoints`.
pub(crate) fn connect_app(
    dir: &Path,
    endpoints: Endpoints,
    connections: usize,
) -> Result<hub::Service, Failure> {
    let text = format!("HostName={HOST};SharedAccessKeyName={POLICY};SharedAccessKey={KEY}");
    let source = KeySource::File(write_file(dir, "app.txt", &text)?);
    let credential = Credential::connection_string(source).map_err(|e| start_error(&e))?;
    let transport = Transport::with_connections(endpoints, connections).map_err(|e| start_error(&e))?;
    let host = HostName::new(HOST).map_err(|e| start_error(&e))?;
    Ok(hub::Service::new(Client::new(transport, Arc::new(System::new())), host, credential))
}

/// Starts an in-process gateway and waits until it is ready. Returns it with a client.
pub(crate) async fn start(
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
) -> Result<(Gateway, hub::Service), Failure> {
    let settings = Settings {
        listen: Some("127.0.0.1:0".to_owned()),
        http_listen: Some("127.0.0.1:0".to_owned()),
        endpoints: Some(nodes.addresses()),
        hosts: Some(vec![HOST.to_owned()]),
        ..Settings::default()
    };
    let gateway = start_with(dir, azure, settings).await?;
    let app = connect_plain(dir, gateway.addresses().calls)?;
    Ok((gateway, app))
}

/// Adds the policy and the emulator to `settings`, starts a gateway and waits until it is ready.
pub(crate) async fn start_with(
    dir: &Path,
    azure: &EmulatedAzure,
    settings: Settings,
) -> Result<Gateway, Failure> {
    let policy = PolicySettings {
        permissions: Some(vec![
            Permission::RegistryRead,
            Permission::RegistryWrite,
            Permission::ServiceConnect,
        ]),
        primary_key: Some(format!("file:{}", write_key_file(dir)?.display())),
        ..PolicySettings::default()
    };
    let azure_settings = azure.settings();
    let settings = Settings {
        policies: Some([(POLICY.to_owned(), policy)].into_iter().collect()),
        azure: AzureSettings {
            authority_file: azure_settings.authority_file,
            all_at: azure_settings.all_at,
            hub_credentials: azure_settings.hub_credentials,
            ..AzureSettings::default()
        },
        ..settings
    };
    let config = Config::from_settings(settings).map_err(|e| start_error(&e))?;
    let gateway = Gateway::start(config).await.map_err(|e| start_error(&e))?;
    gateway.ready().await;
    Ok(gateway)
}

/// Creates a service client for a gateway listener without TLS.
pub(crate) fn connect_plain(dir: &Path, address: SocketAddr) -> Result<hub::Service, Failure> {
    let address = HostName::new(&address.to_string()).map_err(|e| start_error(&e))?;
    let host = HostName::new(HOST).map_err(|e| start_error(&e))?;
    connect_app(dir, Endpoints::public().plain_at(host, address), CONNECTIONS_PER_HOST)
}

/// Opens an AMQP connection with the address and credential of `service`.
pub(crate) async fn connect_amqp(service: &hub::Service) -> Result<berth_amqp::Client, Failure> {
    let host = service.host().as_str();
    let failed =
        |e: &dyn std::fmt::Display| Failure::refused(format!("cannot connect to {host} over AMQP: {e}"));
    let token = service.amqp_token().await.map_err(|e| failed(&e))?;
    let stream = service.amqp_stream().await.map_err(|e| failed(&e))?;
    berth_amqp::Client::connect(stream, host, token.expose()).await.map_err(|e| failed(&e))
}
