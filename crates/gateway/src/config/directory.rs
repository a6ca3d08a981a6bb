//! The gateway's credentials for the directory.

use std::path::PathBuf;

use berth_azure::{CredentialError, KeySource};
use berth_client::Credentials;
use serde::Deserialize;

/// Table `[directory]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DirectorySettings {
    pub tls: Option<PathBuf>,
    pub tls_name: Option<String>,
    /// `file:PATH` or `env:NAME`.
    pub token: Option<String>,
}

impl DirectorySettings {
    pub(crate) fn load_credentials(&self) -> Result<Credentials, CredentialError> {
        let mut credentials = Credentials::default();
        if let Some(folder) = &self.tls {
            credentials = credentials.with_tls(folder, self.tls_name.as_deref())?;
        }
        if let Some(reference) = &self.token {
            let source = KeySource::named(reference)
                .map_err(|problem| CredentialError::new("directory.token", problem))?;
            credentials = credentials.with_token(source)?;
        }
        Ok(credentials)
    }
}
