//! Reports a node's expiring certificates and unusable TLS files.

use berth_auth::tls::{Tls, Validity};
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::{CertificateStatus, Condition, NodeSecurity};

use super::conditions::warning;

const DAY: i64 = 86_400;

/// The folders of the settings `tls` and `http_tls`.
#[derive(Debug, Clone)]
pub(crate) struct Certificates {
    pub(crate) node: Option<Tls>,
    pub(crate) http: Option<Tls>,
}

impl Certificates {
    /// Adds the certificates in use and any reload errors to a node's status.
    pub(super) fn add_to(&self, status: NodeSecurity) -> NodeSecurity {
        let all = [
            ("node", self.node.as_ref().and_then(Tls::validity)),
            ("authority", self.node.as_ref().and_then(Tls::authority_validity)),
            ("http", self.http.as_ref().and_then(Tls::validity)),
        ];
        let certificates = all.into_iter().filter_map(|(kind, validity)| {
            validity.map(|validity| CertificateStatus {
                kind: kind.to_owned(),
                seconds_left: validity.seconds_left(),
                lifetime_seconds: validity.not_after - validity.not_before,
            })
        });
        let tls_problems = self.node.iter().chain(&self.http).filter_map(Tls::reload_error).collect();
        NodeSecurity { certificates: certificates.collect(), tls_problems, ..status }
    }
}

pub(super) fn conditions(node: &str, status: &NodeSecurity) -> Vec<Condition> {
    let expiring = status.certificates.iter().filter_map(|certificate| {
        expiry(node, &certificate.kind, certificate.seconds_left, certificate.lifetime_seconds)
    });
    let invalid = (!status.tls_problems.is_empty()).then(|| {
        let problem = format!("node {node} keeps its previous TLS files: {}", status.tls_problems.join("; "));
        warning(ConditionKind::TlsFilesInvalid, node, problem, "correct the files before the node restarts")
    });
    expiring.chain(invalid).collect()
}

/// Warns 30 days ahead. Short-lived certificates renew automatically, so they warn only in their last quarter.
fn expiry(node: &str, of: &str, left: i64, lifetime: i64) -> Option<Condition> {
    let when = match left {
        _ if left >= Validity::warning_seconds(lifetime) => return None,
        ..0 => "has expired".to_owned(),
        _ if left < 2 * DAY => format!("expires in {} h {} min", left / 3_600, left / 60 % 60),
        _ => format!("expires in {} days", left / DAY),
    };
    let fix = match of {
        "node" => "run `berth certs renew` or use your issuer, and replace the files; no restart is needed",
        "authority" => "replace the authority; see `berth certs rotate --help`",
        _ => "replace the files in the `http_tls` folder; no restart is needed",
    };
    let problem = format!("the {of} certificate of {node} {when}");
    Some(Condition {
        critical: left < 0,
        ..warning(ConditionKind::CertificateExpiring, &format!("{node}/{of}"), problem, fix)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_period_follows_the_lifetime() {
        let critical =
            |left, lifetime| expiry("n1", "node", left, lifetime).map(|condition| condition.critical);
        assert_eq!([31, 29, -1].map(|days| critical(days * DAY, 365 * DAY)), [None, Some(false), Some(true)]);
        assert_eq!([1_200, 600].map(|seconds| critical(seconds, 3_600)), [None, Some(false)]);
    }
}
