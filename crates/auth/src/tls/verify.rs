//! Verifies certificate chains.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};

use super::CertificateIdentity;
use super::error::NameMismatch;

#[expect(deprecated, reason = "ring has no post-quantum algorithms, but builds with only a C compiler")]
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(crypto::ring::default_provider()));

/// The role that a certificate must be valid for. A node certificate is valid for all of them.
#[derive(Debug)]
pub(super) enum Expected {
    Node,
    Client,
    Server(ServerName<'static>),
}

/// The trusted authorities and the node name.
#[derive(Debug)]
pub(super) struct Trust {
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    node_name: String,
    /// False on nodes, which connect only to other nodes.
    accepts_host_names: bool,
}

impl Trust {
    pub(super) fn new(
        roots: RootCertStore,
        node_name: &str,
        accepts_host_names: bool,
    ) -> Result<Self, Error> {
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&PROVIDER))
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        Ok(Self { roots, clients, node_name: node_name.to_owned(), accepts_host_names })
    }

    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        expected: &Expected,
        at: UnixTime,
    ) -> Result<CertificateIdentity, Error> {
        let (leaf, rest) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let (parsed, name) = (ParsedCertificate::try_from(leaf)?, &self.node_name);
        let identity = CertificateIdentity::parse(leaf, name).ok_or(CertificateError::BadEncoding)?;
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        let as_server =
            || verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, rest, at, algorithms);
        let as_client = || self.clients.verify_client_cert(leaf, rest, at).map(drop);
        match expected {
            // Either key usage suffices, so that one certificate serves both directions.
            _ if identity.is_node => as_server().or_else(|error| as_client().map_err(|_| error))?,
            Expected::Client => as_client()?,
            Expected::Server(host) if self.accepts_host_names => {
                as_server()?;
                verify_server_name(&parsed, host).map_err(|_| {
                    let (host, found) = (host.to_str(), &identity.dns_names);
                    mismatch(format!("is for {found:?}, not for {host} or {name}; check --tls-name"))
                })?;
            }
            Expected::Node | Expected::Server(_) => {
                return Err(mismatch(format!(
                    "does not name a node: {identity} lacks the DNS name {name}; use a node certificate, or check \
                     --tls-name"
                )));
            }
        }
        Ok(identity)
    }
}

fn mismatch(text: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(NameMismatch(text)))).into()
}

/// Implements the checks that the other side holds its certificate's key. Both verifier traits require them.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            crypto::verify_tls12_signature(
                message,
                leaf,
                signature,
                &PROVIDER.signature_verification_algorithms,
            )
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            crypto::verify_tls13_signature(
                message,
                leaf,
                signature,
                &PROVIDER.signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER.signature_verification_algorithms.supported_schemes()
        }
    };
}

/// Verifies a server. Only [`super::fetch_chain`], which sends no data, passes `None`.
#[derive(Debug)]
pub(super) struct ServerVerifier(pub(super) Option<Arc<Trust>>);

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(trust) = &self.0 {
            let chain: Vec<_> = std::iter::once(leaf).chain(intermediates).cloned().collect();
            trust.verify(&chain, &Expected::Server(host.to_owned()), now)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    signature_checks!();
}

/// Requests a client certificate and checks that the client holds its key. [`super::Tls::accept`] verifies the
/// chain after the handshake.
#[derive(Debug)]
pub(super) struct DeferredClientVerifier;

impl ClientCertVerifier for DeferredClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _leaf: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signature_checks!();
}
