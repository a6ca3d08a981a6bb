//! TLS for nodes, clients and the gateway, with files that reload without a restart.
//!
//! A node is identified by one DNS name in its certificate, never by its address.

mod error;
mod files;
mod identity;
mod loaded;
mod stream;
#[cfg(test)]
mod tests;
mod verify;

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_io::blocking::{FILE_TIMEOUT, SharedReads};
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::{CertificateDer, DnsName, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub use error::{HandshakeError, TlsError};
pub use files::{read_certificates, read_pem};
pub use identity::{CertificateIdentity, Validity};
pub use stream::TlsStream;

use files::TlsSource;
use loaded::LoadedTls;
use stream::TrustWatch;
use verify::Expected;

/// The DNS name that marks a certificate as a node's, unless `tls_name` sets another.
pub const DEFAULT_NODE_NAME: &str = "node.berth.internal";
/// The trusted authorities in a TLS folder.
pub const CA_FILE: &str = "ca.crt";
/// The certificate and its intermediates in a TLS folder.
pub const CERTIFICATE_FILE: &str = "tls.crt";
/// The private key in a TLS folder.
pub const KEY_FILE: &str = "tls.key";
/// Interval at which [`Tls::reload_loop`] reads the files.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The result of verifying a client's certificate. `Ok(None)` means that the client sent none.
pub type ClientIdentity = Result<Option<CertificateIdentity>, HandshakeError>;

/// The main protocol of a listener. Only gRPC listeners request client certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    Http1,
}

/// A TLS configuration that follows its files. Clones share state.
#[derive(Clone)]
pub struct Tls(Arc<TlsState>);

struct TlsState {
    source: TlsSource,
    current: RwLock<Arc<LoadedTls>>,
    /// Incremented after each change of `current`.
    generation: AtomicU64,
    /// Runs one reload at a time, so a slow one cannot overwrite a later one.
    reloads: SharedReads<Result<(), String>>,
    reload_error: Mutex<Option<String>>,
}

impl Tls {
    /// Loads a node's folder. Fails unless the certificate is valid, trusted by `ca.crt` and has `node_name`.
    pub fn node(dir: &Path, node_name: &str) -> Result<Self, TlsError> {
        check_node_name(node_name)?;
        Self::load(TlsSource::Node { dir: dir.to_owned(), node_name: node_name.to_owned() })
    }

    /// Loads a client's folder, in which the certificate and key are optional. `None` trusts the public web
    /// authorities.
    pub fn client(dir: Option<&Path>, node_name: &str) -> Result<Self, TlsError> {
        check_node_name(node_name)?;
        Self::load(TlsSource::Client { dir: dir.map(Path::to_owned), node_name: node_name.to_owned() })
    }

    /// Loads the certificate of an HTTPS server.
    pub fn server(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        Self::load(TlsSource::Server { certificate: certificate.to_owned(), key: key.to_owned() })
    }

    fn load(source: TlsSource) -> Result<Self, TlsError> {
        let current = RwLock::new(Arc::new(LoadedTls::new(&source, &source.read()?)?));
        let (generation, reload_error) = Default::default();
        let reloads = SharedReads::new(FILE_TIMEOUT);
        Ok(Self(Arc::new(TlsState { source, current, generation, reloads, reload_error })))
    }

    /// Returns the DNS name that identifies node certificates.
    pub fn node_name(&self) -> &str {
        self.0.source.node_name()
    }

    /// Returns the names in this side's certificate.
    pub fn identity(&self) -> Option<CertificateIdentity> {
        CertificateIdentity::parse(self.current().chain.first()?, self.0.source.node_name())
    }

    /// Returns the validity of this side's certificate.
    pub fn validity(&self) -> Option<Validity> {
        Validity::parse(self.current().chain.first()?)
    }

    /// Returns the validity of the issuing authority that expires first.
    pub fn authority_validity(&self) -> Option<Validity> {
        self.current().authority_validity
    }

    /// Returns the reason why the current files are not in use.
    pub fn reload_error(&self) -> Option<String> {
        self.0.reload_error.lock().clone()
    }

