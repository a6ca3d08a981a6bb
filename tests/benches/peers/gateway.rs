//! Starts `berth gateway` in front of the emulator or a stub.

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
    let (process, address) = spawn(binary, dir, hubs, flags, None).await;
    (process, Service::new(&address.to_string(), &signature("localhost")))
}

/// Like [`start`]. With a TLS folder, the gateway serves its certificate, and trusts its authority for the hubs.
pub async fn spawn(
    binary: &str,
    dir: &Path,
    hubs: &[(&str, SocketAddr)],
    flags: &[&str],
    tls: Option<&Path>,
) -> (Server, SocketAddr) {
    let address = free_addresses(1)[0];
    let security = tls.map_or("[azure]\nplain_http = true".to_owned(), |folder| {
        let folder = folder.display();
        format!(
            "tls = {{ certificate_file = '{folder}/tls.crt', key_file = '{folder}/tls.key' }}
            [azure]
            authority_file = '{folder}/ca.crt'"
        )
    });
    let mut command = Command::new(binary);
    let mut config = format!(
        "listen = '{address}'
        amqp_listen = 'off'
        http_listen = '127.0.0.1:0'
        policies.iothubowner = {{ permissions = ['ServiceConnect'], primary_key = 'env:APP' }}
        {security}\n"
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
    (process, address)
}
