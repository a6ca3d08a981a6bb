//! Starts `berth gateway` in front of the emulator.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use berth_azure::{Secret, SharedKey};
use berth_tests::process::eventually;
use tokio::net::TcpStream;

use crate::server::{Server, free_addresses};
use crate::service::Service;

/// The public test key of the emulated hubs. The gateway's policy uses it too.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// The year 2100, in seconds since the Unix epoch.
const EXPIRY: u64 = 4_102_444_800;

/// Returns an `Authorization` header for a hub, or for the gateway's host `localhost`.
pub fn signature(host: &str) -> String {
    let key = SharedKey::decode(&Secret::new(KEY.to_owned())).unwrap();
    key.sas_token(host, "iothubowner", EXPIRY).expose().to_owned()
}

/// Starts a gateway with default limits, and its settings in `dir`. Like an app, it calls the hubs without TLS.
pub async fn start(
    binary: &str,
    dir: &Path,
    hubs: &[(&str, SocketAddr)],
    flags: &[&str],
) -> (Server, Service) {
    let address = free_addresses(1)[0];
    let mut command = Command::new(binary);
    let mut config = format!(
        "listen = '{address}'
        amqp_listen = 'off'
        http_listen = '127.0.0.1:0'
        policies.iothubowner = {{ permissions = ['ServiceConnect'], primary_key = 'env:APP' }}
        [azure]
        plain_http = true\n"
    );
    for (number, (hub, emulator)) in hubs.iter().enumerate() {
        config +=
            &format!("addresses.'{hub}' = '{emulator}'\nhub_credentials.'{hub}' = 'env:HUB_{number}'\n");
        let credential = format!("HostName={hub};SharedAccessKeyName=iothubowner;SharedAccessKey={KEY}");
        command.env(format!("HUB_{number}"), credential);
    }
    let file = dir.join(format!("gateway-{}.toml", address.port()));
    std::fs::write(&file, config).unwrap();
    command.arg("gateway").args(flags).arg("--config").arg(file);
    let process = Server::spawn(command.env("APP", KEY).stdout(Stdio::null()).stderr(Stdio::null()));
    eventually(|| async { TcpStream::connect(address).await.ok() }).await.unwrap();
    (process, Service::new(&address.to_string(), &signature("localhost")))
}
