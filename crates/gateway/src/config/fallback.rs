//! The sources of mappings while the cluster is unavailable. The gateway and the agent share these settings.

use std::path::PathBuf;
use std::sync::Arc;

use berth_azure::id::HostName;
use berth_azure::{
    Client, Cloud, CredentialError, CredentialLoader, CredentialRef, Endpoints, System, Transport, dps,
};
use berth_client::{
    DPS_SCOPES_MAX, DpsAccess, LastKnownFile, LastKnownOptions, ResolverError, ResolverOptions,
};
use berth_core::counted;
use futures_util::future::BoxFuture;
use serde::Deserialize;

use super::validated::ConfigError;
use crate::start_error::StartError;

/// Table `[fallback]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FallbackSettings {
    pub cache_file: Option<PathBuf>,
    /// Each entry is `SCOPE=HOST`.
    pub dps: Option<Vec<String>>,
    /// One reference for all entries of `dps`, or one for each.
    pub dps_credentials: Option<Vec<String>>,
}

/// The validated fallback settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FallbackConfig {
    cache_file: Option<PathBuf>,
    dps: Vec<(String, HostName, CredentialRef)>,
}

impl FallbackSettings {
    pub fn resolve(self) -> Result<FallbackConfig, ConfigError> {
        // An invalid value may be a misplaced connection string.
        let invalid = |setting, problem: &str| ConfigError::new(setting, "(not shown)", problem);
        let (instances, references) =
            (self.dps.unwrap_or_default(), self.dps_credentials.unwrap_or_default());
        if instances.len() > DPS_SCOPES_MAX {
            let problem = format!("at most {DPS_SCOPES_MAX} DPS instances are allowed");
            return Err(ConfigError::new("fallback.dps", instances.len(), problem));
        }
        if references.len() != instances.len() && (references.len() != 1 || instances.is_empty()) {
            let problem = format!(
                "has {} for {}; give one --dps-credential for all --dps flags, or one for each",
                counted(references.len() as u64, "value"),
                counted(instances.len() as u64, "DPS instance")
            );
            return Err(invalid("fallback.dps_credentials", &problem));
        }
        let dps = instances.iter().zip(references.iter().cycle()).map(|(instance, reference)| {
            let (scope, host) = instance
                .split_once('=')
                .and_then(|(scope, host)| Some((scope.to_owned(), HostName::new(host).ok()?)))
                .filter(|(scope, _)| !scope.is_empty())
                .ok_or_else(|| {
                    let problem = "write --dps as SCOPE=HOST, such as 0ne00000001=my-dps.azure-devices-provisioning.net";
                    invalid("fallback.dps", problem)
                })?;
            let reference = CredentialRef::parse(reference)
                .map_err(|problem| invalid("fallback.dps_credentials", &problem))?;
            Ok((scope, host, reference))
        });
        Ok(FallbackConfig { cache_file: self.cache_file, dps: dps.collect::<Result<_, _>>()? })
    }
}

impl FallbackConfig {
    /// Loads the credentials and checks the cache file's folder. It may block, and it sends no request.
    pub fn resolver_options(
        &self,
        cloud: Cloud,
        endpoints: Endpoints,
    ) -> BoxFuture<'_, Result<ResolverOptions, StartError>> {
        Box::pin(async move {
            if let Some(path) = &self.cache_file {
                let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
                if path.is_dir() || folder.is_some_and(|folder| !folder.is_dir()) {
                    let problem = format!("is `{}`; name a file in a folder that exists", path.display());
                    return Err(ResolverError::Option { name: "cache_file", problem }.into());
                }
            }
            let mut dps = Vec::new();
            for (scope, host, reference) in &self.dps {
                let loader = CredentialLoader::new(cloud, endpoints.clone(), Arc::new(System::new()));
                let client = Client::new(Transport::new(endpoints.clone())?, Arc::new(System::new()));
                let credential = loader.dps(reference, host).await.map_err(CredentialError::from)?;
                let service = dps::Service::new(client, host.clone(), credential);
                dps.push(DpsAccess { scope: scope.clone(), service });
            }
            let file = self.cache_file.clone().map(|path| LastKnownFile { path, key: None });
            let last_known = LastKnownOptions { file, ..LastKnownOptions::default() };
            Ok(ResolverOptions { last_known, dps, ..ResolverOptions::default() })
        })
    }
}
