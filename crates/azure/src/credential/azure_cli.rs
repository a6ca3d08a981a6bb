//! Tokens of the user who ran `az login`. This is no `CredentialRef`, because a scope must not make a node run a program.

use std::sync::Arc;
use std::time::Duration;

use azure_core::credentials::TokenCredential as _;
use azure_identity::{AzureCliCredential, AzureCliCredentialOptions};
use futures_util::future::BoxFuture;

use crate::{Credential, CredentialError, CredentialLoader, Secret, Token, TokenSource};

struct AzureCli(AzureCliCredentialOptions);

impl CredentialLoader {
    /// Returns the Azure CLI's credential for Resource Manager, in the tenant of `subscription`.
    pub fn azure_cli(&self, subscription: &str) -> Arc<Credential> {
        let options =
            AzureCliCredentialOptions { subscription: Some(subscription.into()), ..Default::default() };
        Credential::bearer(Arc::new(AzureCli(options)), self.cloud.arm_scope())
    }
}

impl TokenSource for AzureCli {
    fn token<'a>(&'a self, scope: &'a str) -> BoxFuture<'a, Result<Token, CredentialError>> {
        Box::pin(async move {
            let token =
                async { AzureCliCredential::new(Some(self.0.clone()))?.get_token(&[scope], None).await };
            let token = token.await.map_err(|error| {
                let cause = std::error::Error::source(&error).unwrap_or(&error).to_string();
                CredentialError::new("Azure CLI", crate::error::redact(&cause, 400))
            })?;
            let ends = Duration::from_secs(token.expires_on.unix_timestamp().try_into().unwrap_or(0));
            Ok(Token { text: Secret::new(token.token.secret().to_owned()), ends })
        })
    }
}
