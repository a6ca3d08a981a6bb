//! Backup targets: a folder, or a prefix in an Azure Blob Storage container.
//!
//! A backup is complete once its `.done` marker exists. The marker is written last and deleted first.
//! The methods of [`Target`] block, so call them in `spawn_blocking`.

mod account;
mod blob;
mod folder;
mod location;
mod name;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, Read, Write};

use berth_azure::{Cloud, CredentialRef, Endpoints};
use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};

pub use account::{AzureAccess, DEFAULT_CREDENTIAL};
pub use location::Location;
pub use name::BackupName;

const MARKER_SUFFIX: &str = ".done";
/// Maximum number of expired backups to delete at once. A clock that jumps ahead cannot erase the whole history.
const EXPIRED_MAX: usize = 3;

/// A flat set of named objects.
trait Store: Send + Sync {
    fn list(&self) -> io::Result<BTreeSet<String>>;
    fn create(&self, name: &str) -> io::Result<Box<dyn Upload>>;
    fn open(&self, name: &str) -> io::Result<Box<dyn Read + Send>>;
    fn delete(&self, name: &str) -> io::Result<()>;
}

/// An object that is being written.
pub trait Upload: Write + Send {
    /// Makes the object durable and gives it its name.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

pub struct Target(Box<dyn Store>);

impl Target {
    /// Reads the credential, but sends no request.
    pub fn open(location: &Location, access: &AzureAccess) -> io::Result<Self> {
        Ok(Self(match location {
            Location::Folder(path) => Box::new(folder::Folder(path.clone())),
            Location::Blob { account, container, path } => {
                Box::new(blob::BlobStore::new(access.connect(account, container)?, path)?)
            }
        }))
    }

    /// Lists the complete backups. Those of one cluster are ordered from oldest to newest.
    pub fn backups(&self) -> io::Result<Vec<BackupName>> {
        let objects = self.0.list()?;
        let names: BTreeSet<_> = objects.iter().filter_map(|object| BackupName::of_object(object)).collect();
        Ok(names.into_iter().filter(|name| is_complete(&objects, name)).collect())
    }

    /// Starts a backup. Finish the upload, and then call [`Self::commit`].
    pub fn create(&self, name: &BackupName) -> io::Result<Box<dyn Upload>> {
        self.0.create(&name.to_string())
    }

    /// Reads an upload back, and writes its marker if it has the expected checksum.
    pub fn commit(&self, name: &BackupName, sha256: &str) -> io::Result<()> {
        let stored = checksum(self.0.open(&name.to_string())?)?;
        if stored != sha256 {
            return Err(io::Error::other(format!(
                "the stored copy of {name} has SHA-256 {stored}, not {sha256}"
            )));
        }
        let mut marker = self.0.create(&format!("{name}{MARKER_SUFFIX}"))?;
        // The format of `sha256sum --check`.
        writeln!(marker, "{sha256}  {name}")?;
        marker.finish()
    }

    /// Deletes the remains of the cluster's incomplete backups before `next`. A later one may be in progress.
    pub fn delete_incomplete(&self, next: &BackupName) -> io::Result<()> {
        let objects = self.0.list()?;
        let is_abandoned = |name: BackupName| name.precedes(next) && !is_complete(&objects, &name);
        let mut abandoned =
            objects.iter().filter(|object| BackupName::of_object(object).is_some_and(is_abandoned));
        abandoned.try_for_each(|object| self.0.delete(object))
    }

    /// Deletes the cluster's oldest backups, if they were taken more than `keep_ms` before `newest`.
    pub fn delete_expired(&self, newest: &BackupName, keep_ms: u64) -> io::Result<()> {
        let cutoff_ms = newest.created_ms.saturating_sub(keep_ms);
        let expired =
            self.backups()?.into_iter().filter(|name| name.precedes(newest) && name.created_ms < cutoff_ms);
        expired.take(EXPIRED_MAX).try_for_each(|name| {
            self.0.delete(&format!("{name}{MARKER_SUFFIX}"))?;
            self.0.delete(&name.to_string())
        })
    }

    /// Returns the newest complete backup. Refuses to choose between clusters.
    fn newest(&self) -> io::Result<Option<BackupName>> {
        let mut backups = self.backups()?;
        let by_cluster = backups.chunk_by(|a, b| a.cluster_id == b.cluster_id);
        let newest: Vec<_> = by_cluster.filter_map(<[_]>::last).map(ToString::to_string).collect();
        if newest.len() > 1 {
            let names = newest.join(", ");
            return Err(io::Error::other(format!(
                "it has backups of several clusters; append one of {names}"
            )));
        }
        Ok(backups.pop())
    }
}

fn is_complete(objects: &BTreeSet<String>, name: &BackupName) -> bool {
    objects.contains(&name.to_string()) && objects.contains(&format!("{name}{MARKER_SUFFIX}"))
}

fn checksum(mut reader: impl Read) -> io::Result<String> {
    let (mut context, mut buffer) = (Context::new(&SHA256), vec![0; 1 << 16]);
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(HEXLOWER.encode(context.finish().as_ref())),
            len => context.update(&buffer[..len]),
        }
    }
}

/// A failure to open a backup. The message contains no secret.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TargetError(String);

/// Returns true if `text` is a URL or names a folder.
pub fn is_location(text: &str) -> bool {
    text.contains("://") || std::path::Path::new(text).is_dir()
}

/// Opens one backup, or the newest complete backup of a target. Returns its URL and a blocking reader.
pub async fn open_backup(
    location: &str,
    credential: Option<&str>,
    cloud: Cloud,
) -> Result<(String, Box<dyn Read + Send>), TargetError> {
    let location = Location::parse(location).map_err(TargetError)?;
    let credential = CredentialRef::parse(credential.unwrap_or(DEFAULT_CREDENTIAL)).map_err(TargetError)?;
    let access = AzureAccess { credential, cloud, endpoints: Endpoints::public() };
    let task = tokio::task::spawn_blocking(move || {
        find_backup(&location, &access)
            .map_err(|error| TargetError(format!("cannot read {location}: {error}")))
    });
    task.await.map_err(|error| TargetError(error.to_string()))?
}

fn find_backup(location: &Location, access: &AzureAccess) -> io::Result<(String, Box<dyn Read + Send>)> {
    // Try the object first, so that one backup needs no permission to list.
    if let Some((parent, name)) = location.split_object() {
        match Target::open(&parent, access)?.0.open(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            reader => return Ok((location.to_string(), reader?)),
        }
    }
    let target = Target::open(location, access)?;
    let problem = "no complete backup was found; check the location, or name one backup file";
    let name = target.newest()?.ok_or_else(|| io::Error::other(problem))?;
    Ok((format!("{location}/{name}"), target.0.open(&name.to_string())?))
}
