//! A gateway before the emulated Azure, and apps that know nothing but its name and a key.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_azure::id::HostName;
use berth_azure::{CONNECTIONS_PER_HOST, Client, Credential, Endpoints, KeySource, System, Transport, hub};
use berth_commands::failure::Failure;
use berth_gateway::config::{AzureSettings, Permission, PolicySettings};
use berth_gateway::{Config, Gateway, Settings};

use super::{Azure, Nodes};

/// What apps call a gateway by.
pub(crate) const HOST: &str = "gateway.example";
/// The policy that apps have a key of.
pub(crate) const POLICY: &str = "app";
/// That key: the documented test vector, bytes 0 to 31.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn failed(error: &dyn std::fmt::Display) -> Failure {
    Failure::refused(format!("cannot start a gateway: {error}"))
}

/// Writes the key of the apps' policy below `folder`, for a gateway.
pub(crate) fn key_file(folder: &Path) -> Result<PathBuf, Failure> {
    file(folder, "app.key", KEY)
}

fn file(folder: &Path, name: &str, text: &str) -> Result<PathBuf, Failure> {
    let file = folder.join(name);
    std::fs::write(&file, text).map_err(|e| Failure::file("write", &file, &e))?;
    Ok(file)
}

/// An app with so many connections, which finds the gateway as `endpoints` say.
pub(crate) fn app(folder: &Path, endpoints: Endpoints, connections: usize) -> Result<hub::Service, Failure> {
    let text = format!("HostName={HOST};SharedAccessKeyName={POLICY};SharedAccessKey={KEY}");
    let source = KeySource::File(file(folder, "app.txt", &text)?);
    let credential = Credential::connection_string(source).map_err(|e| failed(&e))?;
    let transport = Transport::with_connections(endpoints, connections).map_err(|e| failed(&e))?;
    let host = HostName::new(HOST).map_err(|e| failed(&e))?;
    Ok(hub::Service::new(Client::new(transport, Arc::new(System::new())), host, credential))
}

/// Starts a gateway in this process, as `berth gateway` does, and an app of it. It serves when this returns.
pub(crate) async fn start(
    folder: &Path,
    azure: &Azure,
    nodes: &Nodes,
) -> Result<(Gateway, hub::Service), Failure> {
    let policy = PolicySettings {
        permissions: Some(vec![Permission::ServiceConnect]),
        primary_key: Some(format!("file:{}", key_file(folder)?.display())),
        ..PolicySettings::default()
    };
    let reached = azure.settings();
    let settings = Settings {
        listen: Some("127.0.0.1:0".to_owned()),
        http_listen: Some("127.0.0.1:0".to_owned()),
        endpoints: Some(nodes.addresses()),
        hosts: Some(vec![HOST.to_owned()]),
        policies: Some([(POLICY.to_owned(), policy)].into_iter().collect()),
        azure: AzureSettings {
            authority_file: reached.authority_file,
            all_at: reached.all_at,
            hub_credentials: reached.hub_credentials,
            ..AzureSettings::default()
        },
        ..Settings::default()
    };
    let config = Config::from_settings([settings]).map_err(|e| failed(&e))?;
    let gateway = Gateway::start(config).await.map_err(|e| failed(&e))?;
    gateway.ready().await;
    let address = HostName::new(&gateway.addresses().calls.to_string()).map_err(|e| failed(&e))?;
    let host = HostName::new(HOST).map_err(|e| failed(&e))?;
    let app = app(folder, Endpoints::public().plain_at(host, address), CONNECTIONS_PER_HOST)?;
    Ok((gateway, app))
}
