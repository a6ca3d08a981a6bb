//! The emulator's CA and server certificate, generated at each start.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use thiserror::Error;

#[derive(Debug, Error)]
pub enum TlsError {
    #[error("failed to generate a certificate")]
    Certificate(#[from] rcgen::Error),
    #[error("a certificate could not be used")]
    Use(#[from] rustls::Error),
    /// The library's error is dropped, because it can quote the file.
    #[error("`webhook.ca_file` must hold valid PEM certificates, in ASCII without a byte order mark")]
    Pem,
}

/// TLS settings for the listener and the webhook client.
pub(crate) struct Tls {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) ca_pem: String,
}

impl Tls {
    /// Generates a CA and a certificate for `names`. The client trusts that CA and the CAs in `trusted_pem`.
    pub(crate) fn new(names: Vec<String>, trusted_pem: Option<&[u8]>) -> Result<Self, TlsError> {
        let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut ca = params(Vec::new())?;
        ca.distinguished_name.push(DnType::CommonName, "Berth emulator authority");
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let ca_certificate = ca.self_signed(&ca_key)?;
        let issuer = Issuer::new(ca, ca_key);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut leaf = params(names)?;
        leaf.distinguished_name.push(DnType::CommonName, "Berth emulator");
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        leaf.use_authority_key_identifier_extension = true;
        let certificate = leaf.signed_by(&key, &issuer)?;
        let chain = vec![certificate.der().clone(), ca_certificate.der().clone()];
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        #[expect(
            deprecated,
            reason = "ring has no post-quantum algorithms, but builds with only a C compiler"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        server.alpn_protocols = vec![b"http/1.1".to_vec()];
        let mut roots = RootCertStore::empty();
        roots.add(ca_certificate.der().clone())?;
        for certificate in trusted_pem.into_iter().flat_map(CertificateDer::pem_slice_iter) {
            certificate.ok().and_then(|certificate| roots.add(certificate).ok()).ok_or(TlsError::Pem)?;
        }
        if trusted_pem.is_some() && roots.len() == 1 {
            return Err(TlsError::Pem);
        }
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self { server: Arc::new(server), client: Arc::new(client), ca_pem: ca_certificate.pem() })
    }
}

fn params(names: Vec<String>) -> Result<CertificateParams, TlsError> {
    let mut params = CertificateParams::new(names)?;
    // Use a long, fixed validity period that does not depend on the emulator's clock.
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2049, 12, 31);
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params)
}
