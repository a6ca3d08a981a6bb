//! Certificates, role files and TLS connections for test clusters.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fs, io};

use berth_auth::tls::{CA_FILE, DEFAULT_NODE_NAME, Tls};
use berth_host::net::TcpStream;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint, Uri};

use super::{Cli, Cluster, WAIT_TIMEOUT};

/// The names of all roles.
pub const ROLES: [&str; 6] = ["lookup", "report", "viewer", "operator", "topology", "admin"];

/// Each node's TLS folder, by client address. A running load reads it to follow changes of mode.
static NODE_FOLDERS: Mutex<BTreeMap<SocketAddr, Option<PathBuf>>> = Mutex::new(BTreeMap::new());

/// The connections that a node accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    Plain,
    /// TLS and plain connections.
    Mixed,
    Tls,
}

/// Returns a role file that grants each role to the certificate of the same name.
pub fn role_file() -> String {
    ROLES
        .map(|role| {
            format!("[[callers]]\nname = \"{role}\"\nis = [\"cert:CN={role}\"]\nroles = [\"{role}\"]\n\n")
        })
        .concat()
}

/// A folder that `berth certs` manages.
pub struct Certs {
    cli: Cli,
    dir: PathBuf,
}

impl Certs {
    /// Creates an authority and a node certificate.
    pub fn create(binary: impl AsRef<Path>, dir: impl AsRef<Path>) -> Self {
        let certs = Self { cli: Cli::new(binary), dir: dir.as_ref().to_owned() };
        certs.run("create");
        certs
    }

    pub fn dir(&self) -> PathBuf {
        self.dir.clone()
    }

    pub fn node(&self) -> PathBuf {
        self.dir.join("node")
    }

    /// Returns a client's folder. Issues the certificate on first use.
    pub fn client(&self, name: &str) -> PathBuf {
        let folder = self.dir.join(name);
        if !folder.exists() {
            self.run(&format!("create --client {name}"));
        }
        folder
    }

    /// Returns a folder that trusts the authority and has no client certificate.
    pub fn ca_only(&self) -> PathBuf {
        let folder = self.dir.join("ca-only");
        if fs::create_dir(&folder).is_ok() {
            std::os::unix::fs::symlink(self.dir.join("authority").join(CA_FILE), folder.join(CA_FILE))
                .expect("cannot link the authority's certificate");
        }
        folder
    }

    pub fn renew(&self) {
        self.run("renew");
    }

    /// Runs one of the three steps of a rotation.
    pub fn rotate(&self) {
        self.run("rotate");
    }

    fn run(&self, command: &str) {
        self.cli.ok(&format!("certs {command} {}", self.dir.display()));
    }
}

impl Cluster {
    /// Returns a path in the cluster's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the cluster's certificates. Creates them on first use.
    pub fn certs(&self) -> &Certs {
        self.certs.get_or_init(|| Certs::create(&self.binary, self.path("certs")))
    }

    pub fn access_file(&self) -> PathBuf {
        self.path("access.toml")
    }

    /// Replaces the role file atomically. Nodes read it only if [`super::ClusterOptions::access`] is set.
    pub fn write_access(&self, text: &str) {
        let temporary = self.path("access.new");
        fs::write(&temporary, text).expect("cannot write the role file");
        fs::rename(temporary, self.access_file()).expect("cannot replace the role file");
    }

    /// Sets a node's mode for its next start.
    pub fn set_security(&mut self, index: usize, security: Security) {
        self.nodes[index].security = security;
        self.update_bootstrap_list(index);
    }

    /// Returns a lazy channel that uses a TLS folder, or else plain TCP.
    pub fn channel_as(&self, index: usize, folder: Option<&Path>) -> Channel {
        channel_to(self.nodes[index].client, folder)
    }

    /// Registers a node's mode for [`admin_channel`] and returns its security settings as TOML.
    pub(super) fn configure_security(&self, index: usize) -> String {
        let node = &self.nodes[index];
        let folder = (node.security != Security::Plain).then(|| self.certs().node());
        let mut settings = String::new();
        if let Some(folder) = &folder {
            settings += &format!("tls = {folder:?}\ninsecure = {}\n", node.security == Security::Mixed);
        }
        if self.options.access.is_some() && folder.is_some() {
            settings += &format!("access = {:?}\n", self.access_file());
        }
        NODE_FOLDERS.lock().expect("a poisoned lock").insert(node.client, folder);
        settings
    }
}

/// Like [`Cluster::channel_as`], for any port of a node.
pub fn channel_to(addr: SocketAddr, folder: Option<&Path>) -> Channel {
    let folder = folder.map(Path::to_owned);
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address is a URI");
    let connector = tower::service_fn(move |_: Uri| connect(addr, folder.clone()));
    endpoint.timeout(WAIT_TIMEOUT).connect_with_connector_lazy(connector)
}

/// Returns a lazy channel with all rights. It presents the node certificate if the node has TLS.
pub fn admin_channel(endpoint: &Endpoint, addr: SocketAddr) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let folder = NODE_FOLDERS.lock().expect("a poisoned lock").get(&addr).cloned().flatten();
        connect(addr, folder)
    }))
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

async fn connect(addr: SocketAddr, folder: Option<PathBuf>) -> io::Result<TokioIo<Box<dyn Stream>>> {
    let tcp = TcpStream::connect(&[addr]).await?;
    tcp.set_nodelay(true)?;
    let stream: Box<dyn Stream> = match folder {
        None => Box::new(tcp),
        Some(folder) => {
            let tls = Tls::client(Some(&folder), DEFAULT_NODE_NAME).map_err(io::Error::other)?;
            Box::new(tls.connect(DEFAULT_NODE_NAME, tcp).await.map_err(io::Error::other)?)
        }
    };
    Ok(TokioIo::new(stream))
}
