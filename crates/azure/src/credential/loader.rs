//! Turns credential references into credentials, for the server and the gateway.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::identity::IdentitySource;
use super::renewal::Renewal;
use super::{Credential, CredentialRef, EntraIdentity, HUB_SCOPE, StoredToken, TokenSource};
use crate::clock::ClientClock;
use crate::cloud::Cloud;
use crate::id::HostName;
use crate::secret::CredentialError;
use crate::transport::Endpoints;

/// Loads credentials. Loading reads files and the environment, but sends no request.
pub struct CredentialLoader {
    pub(super) cloud: Cloud,
    pub(super) endpoints: Endpoints,
    clock: Arc<dyn ClientClock>,
    /// Token credentials in use, by reference and scope. Hubs with the same identity share one token.
    shared: Mutex<Vec<(CredentialRef, &'static str, Weak<Credential>)>>,
}

impl std::fmt::Debug for CredentialLoader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CredentialLoader").field("cloud", &self.cloud).finish_non_exhaustive()
    }
}

/// A credential could not be loaded for a host.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The credential must not be sent to this host.
    #[error(transparent)]
    OtherHost(CredentialError),
    #[error(transparent)]
    Unusable(#[from] CredentialError),
}

impl From<LoadError> for CredentialError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::OtherHost(error) | LoadError::Unusable(error) => error,
        }
    }
}

impl CredentialLoader {
    /// Creates a loader that reaches token endpoints through `endpoints`.
    pub fn new(cloud: Cloud, endpoints: Endpoints, clock: Arc<dyn ClientClock>) -> Self {
        Self { cloud, endpoints, clock, shared: Mutex::default() }
    }

    /// Loads the credential for a DPS instance.
    ///
    /// API callers choose both arguments, and a token is not bound to a host. The host must therefore be in the
    /// cloud's DPS domain or have an address in the node's settings.
    pub async fn dps(
        &self,
        reference: &CredentialRef,
        host: &HostName,
    ) -> Result<Arc<Credential>, LoadError> {
        let suffix = self.cloud.dps_suffix();
        let is_trusted = host.as_str().ends_with(suffix) || self.endpoints.has_address(host);
        if !is_trusted && !matches!(reference, CredentialRef::Stored(_)) {
            let problem = format!(
                "tokens are sent only to *{suffix}; correct the service host, set azure.cloud, or list the host in \
                 azure.addresses"
            );
            return Err(LoadError::OtherHost(CredentialError::new(host, problem)));
        }
        self.load(reference, self.cloud.dps_scope(), host).await
    }

    /// Loads the credential for a hub. `host` must come from the node's settings.
    pub async fn hub(
        &self,
        reference: &CredentialRef,
        host: &HostName,
    ) -> Result<Arc<Credential>, LoadError> {
        self.load(reference, HUB_SCOPE, host).await
    }

    /// Returns the credential for [`Cloud::arm_host`]. It is read on first use.
    pub fn resource_manager(&self, reference: &CredentialRef) -> Arc<Credential> {
        self.bearer(reference, self.cloud.arm_scope())
    }

    /// Checks that a file or variable can be read, or that an identity has the environment that it needs.
    pub async fn check(&self, reference: &CredentialRef) -> Result<(), CredentialError> {
        match reference {
            CredentialRef::Stored(source) | CredentialRef::TokenFile(source) => source.load().await.map(drop),
            CredentialRef::Identity(identity) => self.identity(identity).check().await,
        }
    }

    async fn load(
        &self,
        reference: &CredentialRef,
        scope: &'static str,
        host: &HostName,
    ) -> Result<Arc<Credential>, LoadError> {
        match reference {
            CredentialRef::Stored(source) => {
                let credential = Credential::policy(source.clone(), &source.load().await?)?;
                if let Some(named) = credential.host().filter(|named| !named.same_resource(host)) {
                    let problem = format!("is for host {named}, not for {host}");
                    return Err(LoadError::OtherHost(CredentialError::new(source, problem)));
                }
                return Ok(credential);
            }
            token => self.check(token).await?,
        }
        Ok(self.bearer(reference, scope))
    }

    pub(crate) fn bearer(&self, reference: &CredentialRef, scope: &'static str) -> Arc<Credential> {
        let mut shared = self.shared.lock();
        shared.retain(|(.., credential)| credential.strong_count() > 0);
        let found = shared.iter().find(|entry| entry.0 == *reference && entry.1 == scope);
        if let Some(credential) = found.and_then(|(.., credential)| credential.upgrade()) {
            return credential;
        }
        let clock = Arc::clone(&self.clock);
        let source: Arc<dyn TokenSource> = match reference {
            CredentialRef::Stored(source) | CredentialRef::TokenFile(source) => {
                Arc::new(StoredToken::new(source.clone(), clock))
            }
            CredentialRef::Identity(identity) => Arc::new(Renewal::new(self.identity(identity), clock)),
        };
        let credential = Credential::bearer(source, scope);
        shared.push((reference.clone(), scope, Arc::downgrade(&credential)));
        credential
    }

    fn identity(&self, identity: &EntraIdentity) -> IdentitySource {
        IdentitySource { identity: identity.clone(), cloud: self.cloud, endpoints: self.endpoints.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KeySource, System};

    #[tokio::test]
    async fn token_is_loaded_only_for_trusted_dps_hosts() {
        let host = |text| HostName::new(text).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "token").unwrap();
        let reference = CredentialRef::TokenFile(KeySource::File(file.path().into()));
        let local = host("127.0.0.1:1");
        let endpoints = Endpoints::public().all_at(local.clone()).at(host("listed.example"), local);
        for (cloud, name, is_trusted) in [
            (Cloud::Public, "a.azure-devices-provisioning.net", true),
            (Cloud::Government, "a.azure-devices-provisioning.us", true),
            (Cloud::China, "a.azure-devices-provisioning.cn", true),
            (Cloud::Public, "listed.example", true),
            (Cloud::Public, "other.example", false),
            (Cloud::Public, "a.azure-devices-provisioning.cn", false),
            (Cloud::Public, "a.azure-devices-provisioning.net.example", false),
            (Cloud::Public, "not-azure-devices-provisioning.net", false),
        ] {
            let loader = CredentialLoader::new(cloud, endpoints.clone(), Arc::new(System::new()));
            assert_eq!(loader.dps(&reference, &host(name)).await.is_ok(), is_trusted, "{cloud:?} {name}");
        }
    }
}
