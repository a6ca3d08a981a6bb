//! `berth server --check`: finds what a start would refuse, without its side effects.

use std::io;
use std::path::Path;

use berth_azure::HubCredentials;
use berth_backup::target::Location;
use berth_consensus::raft::identity::check_identity;
use berth_edge::audit::{AuditFileError, AuditLog};
use berth_edge::listener::{ListenError, find_overlap};
use berth_edge::tasks::Tasks;
use berth_store::disk::DiskError;
use futures_util::future::BoxFuture;
use rustix::fs::{Access, access};

use super::load::{Loaded, credential_loader};
use super::open::check_restore_finished;
use super::{Dependencies, Node, StartError};
use crate::config::Config;
use crate::metrics::Metrics;

impl Node {
    /// Validates the files that `config` names, with blocking calls. Writes nothing, takes no lock and uses no network.
    ///
    /// It also reads the Azure credentials, which a running node reads only when it needs them.
    pub fn check(config: Config) -> BoxFuture<'static, Result<(), StartError>> {
        Box::pin(async move {
            if let Some(path) = &config.security.audit_file {
                check_appendable(path).map_err(|cause| AuditFileError { path: path.clone(), cause })?;
            }
            let deps = Dependencies::default();
            let metrics = Metrics::new(berth_host::now());
            Loaded::new(&config, &deps, &metrics, &AuditLog::default(), &mut Tasks::default())?;
            let mut addrs = vec![config.listen, config.peer_listen, config.http_listen];
            addrs.extend(config.hook_listen);
            if let Some(addr) = find_overlap(&addrs) {
                let source = io::Error::other("two listeners have this port; give each its own");
                return Err(ListenError::Io { addr, source }.into());
            }
            check_data_dir(&config)?;
            check_credentials(&config).await
        })
    }
}

fn check_appendable(file: &Path) -> io::Result<()> {
    match access(file, Access::WRITE_OK) {
        Ok(()) if file.is_dir() => Err(rustix::io::Errno::ISDIR.into()),
        Err(rustix::io::Errno::NOENT) => check_writable_dir(file.parent().unwrap_or(file)),
        result => Ok(result?),
    }
}

fn check_writable_dir(dir: &Path) -> io::Result<()> {
    // The dot names the working directory if `dir` is empty, and fails if `dir` is a file.
    Ok(access(dir.join("."), Access::WRITE_OK | Access::EXEC_OK)?)
}

fn check_data_dir(config: &Config) -> Result<(), StartError> {
    let dir = &config.data_dir;
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new(""));
    let action = if dir.is_dir() { "write to" } else { "create" };
    check_writable_dir(existing).map_err(|source| DiskError::Io { action, path: dir.clone(), source })?;
    check_restore_finished(dir)?;
    check_identity(&dir.canonicalize().unwrap_or_else(|_| dir.clone()), &config.node_name)?;
    Ok(())
}

async fn check_credentials(config: &Config) -> Result<(), StartError> {
    let (loader, azure) = (credential_loader(config)?, &config.azure);
    let failed = |setting| move |source| StartError::Credential { setting, source };
    let hubs = loader.load_hubs(azure.hub_credentials.clone(), &HubCredentials::default()).await;
    hubs.map_err(failed("azure.hub_credentials"))?;
    if let Some(source) = &azure.hook_secret {
        berth_reconcile::load_hook_secrets(source).await.map_err(failed("azure.hook_secret"))?;
    }
    if let Some(reference) = &azure.arm_credential {
        loader.check(reference).await.map_err(failed("azure.arm_credential"))?;
    }
    if let Some(backup) = config.backup.as_ref().filter(|backup| matches!(backup.to, Location::Blob { .. })) {
        loader.check(&backup.credential).await.map_err(failed("backup.credential"))?;
    }
    Ok(())
}
