//! Scheduled backups. The target holds the schedule's only state, so a new leader lists it and continues.

use std::io::{self, Write};
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_azure::{CredentialRef, EndpointError, KeySource};
use berth_backup::file::Header;
use berth_backup::target::{AzureAccess, BackupName, Location, Target, Upload};
use berth_consensus::directory::Directory;
use berth_consensus::raft::{Clock, RaftNode};
use berth_core::{Backoff, Revision};
use berth_edge::audit::{AuditLog, AuditResult};
use berth_proto::convert::Consistency;
use berth_reconcile::Reconciler;
use berth_store::machine::{AzureHold, Snapshot};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::growth::Growth;
use super::source::{BackupSource, PendingBackup};
use super::state::{ScheduleState, Skip};
use crate::config::{BackupConfig, Config};

const LIST_INTERVAL: Duration = Duration::from_secs(60);
const DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);
/// Maximum wait for an earlier use of the target, such as an upload from an ended term.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
/// A backup dated further ahead came from a wrong clock. It must not postpone the next one.
const CLOCK_SKEW_MAX_MS: u64 = 60_000;

pub struct Scheduler {
    config: BackupConfig,
    access: AzureAccess,
    source: BackupSource,
    directory: Directory,
    clock: Arc<dyn Clock>,
    audit: AuditLog,
    /// Held by the thread that uses the target, so a stalled target holds only one thread.
    in_use: Arc<Mutex<()>>,
    pub(crate) state: ScheduleState,
}

impl Scheduler {
    /// Returns `None` if no target is configured.
    pub fn new(
        node: &Config,
        source: BackupSource,
        directory: Directory,
        clock: Arc<dyn Clock>,
        audit: AuditLog,
    ) -> Result<Option<Self>, EndpointError> {
        let Some(config) = node.backup.clone() else { return Ok(None) };
        let (cloud, endpoints) = (node.azure.cloud, node.azure.endpoints()?);
        let access = AzureAccess { credential: config.credential.clone(), cloud, endpoints };
        let state = ScheduleState::new(config.to.to_string(), config.interval);
        Ok(Some(Self { config, access, source, directory, clock, audit, in_use: Arc::default(), state }))
    }

    /// Never returns.
    pub async fn run(self: Arc<Self>, reconciler: Reconciler) {
        tokio::join!(reconciler.while_leading(|_| self.lead()), self.follow(&reconciler.raft));
    }

