//! The values in a caller's `is` list.

use berth_auth::tls::CertificateIdentity;
use berth_auth::token::entra::EntraSelector;
use berth_auth::token::{Claims, StaticTokenHash};

use super::caller::CredentialKind;
use super::issuer::{IssuerEntry, service_account};

#[derive(Debug)]
pub(super) enum Selector {
    CommonName(Pattern),
    DnsName(String),
    Uri(Pattern),
    StaticToken(StaticTokenHash),
    Claims { issuer: String, rule: ClaimRule },
}

#[derive(Debug)]
pub(super) enum ClaimRule {
    Entra(EntraSelector),
    ServiceAccount(Pattern),
    Value { claim: String, value: Pattern },
}

/// An exact value, or a prefix followed by `*`.
#[derive(Debug)]
pub(super) struct Pattern(String);

impl Selector {
    /// An error omits the input, which may be a misplaced token.
    pub(super) fn parse(text: &str, issuers: &[IssuerEntry]) -> Result<Self, String> {
        match text.split_once(':').unwrap_or_default() {
            ("cert", rest) => Self::parse_certificate(rest),
            ("token", rest) => StaticTokenHash::parse(rest).map(Self::StaticToken).ok_or_else(|| {
                "expected token:sha256: and the token's hash; create one with `berth access token`".to_owned()
            }),
            (name, rest) => {
                let issuer = issuers.iter().find(|issuer| issuer.name == name).ok_or_else(|| {
                    let names: String =
                        issuers.iter().map(|issuer| format!(", `{}:`", issuer.name)).collect();
                    format!(
                        "unknown prefix; use one of `cert:`, `token:`{names}, or add an [[issuers]] entry"
                    )
                })?;
                Ok(Self::Claims { issuer: name.to_owned(), rule: ClaimRule::parse(rest, issuer)? })
            }
        }
    }

    fn parse_certificate(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some(("CN", name)) => Pattern::parse(name).map(Self::CommonName),
            Some(("DNS", name)) if name.contains('*') => {
                Err("a DNS name cannot have `*`; list each name".to_owned())
            }
            Some(("DNS", name)) => Pattern::parse(name).map(|name| Self::DnsName(name.0)),
            _ if text.contains("://") || text.starts_with("urn:") => Pattern::parse(text).map(Self::Uri),
            _ => {
                Err("expected cert:CN=NAME, cert:DNS=NAME or a URI such as cert:spiffe://DOMAIN/PATH"
                    .to_owned())
            }
        }
    }

    /// Returns the certificate's name that matches.
    pub(super) fn match_certificate<'a>(&self, certificate: &'a CertificateIdentity) -> Option<&'a str> {
        let name = match self {
            Self::CommonName(pattern) => {
                certificate.common_name.as_ref().filter(|name| pattern.matches(name))
            }
            Self::DnsName(listed) => {
                certificate.dns_names.iter().find(|name| name.eq_ignore_ascii_case(listed))
            }
            Self::Uri(pattern) => certificate.uris.iter().find(|uri| pattern.matches(uri)),
            Self::StaticToken(_) | Self::Claims { .. } => None,
        };
        name.map(String::as_str)
    }

    pub(super) fn matches_hash(&self, hash: &StaticTokenHash) -> bool {
        matches!(self, Self::StaticToken(listed) if listed == hash)
    }

    pub(super) fn needs_groups(&self, issuer_name: &str) -> bool {
        match self {
            Self::Claims { issuer, rule: ClaimRule::Entra(EntraSelector::Group(_)) } => issuer == issuer_name,
            Self::Claims { issuer, rule: ClaimRule::Value { claim, .. } } => {
                issuer == issuer_name && claim == "groups"
            }
            _ => false,
        }
    }

    pub(super) fn matches_claims(&self, issuer_name: &str, claims: &Claims) -> bool {
        matches!(self, Self::Claims { issuer, rule } if issuer == issuer_name && rule.matches(claims))
    }
}

impl ClaimRule {
    fn parse(text: &str, issuer: &IssuerEntry) -> Result<Self, String> {
        let name = &issuer.name;
        match (text.split_once('='), issuer.kind) {
            (Some(("email", _)), CredentialKind::Entra) => {
                Err(format!("Microsoft Entra ID does not verify `email`; use {name}:object:UUID"))
            }
            (Some((claim, value)), _) if !claim.is_empty() && claim.trim() == claim => {
                Ok(Self::Value { claim: claim.to_owned(), value: Pattern::parse(value)? })
            }
            (None, CredentialKind::Entra) => EntraSelector::parse(text).map(Self::Entra).ok_or_else(|| {
                format!("expected {name}:app:UUID, {name}:object:UUID, {name}:group:UUID or {name}:role:NAME")
            }),
            (None, CredentialKind::Kubernetes) => match text.split('/').collect::<Vec<_>>()[..] {
                [namespace, account] if !namespace.is_empty() && !account.is_empty() => {
                    Pattern::parse(text).map(Self::ServiceAccount)
                }
                _ => Err(format!("expected {name}:NAMESPACE/NAME")),
            },
            _ => Err(format!("expected {name}:CLAIM=VALUE")),
        }
    }

    fn matches(&self, claims: &Claims) -> bool {
        match self {
            Self::Entra(selector) => selector.matches(claims),
            Self::ServiceAccount(pattern) => {
                service_account(claims).is_some_and(|name| pattern.matches(&name))
            }
            Self::Value { claim, value } => claims.values(claim).into_iter().any(|text| value.matches(text)),
        }
    }
}

impl Pattern {
    fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() || text.trim() != text {
            return Err("the value must not be empty, or start or end with a space".to_owned());
        }
        if text.strip_suffix('*').unwrap_or(text).contains('*') {
            return Err("`*` is allowed only at the end".to_owned());
        }
        Ok(Self(text.to_owned()))
    }

    fn matches(&self, text: &str) -> bool {
        self.0.strip_suffix('*').map_or(self.0 == text, |prefix| text.starts_with(prefix))
    }
}