    /// Runs the client's handshake, without a timeout.
    ///
    /// A node accepts only other nodes. A client also accepts a certificate for `host`, and first reloads its
    /// files.
    pub async fn connect<IO>(&self, host: &str, io: IO) -> Result<TlsStream<IO>, HandshakeError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        if matches!(self.0.source, TlsSource::Client { dir: Some(_), .. }) {
            self.reload().await;
        }
        let (generation, name) = (self.generation(), server_name(host)?);
        let config = self.current().client.clone().ok_or_else(unsupported)?;
        let stream = Box::pin(TlsConnector::from(config).connect(name.clone(), io)).await?;
        let expected = Expected::Server(name);
        let watch = TrustWatch { tls: self.clone(), generation, expected, verified_at: UnixTime::now() };
        Ok(TlsStream::new(stream.into(), Some(watch)))
    }

    /// Runs the server's handshake, without a timeout.
    ///
    /// An untrusted client certificate does not fail the handshake, because most gRPC libraries hide TLS alerts.
    /// The server must check the [`ClientIdentity`] and can then explain its refusal.
    pub async fn accept<IO>(&self, io: IO, protocol: Protocol) -> io::Result<(TlsStream<IO>, ClientIdentity)>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let config = self.current().server(protocol).ok_or_else(unsupported)?;
        let stream = Box::pin(TlsAcceptor::from(config).accept(io)).await.map_err(berth_io::tls::reword)?;
        let (generation, verified_at, expected) = (self.generation(), UnixTime::now(), Expected::Client);
        let chain = stream.get_ref().1.peer_certificates().filter(|chain| !chain.is_empty());
        let identity = chain.map(|chain| self.verify(chain, &expected, verified_at)).transpose();
        let watch = matches!(identity, Ok(Some(_))).then(|| TrustWatch {
            tls: self.clone(),
            generation,
            expected,
            verified_at,
        });
        Ok((TlsStream::new(stream.into(), watch), identity))
    }

    /// Reloads the files periodically.
    pub async fn reload_loop(self) -> ! {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            self.reload().await;
        }
    }

    /// Applies changed files. If they are invalid, the previous configuration stays in use.
    pub async fn reload(&self) {
        let state = Arc::clone(&self.0);
        let result =
            self.0.reloads.run("", move || state.apply_changes().map_err(|error| error.to_string())).await;
        let path = self.0.source.path().unwrap_or(Path::new("")).display();
        let error = result.unwrap_or_else(|error| Err(format!("cannot read {path}: {error}"))).err();
        let previous = std::mem::replace(&mut *self.0.reload_error.lock(), error.clone());
        if error.is_some() && error != previous {
            tracing::warn!(error, "cannot reload the TLS files; keeping the previous ones");
        }
    }

    fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        expected: &Expected,
        at: UnixTime,
    ) -> Result<CertificateIdentity, HandshakeError> {
        let trust = self.current().trust.clone().ok_or_else(unsupported)?;
        trust.verify(chain, expected, at).map_err(|error| HandshakeError::certificate(expected, &error))
    }

    fn current(&self) -> Arc<LoadedTls> {
        Arc::clone(&self.0.current.read())
    }

    fn generation(&self) -> u64 {
        self.0.generation.load(Ordering::Acquire)
    }
}

impl TlsState {
    fn apply_changes(&self) -> Result<(), TlsError> {
        let files = self.source.read()?;
        if files.digest() != self.current.read().digest {
            let next = Arc::new(LoadedTls::new(&self.source, &files)?);
            *self.current.write() = next;
            self.generation.fetch_add(1, Ordering::Release);
            tracing::info!(path = self.source.path().and_then(Path::to_str), "loaded new TLS files");
        }
        Ok(())
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.0.source).finish()
    }
}

/// Checks that `name` can be the DNS name of node certificates.
pub fn check_node_name(name: &str) -> Result<(), TlsError> {
    DnsName::try_from(name).map(drop).map_err(|_| TlsError::NodeName(name.to_owned()))
}

/// Returns the certificates that a server presents, without verifying them.
pub async fn fetch_chain<IO>(host: &str, io: IO) -> Result<Vec<CertificateDer<'static>>, HandshakeError>
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let config = loaded::client_config(None, None).map_err(io::Error::other)?;
    let stream = Box::pin(TlsConnector::from(Arc::new(config)).connect(server_name(host)?, io)).await?;
    Ok(stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec())
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|_| io::Error::other(format!("`{host}` is not a DNS name or an IP address")))
}

fn unsupported() -> io::Error {
    io::Error::other("the TLS configuration does not support this kind of connection")
}
