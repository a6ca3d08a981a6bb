//! Matches credentials against one version of the role file.

use std::time::{Duration, UNIX_EPOCH};

use berth_auth::tls::CertificateIdentity;
use berth_auth::token::{Claims, StaticTokenHash, TokenError, TokenVerifier, unverified_issuer};
use berth_proto::disk::ACTOR_BYTES_MAX;

use super::caller::{Caller, CredentialKind, Role, Roles};
use super::file::RoleFile;
use super::issuer::IssuerEntry;
use super::selector::Selector;

#[derive(Debug, Default)]
pub(super) struct Policy {
    pub(super) file: RoleFile,
    /// One verifier for each of the file's issuers.
    verifiers: Vec<TokenVerifier>,
}

impl Policy {
    /// Keeps the cached keys of unchanged issuers, so that a reload works while an issuer is down.
    pub(super) fn new(file: RoleFile, previous: &Self) -> Self {
        let verifiers = file.issuers.iter().map(|issuer| {
            let unchanged = previous.issuers().find(|(old, _)| *old == issuer);
            unchanged.map_or_else(|| issuer.new_verifier(), |(_, verifier)| verifier.clone())
        });
        Self { verifiers: verifiers.collect(), file }
    }

    pub(super) fn issuers(&self) -> impl Iterator<Item = (&IssuerEntry, &TokenVerifier)> {
        self.file.issuers.iter().zip(&self.verifiers)
    }

    pub(super) fn anonymous(&self) -> Caller {
        self.caller(Caller::ANONYMOUS, CredentialKind::None, Roles::default())
    }

    pub(super) fn identify_certificate(&self, certificate: &CertificateIdentity) -> Caller {
        let (name, roles) = if certificate.is_node {
            (Caller::NODE.to_owned(), Role::Admin.into())
        } else {
            self.find_entries(|selector| selector.match_certificate(certificate))
                .unwrap_or_else(|| (certificate_selector(certificate), Roles::default()))
        };
        let expires_at =
            UNIX_EPOCH.checked_add(Duration::from_secs(certificate.not_after.try_into().unwrap_or(0)));
        Caller { expires_at, ..self.caller(&name, CredentialKind::Certificate, roles) }
    }

    pub(super) async fn identify_token(&self, token: &str) -> Result<Caller, TokenError> {
        let hash = StaticTokenHash::of(token);
        if let Some((name, roles)) = self.find_entries(|selector| selector.matches_hash(&hash).then_some(""))
        {
            return Ok(self.caller(&name, CredentialKind::StaticToken, roles));
        }
        // A JSON Web Token always has dots.
        if !token.contains('.') {
            return Err(TokenError::UnknownStaticToken);
        }
        let (issuer, claims) = self.verify(token).await?;
        let (subject, subject_selector) = issuer.subject(&claims)?;
        let (name, roles) = self
            .find_entries(|selector| {
                selector.matches_claims(&issuer.name, &claims).then_some(subject.as_str())
            })
            .unwrap_or((subject_selector, Roles::default()));
        let mut selectors = self.file.callers.iter().flat_map(|entry| &entry.selectors);
        let omits_groups =
            claims.omits_groups() && selectors.any(|selector| selector.needs_groups(&issuer.name));
        Ok(Caller { expires_at: claims.expires_at(), omits_groups, ..self.caller(&name, issuer.kind, roles) })
    }

    /// Tries every issuer that may have signed the token. Kubernetes clusters often share one `iss` value.
    async fn verify(&self, token: &str) -> Result<(&IssuerEntry, Claims), TokenError> {
        let name = unverified_issuer(token)?;
        let candidates: Vec<_> =
            self.issuers().filter(|(_, verifier)| verifier.may_accept_issuer(&name)).collect();
        if !candidates.iter().any(|(_, verifier)| verifier.has_key(token)) {
            let fetches: Vec<_> =
                candidates.iter().map(|(_, verifier)| verifier.prefetch_key(token)).collect();
            futures_util::future::join_all(fetches).await;
        }
        let mut error = TokenError::WrongIssuer(name);
        for (issuer, verifier) in candidates {
            match verifier.verify(token) {
                Ok(claims) => return Ok((issuer, claims)),
                Err(next) if precedence(&next) > precedence(&error) => error = next,
                Err(_) => {}
            }
        }
        Err(error)
    }

    /// Returns the name from the first matching entry, and the roles of all matching entries. `subject` returns
    /// the subject's name for a selector that matches.
    fn find_entries<'a>(&self, subject: impl Fn(&Selector) -> Option<&'a str>) -> Option<(String, Roles)> {
        let entries = self.file.callers.iter();
        let mut matching =
            entries.filter_map(|entry| Some((entry, entry.selectors.iter().find_map(&subject)?)));
        let (first, subject) = matching.next()?;
        let roles = first.roles.iter().chain(matching.flat_map(|(entry, _)| entry.roles.iter())).collect();
        let is_redundant = subject.is_empty() || subject == first.name;
        Some((if is_redundant { first.name.clone() } else { format!("{}/{subject}", first.name) }, roles))
    }

    /// Adds the anonymous roles, which any caller could get by omitting its credential.
    fn caller(&self, name: &str, credential: CredentialKind, roles: Roles) -> Caller {
        let mut name = name.replace(char::is_control, "?");
        name.truncate(name.floor_char_boundary(ACTOR_BYTES_MAX));
        let extra = self.file.anonymous.iter().filter(|role| !roles.allows(*role));
        Caller {
            name,
            credential,
            roles: roles.iter().chain(extra).collect(),
            expires_at: None,
            omits_groups: false,
        }
    }
}

/// Ranks the errors of several issuers. The issuer that has the token's key knows the real cause.
fn precedence(error: &TokenError) -> u8 {
    match error {
        TokenError::WrongIssuer(_) => 0,
        TokenError::UnknownKey => 1,
        TokenError::KeysUnavailable => 2,
        _ => 3,
    }
}

/// Returns a selector that an administrator can copy into the role file.
fn certificate_selector(certificate: &CertificateIdentity) -> String {
    match (certificate.uris.first(), &certificate.common_name, certificate.dns_names.first()) {
        (Some(uri), _, _) => format!("cert:{uri}"),
        (_, Some(name), _) => format!("cert:CN={name}"),
        (_, _, Some(name)) => format!("cert:DNS={name}"),
        _ => "cert:unnamed".to_owned(),
    }
}