    /// Lists the target on a follower. This keeps the age current, and finds a bad credential before a failover.
    async fn follow(&self, raft: &RaftNode) {
        // Short delays at first show a new cluster's first backup promptly.
        let mut backoff = Backoff::new(DELAY_MIN, LIST_INTERVAL.min(self.config.interval));
        loop {
            if raft.leading_term().is_none() {
                self.state.record(&self.refresh_age().await.map(drop));
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn lead(&self) {
        let mut backoff = Backoff::new(DELAY_MIN, RETRY_DELAY_MAX.min(self.config.interval));
        let mut growth = Growth::default();
        loop {
            let result = self.back_up_if_due(&mut growth).await;
            self.state.record(&result);
            if let Err(error) = result {
                let retry_delay = backoff.next_delay();
                tracing::warn!(to = %self.config.to, %error, ?retry_delay, "the scheduled backup failed");
                sleep(retry_delay).await;
            } else {
                backoff.reset();
                self.wait().await;
            }
        }
    }

    /// Returns when a backup may be due.
    async fn wait(&self) {
        match self.state.skip() {
            None => sleep(self.state.until_due().min(LIST_INTERVAL)).await,
            Some(Skip::SharedTarget) => sleep(LIST_INTERVAL).await,
            Some(Skip::NoTopology) => {
                let end = Instant::now() + LIST_INTERVAL.min(self.config.interval);
                while Instant::now() < end && is_blank(&self.directory.newest()) {
                    sleep(DELAY_MIN).await;
                }
            }
        }
    }

    async fn back_up_if_due(&self, growth: &mut Growth) -> io::Result<()> {
        let newest = self.refresh_age().await?;
        if self.state.skip().is_some() {
            return Ok(());
        }
        let has_grown = match newest {
            Some(newest) => growth.has_ended(&self.directory.newest(), Revision(newest.revision)).await,
            None => false,
        };
        if !has_grown && !self.state.until_due().is_zero() {
            return Ok(());
        }
        let devices = self.directory.newest().device_count();
        let pending = self.source.open(Consistency::Linearizable).await.map_err(io::Error::other)?;
        // The end of the term drops this future and its token, which stops the upload.
        let token = Arc::new(());
        let (term, config, created_ms) =
            (Arc::downgrade(&token), self.config.clone(), pending.header().created_ms);
        let audit = self.audit.clone();
        self.with_target(move |target| store_backup(target, pending, &config, term, &audit)).await?;
        self.state.set_age(Some(Duration::from_millis(self.clock.now_ms().saturating_sub(created_ms))));
        growth.backed_up(devices);
        Ok(())
    }

    /// Returns this cluster's newest backup.
    async fn refresh_age(&self) -> io::Result<Option<BackupName>> {
        let identity =
            self.directory.newest().cluster().map(|cluster| (cluster.id.to_string(), cluster.restore_epoch));
        let Some((cluster_id, restore_epoch)) = identity else { return Ok(None) };
        let mut backups = self.with_target(Target::backups).await?;
        let (now_ms, snapshot) = (self.clock.now_ms(), self.directory.newest());
        let is_copy = snapshot.meta().azure_hold == Some(AzureHold::Permanent);
        let skip = if is_copy && backups.iter().any(|name| name.cluster_id != cluster_id) {
            Some(Skip::SharedTarget)
        } else {
            is_blank(&snapshot).then_some(Skip::NoTopology)
        };
        if self.state.set_skip(skip)
            && let Some(skip) = skip
        {
            tracing::info!(to = %self.config.to, "scheduled backups are skipped: {}", skip.reason());
        }
        backups.retain(|name| name.cluster_id == cluster_id && name.restore_epoch == restore_epoch);
        backups.retain(|name| name.created_ms <= now_ms + CLOCK_SKEW_MAX_MS);
        let newest = backups.into_iter().max_by_key(|name| name.created_ms);
        self.state.set_age(
            newest.as_ref().map(|name| Duration::from_millis(now_ms.saturating_sub(name.created_ms))),
        );
        Ok(newest)
    }

    /// Opens the target for each use, so that a rotated key takes effect.
    async fn with_target<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Target) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (location, access) = (self.config.to.clone(), self.access.clone());
        if let (
            Location::Blob { .. },
            CredentialRef::Stored(source @ KeySource::File(_)) | CredentialRef::TokenFile(source),
        ) = (&location, &access.credential)
        {
            // The target would also wait for a pipe or a stalled mount.
            source.load().await.map_err(|error| {
                io::Error::other(format!("{error}; supply the account's credential, or choose another one"))
            })?;
        }
        let in_use = timeout(BUSY_TIMEOUT, Arc::clone(&self.in_use).lock_owned()).await;
        let in_use = in_use.map_err(|_| io::Error::other("an earlier use of the target has not finished"))?;
        let task = move || {
            let _in_use = in_use;
            work(&Target::open(&location, &access)?)
        };
        #[expect(clippy::disallowed_methods, reason = "a backup waits for tasks, so it needs a real thread")]
        tokio::task::spawn_blocking(task).await?
    }
}

/// Returns true if the directory has never had a topology, and has no device.
fn is_blank(snapshot: &Snapshot) -> bool {
    snapshot.topology().next_numbers() == (0, 0, 0) && snapshot.device_count() == 0
}

/// Uploads and commits one backup. A target that forbids deletion still gets its backups.
fn store_backup(
    target: &Target,
    pending: PendingBackup,
    config: &BackupConfig,
    term: Weak<()>,
    audit: &AuditLog,
) -> io::Result<()> {
    let Header { cluster_id, restore_epoch, revision, created_ms, .. } = pending.header().clone();
    let name = BackupName { cluster_id, restore_epoch, revision, created_ms };
    if let Err(error) = target.delete_incomplete(&name) {
        tracing::warn!(to = %config.to, %error, "cannot delete incomplete backups");
    }
    let mut writer = LeaderUpload { upload: target.create(&name)?, term };
    let written = pending.write(&config.recipients, &mut writer, |_, _| ()).map_err(io::Error::other)?;
    writer.upload.finish()?;
    let details = serde_json::json!({ "to": config.to.to_string(), "name": name.to_string() });
    let record = audit.begin("backup.create", "directory".to_owned(), details).with_revision(revision);
    target.commit(&name, &written.sha256)?;
    record.finish(AuditResult::Ok);
    tracing::info!(to = %config.to, %name, bytes = written.bytes, "the scheduled backup is complete");
    if let Err(error) = config.check_keep() {
        tracing::warn!(%error, "no backup expires");
    } else if let Err(error) = target.delete_expired(&name, config.keep.as_secs() * 1_000) {
        tracing::warn!(to = %config.to, %error, "cannot delete expired backups");
    }
    Ok(())
}

/// An upload that fails once the leader's term has ended.
struct LeaderUpload {
    upload: Box<dyn Upload>,
    term: Weak<()>,
}

impl Write for LeaderUpload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.term.strong_count() {
            0 => Err(io::Error::other("this node is no longer the leader")),
            _ => self.upload.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.upload.flush()
    }
}
