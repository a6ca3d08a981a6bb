//! Explains TLS errors in plain words. The library prints most of them in their debug form.

use std::io;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{AlertDescription, CertificateError, Error};

/// The parser's own message can quote the file.
pub const DAMAGED_PEM: &str = "a PEM section is truncated or damaged; copy the file again";

/// Returns the certificates in the output of [`crate::text::read_pem`].
pub fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().map_err(|_| DAMAGED_PEM)
}

/// Rewords an error of a TLS stream, and keeps its kind.
pub fn reword(error: io::Error) -> io::Error {
    match cause(&error) {
        Some(cause) => io::Error::new(error.kind(), describe(cause)),
        None => error,
    }
}

/// Returns the TLS error inside `error`.
pub fn cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Describes the failure of a connection.
pub fn describe(error: &Error) -> String {
    use AlertDescription as Alert;
    let text = match error {
        Error::InvalidCertificate(_) => {
            return format!("the other side's certificate {}", certificate_problem(error));
        }
        Error::AlertReceived(Alert::UnknownCA) => {
            "the other side does not trust the authority of this side's certificate"
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            "the other side reports that this side's certificate has expired; renew it, or check the clocks"
        }
        Error::AlertReceived(Alert::CertificateRequired) => "the other side requires a client certificate",
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown,
        ) => "the other side refused this side's certificate; check its names and its issuer",
        Error::AlertReceived(Alert::UnrecognisedName) => "the other side does not serve this host name",
        Error::AlertReceived(Alert::NoApplicationProtocol) | Error::NoApplicationProtocol => {
            "the two sides have no application protocol in common; check the port"
        }
        Error::AlertReceived(
            Alert::ProtocolVersion | Alert::HandshakeFailure | Alert::InsufficientSecurity,
        )
        | Error::PeerIncompatible(_) => {
            "the two sides have no TLS version, cipher or signature algorithm in common; use TLS 1.2 or 1.3"
        }
        Error::AlertReceived(alert) => {
            return format!("the other side ended the connection with TLS alert {}", u8::from(*alert));
        }
        Error::InvalidMessage(_) => "the other side sent data that is not TLS; check the port and the scheme",
        Error::NoCertificatesPresented => "the other side sent no certificate",
        Error::General(text) => text,
        _ => "the other side violated the TLS protocol; check for a proxy between the two sides",
    };
    text.to_owned()
}

/// Returns the problem and its fix, as text that continues "the certificate".
pub fn certificate_problem(error: &Error) -> String {
    use CertificateError as E;
    let Error::InvalidCertificate(error) = error else { return format!("is invalid: {}", describe(error)) };
    let text = match error {
        E::Expired | E::ExpiredContext { .. } => "has expired; renew it",
        E::NotValidYet | E::NotValidYetContext { .. } => "is not valid yet; check the clocks",
        E::UnknownIssuer | E::BadSignature => {
            "is not signed by a trusted authority; check that ca.crt, or the configured authority file, contains its issuer"
        }
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage; clients need clientAuth and servers need serverAuth"
        }
        E::NotValidForName | E::NotValidForNameContext { .. } => {
            "does not list this host name as a subject alternative name; check the address"
        }
        E::UnsupportedSignatureAlgorithmContext { .. }
        | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "has an unsupported signature, such as SHA-1; sign it with SHA-256 and a P-256, P-384 or RSA key"
        }
        E::BadEncoding => "is damaged; copy it again",
        E::Other(other) => match other.0.downcast_ref() {
            Some(error) => chain_problem(error),
            // Berth's own verifier wrote this text.
            None => return other.0.to_string(),
        },
        _ => INVALID,
    };
    text.to_owned()
}

const INVALID: &str = "is malformed or uses an unsupported feature; inspect it with `openssl x509 -text`";

fn chain_problem(error: &webpki::Error) -> &'static str {
    use webpki::Error as E;
    match error {
        E::UnsupportedCertVersion => {
            "is an X.509 version 1 certificate, or has one in its chain; issue it with a subjectAltName extension, \
             as in `openssl x509 -req -extfile FILE`, or use `berth certs create`"
        }
        E::CaUsedAsEndEntity => {
            "is that of an authority (CA:TRUE), which is the default of `openssl req -x509`; issue one with CA:FALSE"
        }
        E::EndEntityUsedAsCa => {
            "is signed by a certificate that is not an authority; issue that one with CA:TRUE"
        }
        E::PathLenConstraintViolated | E::MaximumPathDepthExceeded => {
            "has more intermediates than its authority allows; issue it with a shorter chain"
        }
        E::NameConstraintViolation => {
            "has a name that its authority may not certify; check the name constraints"
        }
        E::UnsupportedCriticalExtension => {
            "has an unsupported critical extension; issue it without that extension"
        }
        _ => INVALID,
    }
}
