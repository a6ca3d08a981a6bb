//! Credential references, as written in settings and in a scope's `credential_ref`.

use std::fmt;

use crate::secret::KeySource;

/// Names a credential without containing a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CredentialRef {
    /// `file:PATH` or `env:NAME`: a connection string. Resource Manager has no keys and reads a token from it.
    Stored(KeySource),
    /// `token-file:PATH`: an access token that another program renews.
    TokenFile(KeySource),
    /// A Microsoft Entra identity for which Berth requests tokens.
    Identity(EntraIdentity),
}

/// A Microsoft Entra identity, with an optional client ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntraIdentity {
    /// `managed-identity[:CLIENT_ID]`. The default is the system-assigned identity.
    Managed(Option<String>),
    /// `workload-identity[:CLIENT_ID]`. The default is `AZURE_CLIENT_ID`.
    Workload(Option<String>),
}

impl CredentialRef {
    /// Parses a reference.
    ///
    /// # Errors
    /// Returns the expected syntax. The message omits the input, which may be a misplaced secret.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (kind, argument) = text.split_once(':').map_or((text, None), |(kind, rest)| (kind, Some(rest)));
        let client_id = || match argument {
            Some(id) if !is_guid(id) => Err(format!("invalid client ID after `{kind}:`; expected a GUID")),
            id => Ok(id.map(str::to_ascii_lowercase)),
        };
        match (kind, argument) {
            ("managed-identity", _) => Ok(Self::Identity(EntraIdentity::Managed(client_id()?))),
            ("workload-identity", _) => Ok(Self::Identity(EntraIdentity::Workload(client_id()?))),
            ("token-file", Some(path)) if !path.is_empty() => {
                Ok(Self::TokenFile(KeySource::File(path.into())))
            }
            _ => KeySource::named(text).map(Self::Stored).map_err(|_| {
                "invalid credential reference; expected file:PATH, env:NAME, token-file:PATH, \
                 managed-identity[:CLIENT_ID] or workload-identity[:CLIENT_ID]"
                    .to_owned()
            }),
        }
    }
}

fn is_guid(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
}

impl fmt::Display for EntraIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Managed(None) => f.write_str("system-assigned managed identity"),
            Self::Managed(Some(id)) => write!(f, "managed identity {id}"),
            Self::Workload(None) => f.write_str("workload identity"),
            Self::Workload(Some(id)) => write!(f, "workload identity {id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_reference_is_rejected_without_echo() {
        for text in ["", "hunter2", "token-file:", "managed-identity:", "workload-identity:hunter2"] {
            let error = CredentialRef::parse(text).unwrap_err();
            assert!(error.contains("expected") && !error.contains("hunter2"), "{error}");
        }
    }
}
