//! The names and dates in a certificate.

use std::fmt;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// The names of a certificate's subject.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateIdentity {
    pub common_name: Option<String>,
    pub dns_names: Vec<String>,
    pub uris: Vec<String>,
    /// Expiry in Unix seconds.
    pub not_after: i64,
    /// True if a DNS name equals the node name. Wildcards and the common name do not count.
    pub is_node: bool,
}

const DAY: i64 = 86_400;
/// A certificate that is valid for less time is short-lived.
const SHORT_LIFETIME: i64 = 31 * DAY;

/// A certificate's validity period in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub not_before: i64,
    pub not_after: i64,
}

impl CertificateIdentity {
    /// Parses a DER certificate without verifying it.
    pub fn parse(der: &[u8], node_name: &str) -> Option<Self> {
        let certificate = parse(der)?;
        let common_name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let mut identity = Self {
            common_name: common_name.map(str::to_owned),
            not_after: certificate.validity().not_after.timestamp(),
            ..Self::default()
        };
        let alternatives = certificate.subject_alternative_name().ok()?;
        for name in alternatives.iter().flat_map(|extension| &extension.value.general_names) {
            match name {
                GeneralName::DNSName(name) => identity.dns_names.push((*name).to_owned()),
                GeneralName::URI(uri) => identity.uris.push((*uri).to_owned()),
                _ => {}
            }
        }
        identity.is_node = identity.dns_names.iter().any(|name| name.eq_ignore_ascii_case(node_name));
        Some(identity)
    }
}

impl fmt::Display for CertificateIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.uris.first(), &self.common_name, self.dns_names.first()) {
            (Some(name), ..) | (None, None, Some(name)) => write!(f, "{}", name.escape_debug()),
            (None, Some(name), _) => write!(f, "CN={}", name.escape_debug()),
            (None, None, None) => f.write_str("an unnamed subject"),
        }
    }
}

impl Validity {
    pub const CLIENT_FIX: &str = "run `berth certs renew` or use your issuer, and replace tls.crt in this client's TLS folder; no restart is needed";

    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        parse(der).as_ref().map(Self::of)
    }

    /// Returns the validity that ends first among the intermediates of `chain` and its issuer in `roots`.
    pub(super) fn of_issuers(chain: &[CertificateDer<'_>], roots: &[CertificateDer<'_>]) -> Option<Self> {
        let last = parse(chain.last()?)?;
        let roots = roots.iter().filter_map(|der| parse(der));
        let issuers = roots.filter(|root| root.subject().as_raw() == last.issuer().as_raw());
        let root = issuers.map(|root| Self::of(&root)).max_by_key(|validity| validity.not_after);
        let intermediates = chain.iter().skip(1).filter_map(|der| Self::parse(der));
        intermediates.chain(root).min_by_key(|validity| validity.not_after)
    }

    fn of(certificate: &X509Certificate<'_>) -> Self {
        let validity = certificate.validity();
        Self { not_before: validity.not_before.timestamp(), not_after: validity.not_after.timestamp() }
    }

    /// Returns the remaining time. It is negative after the expiry.
    pub fn seconds_left(self) -> i64 {
        self.not_after - ASN1Time::now().timestamp()
    }

    /// Returns the time before its expiry from which a server's certificate of this lifetime is overdue for renewal.
    pub fn warning_seconds(lifetime: i64) -> i64 {
        (30 * DAY).min(lifetime / 4)
    }

    /// Returns the time before its expiry from which a client's certificate is overdue for renewal.
    ///
    /// Tools renew a certificate with up to a third of its life left, and a short-lived one only at its very end.
    pub fn client_warning_seconds(self) -> i64 {
        let lifetime = self.not_after - self.not_before;
        if lifetime < SHORT_LIFETIME { 0 } else { Self::warning_seconds(lifetime) }
    }

    /// Describes a client's certificate that has `left` seconds left, if it is overdue or has expired.
    pub fn client_problem(self, left: i64) -> Option<String> {
        let when = match left {
            _ if left >= self.client_warning_seconds() => return None,
            ..0 => "has expired, so the nodes refuse its calls".to_owned(),
            _ if left < 2 * DAY => format!("expires in {} h {} min", left / 3_600, left / 60 % 60),
            _ => format!("expires in {} days", left / DAY),
        };
        Some(format!("the client certificate {when}"))
    }
}

/// Puts the certificate of `public_key` first, followed by its issuers and then the rest.
///
/// TLS needs this order, but some tools export the root first.
pub(super) fn order_chain(
    mut rest: Vec<CertificateDer<'static>>,
    public_key: Option<&[u8]>,
) -> Vec<CertificateDer<'static>> {
    let mut take = |matches: &dyn Fn(&X509Certificate<'_>) -> bool| {
        let index = rest.iter().position(|der| parse(der).is_some_and(|found| matches(&found)))?;
        Some(rest.remove(index))
    };
    let leaf = take(&|found| Some(found.public_key().raw) == public_key);
    let mut chain = Vec::from_iter(std::iter::successors(leaf, |last| {
        let last = parse(last)?;
        take(&|found| found.subject().as_raw() == last.issuer().as_raw())
    }));
    chain.append(&mut rest);
    chain
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_, certificate)| certificate)
}
