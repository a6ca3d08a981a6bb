//! Builds rustls configurations from one version of the files.

use std::sync::Arc;

use berth_io::tls::certificate_problem;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::files::{PemFile, TlsFiles, TlsSource};
use super::identity::order_chain;
use super::verify::{DeferredClientVerifier, Expected, PROVIDER, ServerVerifier, Trust};
use super::{Protocol, TlsError, Validity};

pub(super) const HTTP2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

#[derive(Default)]
pub(super) struct LoadedTls {
    pub(super) digest: Vec<u8>,
    /// This side's certificate and its intermediates.
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) authority_validity: Option<Validity>,
    pub(super) trust: Option<Arc<Trust>>,
    pub(super) client: Option<Arc<ClientConfig>>,
    grpc: Option<Arc<ServerConfig>>,
    http: Option<Arc<ServerConfig>>,
}

impl LoadedTls {
    pub(super) fn new(source: &TlsSource, files: &TlsFiles) -> Result<Self, TlsError> {
        let key = files.pair.as_ref().map(certified_key).transpose()?;
        let chain = key.as_ref().map(|key| key.cert.clone()).unwrap_or_default();
        let key = key.map(|key| Arc::new(SingleCertAndKey::from(key)));
        let server =
            |protocol, alpn: &[&[u8]]| key.clone().map(|key| server_config(key, protocol, alpn)).transpose();
        let mut loaded = Self { digest: files.digest(), chain, ..Self::default() };
        if matches!(source, TlsSource::Server { .. }) {
            return Ok(Self { http: server(Protocol::Http1, &[HTTP1])?, ..loaded });
        }

        let is_node = matches!(source, TlsSource::Node { .. });
        let trust =
            Arc::new(Trust::new(root_store(files.authorities.as_ref())?, source.node_name(), !is_node)?);
        if let (true, Some([certificate, _]), Some(authorities)) = (is_node, &files.pair, &files.authorities)
        {
            trust.verify(&loaded.chain, &Expected::Node, UnixTime::now()).map_err(|error| {
                certificate.unusable(format!("this certificate {}", certificate_problem(&error)))
            })?;
            loaded.authority_validity = Validity::of_issuers(&loaded.chain, &authorities.certificates()?);
            // Each listener also offers the other protocol, so that it can name the right port.
            loaded.grpc = server(Protocol::Grpc, &[HTTP2, HTTP1])?;
            loaded.http = server(Protocol::Http1, &[HTTP1, HTTP2])?;
        }
        let mut client = client_config(Some(Arc::clone(&trust)), key)?;
        client.alpn_protocols = vec![HTTP2.to_vec()];
        Ok(Self { trust: Some(trust), client: Some(Arc::new(client)), ..loaded })
    }

    pub(super) fn server(&self, protocol: Protocol) -> Option<Arc<ServerConfig>> {
        match protocol {
            Protocol::Grpc => self.grpc.clone(),
            Protocol::Http1 => self.http.clone(),
        }
    }
}

fn certified_key([certificate, key]: &[PemFile; 2]) -> Result<CertifiedKey, TlsError> {
    let certificates = certificate.certificates()?;
    let signer = PROVIDER.key_provider.load_private_key(key.key()?).map_err(|_| {
        key.unusable("the key is damaged or unsupported; use P-256, P-384, Ed25519 or RSA 2048 to 4096")
    })?;
    let chain = order_chain(certificates, signer.public_key().as_deref());
    let certified = CertifiedKey::new(chain, signer);
    match certified.keys_match() {
        Ok(()) => Ok(certified),
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err(key.unusable("the key does not match the certificate; replace both files together"))
        }
        Err(error) => Err(certificate.unusable(format!("this certificate {}", certificate_problem(&error)))),
    }
}

fn root_store(authorities: Option<&PemFile>) -> Result<RootCertStore, TlsError> {
    let Some(file) = authorities else {
        return Ok(RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() });
    };
    let mut roots = RootCertStore::empty();
    for (number, root) in (1..).zip(file.certificates()?) {
        roots.add(root).map_err(|error| {
            file.unusable(format!("certificate {number} {}", certificate_problem(&error)))
        })?;
    }
    Ok(roots)
}

fn server_config(
    key: Arc<SingleCertAndKey>,
    protocol: Protocol,
    alpn: &[&[u8]],
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(match protocol {
            Protocol::Grpc => Arc::new(DeferredClientVerifier),
            Protocol::Http1 => WebPkiClientVerifier::no_client_auth(),
        })
        .with_cert_resolver(key);
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    if protocol == Protocol::Grpc {
        // A resumed session would keep the client's old certificate after a renewal.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    Ok(Arc::new(config))
}

pub(super) fn client_config(
    trust: Option<Arc<Trust>>,
    key: Option<Arc<SingleCertAndKey>>,
) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier(trust)));
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(key),
        None => builder.with_no_client_auth(),
    };
    // A resumed session would skip the verification.
    config.resumption = Resumption::disabled();
    Ok(config)
}
