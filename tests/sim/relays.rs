//! The relays between the nodes and Azure.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_azure::traffic_manager::ARM_HOST;
use berth_host::net::{TcpListener, TcpStream};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

use super::cluster::{NODES, OPERATOR};
use super::record::Record;
use crate::bed::ARM_TOKEN;

const ARM_PORT: u16 = 7443;
/// The load balancer through which DPS calls the allocation hook.
pub const HOOK: SocketAddr = SocketAddr::new(OPERATOR, 7402);

/// A node calls Resource Manager only over TLS. This relay ends TLS on the node's machine, so that `wire` can read the calls.
#[derive(Clone)]
pub struct ArmRelay {
    tls: TlsAcceptor,
    azure: SocketAddr,
    pub token: PathBuf,
    files: String,
}

impl ArmRelay {
    pub fn new(dir: &Path, azure: SocketAddr) -> Self {
        let identity = rcgen::generate_simple_self_signed([ARM_HOST.to_owned()]).unwrap();
        let (authority, token) = (dir.join("arm.pem"), dir.join("arm-token"));
        std::fs::write(&authority, identity.cert.pem()).unwrap();
        std::fs::write(&token, ARM_TOKEN).unwrap();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        #[expect(deprecated, reason = "the nodes also use ring")]
        let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key.into())
            .unwrap();
        let files =
            format!("authority_file = {authority:?}\narm_credential = \"file:{}\"\n", token.display());
        Self { tls: Arc::new(config).into(), azure, token, files }
    }

    /// Returns lines for the `[azure]` table of the node at `ip`.
    pub fn settings(&self, ip: IpAddr) -> String {
        format!("{}all_at = \"{ip}:{ARM_PORT}\"\ntraffic_margin_seconds = 1\n", self.files)
    }

    pub async fn serve(self, ip: IpAddr) {
        let listener = TcpListener::bind(SocketAddr::new(ip, ARM_PORT)).unwrap();
        while let Ok((stream, _)) = listener.accept().await {
            let handshake = self.tls.accept(stream);
            tokio::spawn(async move {
                if let Ok(stream) = handshake.await {
                    relay(stream, self.azure).await;
                }
            });
        }
    }
}

/// Passes each call of the hook to the node that led last.
pub async fn balance_hook(record: Record) {
    let listener = TcpListener::bind(HOOK).unwrap();
    while let Ok((stream, _)) = listener.accept().await {
        let node = NODES[record.lock().leader];
        tokio::spawn(relay(stream, SocketAddr::new(node, HOOK.port())));
    }
}

async fn relay(mut stream: impl AsyncRead + AsyncWrite + Unpin, to: SocketAddr) {
    if let Ok(mut onward) = TcpStream::connect(&[to]).await {
        let _closed = copy_bidirectional(&mut stream, &mut onward).await;
    }
}
