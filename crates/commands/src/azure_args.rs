//! The flags of the commands that call Azure themselves.

use std::sync::Arc;

use berth_azure::id::HostName;
use berth_azure::{Client, Cloud, CredentialLoader, CredentialRef, Endpoints, System, Transport};

use crate::failure::Failure;

#[derive(Debug, clap::Args)]
pub(crate) struct AzureArgs {
    /// Azure cloud: public, government or china
    #[arg(long, env = "BERTH_CLOUD", value_name = "CLOUD", default_value = "public", value_parser = crate::parse::cloud)]
    pub cloud: Cloud,
    /// Connect to this address for every Azure host, such as an emulator's
    #[arg(long, value_name = "ADDR")]
    all_at: Option<HostName>,
    /// PEM file with additional root certificates for Azure's hosts
    #[arg(long, value_name = "FILE")]
    authority_file: Option<std::path::PathBuf>,
}

impl AzureArgs {
    pub(crate) fn client(&self) -> Result<(Client, CredentialLoader), Failure> {
        let unusable = |error: berth_azure::EndpointError| Failure::refused(error.to_string());
        let authority = self.authority_file.as_deref();
        let endpoints =
            Endpoints::configured(authority, self.all_at.as_ref(), &[].into(), false).map_err(unusable)?;
        let clock = Arc::new(System::new());
        let client = Client::new(Transport::new(endpoints.clone()).map_err(unusable)?, clock.clone());
        Ok((client, CredentialLoader::new(self.cloud, endpoints, clock)))
    }
}

/// Not a clap value parser, because clap would echo a misplaced secret.
pub(crate) fn reference(flag: &str, text: &str) -> Result<CredentialRef, Failure> {
    CredentialRef::parse(text).map_err(|problem| Failure::usage(format!("{flag}: {problem}")))
}
