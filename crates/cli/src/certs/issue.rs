//! Generates P-256 keys and signs certificates.

use berth_commands::failure::Failure;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};
use uuid::Uuid;

use super::files::Certificate;
use crate::backup::refused;

pub(super) const NODE_FOLDER: &str = "node";
/// Start of the common name of each authority.
pub(super) const AUTHORITY_PREFIX: &str = "Berth CA ";
const DEFAULT_DAYS: u16 = 365;
const AUTHORITY_LIFETIME: Duration = Duration::days(3_653);
/// Certificates are backdated for machines whose clocks are behind.
const CLOCK_SKEW: Duration = Duration::hours(1);

/// The holder of a certificate.
pub(super) struct Subject {
    /// The common name, which is also the folder's name.
    pub(super) name: String,
    /// The node's TLS name, then its additional hosts. Empty for clients.
    pub(super) hosts: Vec<String>,
    /// The lifetime that its next certificate gets by default.
    pub(super) days: u16,
}

impl Subject {
    pub(super) fn node(tls_name: String, hosts: Vec<String>) -> Self {
        Self { name: NODE_FOLDER.to_owned(), hosts: [vec![tls_name], hosts].concat(), days: DEFAULT_DAYS }
    }

    pub(super) fn client(name: impl Into<String>) -> Self {
        Self { name: name.into(), hosts: Vec::new(), days: DEFAULT_DAYS }
    }

    pub(super) fn is_node(&self) -> bool {
        self.name == NODE_FOLDER
    }
}

/// Whole days omit the backdating, which would otherwise lengthen a certificate at each renewal.
pub(super) fn lifetime_days(certificate: &Certificate) -> u16 {
    u16::try_from((certificate.not_after - certificate.not_before).whole_days())
        .unwrap_or(DEFAULT_DAYS)
        .max(1)
}

pub(super) struct Signer<'a> {
    issuer: Issuer<'static, &'a KeyPair>,
    authority_expires: OffsetDateTime,
    /// Overrides each subject's lifetime.
    days: Option<u16>,
}

impl<'a> Signer<'a> {
    pub(super) fn new(authority: &Certificate, key: &'a KeyPair, days: Option<u16>) -> Result<Self, Failure> {
        if authority.not_after <= OffsetDateTime::now_utc() {
            let date = authority.not_after.date();
            return Err(refused(format!(
                "the authority expired on {date}; replace it with `berth certs rotate`"
            )));
        }
        Ok(Self {
            issuer: Issuer::new(authority_params(&authority.subject)?, key),
            authority_expires: authority.not_after,
            days,
        })
    }

    /// No certificate outlives its authority.
    pub(super) fn not_after(&self, subject: &Subject) -> OffsetDateTime {
        self.authority_expires
            .min(OffsetDateTime::now_utc() + Duration::days(self.days.unwrap_or(subject.days).into()))
    }

    /// Returns the certificate in PEM format.
    pub(super) fn sign(&self, subject: &Subject, key: &KeyPair) -> Result<String, Failure> {
        let mut params = params(&subject.name, &subject.hosts, self.not_after(subject))?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if subject.is_node() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Ok(params.signed_by(key, &self.issuer).map_err(cannot_issue)?.pem())
    }
}

/// The library's default curve is P-384, whose handshakes are several times slower.
pub(super) fn generate_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(cannot_issue)
}

/// Returns the certificate and key of a new authority in PEM format.
pub(super) fn generate_authority() -> Result<(String, String), Failure> {
    let key = generate_key()?;
    // The random suffix distinguishes the two authorities of a rotation.
    let name = format!("{AUTHORITY_PREFIX}{:08x}", Uuid::now_v7().as_u128() & 0xffff_ffff);
    let certificate = authority_params(&name)?.self_signed(&key).map_err(cannot_issue)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

fn authority_params(name: &str) -> Result<CertificateParams, Failure> {
    let mut params = params(name, &[], OffsetDateTime::now_utc() + AUTHORITY_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(name: &str, hosts: &[String], not_after: OffsetDateTime) -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::new(hosts).map_err(cannot_issue)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // The default serial number depends only on the key, so a renewal would repeat it.
    params.serial_number = Some(Uuid::now_v7().as_bytes().to_vec().into());
    params.not_before = OffsetDateTime::now_utc() - CLOCK_SKEW;
    params.not_after = not_after;
    Ok(params)
}

fn cannot_issue(error: impl std::fmt::Display) -> Failure {
    refused(format!("cannot issue a certificate: {error}"))
}
