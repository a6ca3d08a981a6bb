//! `berth migrate stage`: adds members to a migration.
//!
//! With `--on-error stop`, a dry run validates all listed devices before any is staged.

mod preflight;
mod summary;

use std::sync::Arc;
use std::time::Duration;

use berth_client::{Client, Error, v1};
use berth_core::counted;
use berth_host::blocking_channel;
use berth_json::migration::{RefusedLine, done};
use berth_ops::action::{Action, Context, accepts_members};
use clap::{Args, ValueEnum};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::ids::{IdArgs, IdList, LineIndex};
use super::{NameArgs, actions, render};
use crate::device::WriteArgs;
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::present;
use crate::progress::Progress;
use crate::screen::Screen;
use summary::StageSummary;

/// Maximum number of chunks waiting to be sent.
const CHUNKS_AHEAD: usize = 2;
/// Maximum number of malformed lines waiting to be printed. The reader blocks when the queue is full.
const BAD_LINES_AHEAD: usize = 1_000;
/// Maximum number of attempts if a started stream breaks.
const ATTEMPTS_MAX: u32 = 5;
/// About the duration of an election.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum wait for the leader to select members. It is enough for a few million.
const SELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Flags of `berth migrate stage`.
#[derive(Debug, Args)]
#[command(after_help = "\
Omit the IDs if the migration uses selectors. The leader then selects the members and seals the migration.
Listed devices are validated first. With --on-error stop, nothing is staged if a device is rejected or the
target lacks capacity.
The exit code is 1 if any device was rejected.")]
pub(super) struct StageArgs {
    #[command(flatten)]
    migration: NameArgs,
    #[command(flatten)]
    listed: IdArgs,
    /// Action if a listed device is rejected
    #[arg(long, default_value = "stop")]
    on_error: OnError,
    /// Seal the migration after staging
    #[arg(long)]
    seal: bool,
    #[command(flatten)]
    write: WriteArgs,
}

/// Action if a listed device is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum OnError {
    /// Stage no devices
    Stop,
    /// Report it and continue
    Continue,
}

pub(super) async fn run(client: &Client, args: StageArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let listed = args.listed.into_list(screen)?;
    let migration = actions::read(client, &args.migration.name).await?;
    let (name, number) = (migration.name.as_str(), render::number(&migration.name));
    match (render::is_listed(&migration), listed) {
        (true, Some(ids)) => {
            let (on_error, write) = (args.on_error, &args.write);
            let staging = Staging { client, name, ids: &ids, on_error, write, is_new: false };
            staging.run(args.seal, screen).await
        }
        (false, None) => stage_selected(client, name, &args.write, screen).await,
        (true, None) => Err(Failure::usage(format!(
            "migration {number} takes a list of devices; pass their IDs or --ids-file"
        ))),
        (false, Some(_)) => Err(Failure::usage(format!(
            "migration {number} selects its devices with selectors; stage it without IDs"
        ))),
    }
}

/// Asks the leader to select the members, and waits briefly for it to finish.
pub(super) async fn stage_selected(
    client: &Client,
    name: &str,
    write: &WriteArgs,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let start = actions::context(name, write).into_staging();
    let (_, no_chunks) = mpsc::channel(1);
    let response = client.stage_migration(start, no_chunks, |_| ()).await?;
    let (header, mut migration) = (response.header.as_ref(), response.migration);
    // Wait, so that a `migrate start` right after this command succeeds.
    let deadline = Instant::now() + SELECTION_TIMEOUT;
    let mut progress = Progress::new("devices staged", None);
    while !write.dry_run && migration.as_ref().is_some_and(accepts_members) && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The request was accepted, so a failed read is not an error.
        let Ok(read) = actions::read(client, name).await else { break };
        progress.update(read.population, screen);
        migration = Some(read);
    }
    progress.finish();
    if let Some(stopped) = migration.as_ref().filter(|_| !write.dry_run)
        && matches!(
            stopped.phase(),
            v1::MigrationPhase::Paused | v1::MigrationPhase::Cancelling | v1::MigrationPhase::Cancelled
        )
    {
        let reason = stopped.history.last().map_or("", |change| change.reason.as_str());
        let phase = present::migration_phase(stopped.phase);
        return Err(Failure::refused(format!("{name} was not staged and is {phase}: {reason}")));
    }
    let is_staged = write.dry_run || !migration.as_ref().is_some_and(accepts_members);
    let done = if is_staged { done::STAGED } else { done::SELECTING };
    actions::print_result(name, done, write.dry_run, header, migration.as_ref(), screen)
}

/// Stages a list of devices.
pub(super) struct Staging<'a> {
    pub(super) client: &'a Client,
    /// Resource name of the migration. Empty during the preflight, when the migration does not exist yet.
    pub(super) name: &'a str,
    pub(super) ids: &'a IdList,
    pub(super) on_error: OnError,
    pub(super) write: &'a WriteArgs,
    /// This command created the migration, and deletes it if the list is rejected.
    pub(super) is_new: bool,
}

impl Staging<'_> {
    /// Stages the devices, optionally seals the migration, and prints a summary.
    pub(super) async fn run(&self, seal: bool, screen: &mut Screen) -> Result<u8, Failure> {
        let (number, source) = (render::number(self.name), self.ids.source_name());
        let stop_on_error = self.on_error == OnError::Stop;
        let mut summary = StageSummary::default();
        if stop_on_error || self.write.dry_run {
            summary = match self.stream_with_retry(true, screen).await {
                Ok(summary) => summary,
                Err(failure) => return Err(self.delete_if_new(failure).await),
            };
            if summary.sent + summary.malformed == 0 {
                let failure = Failure::refused(format!("{source} lists no devices; write one ID per line"));
                return Err(self.delete_if_new(failure).await);
            }
        }
        let is_rejected = stop_on_error && summary.rejected() > 0;
        if self.write.dry_run || is_rejected {
            self.print_summary(&summary, None, screen)?;
            if !is_rejected {
                return Ok(if summary.rejected() > 0 { EXIT_REFUSED } else { EXIT_DONE });
            }
            let (rejected, total) = (summary.rejected(), summary.sent + summary.malformed);
            if self.is_new {
                return Err(self.delete_if_new(self.rejected_list(&summary)).await);
            }
            return Err(Failure::refused(format!(
                "the check rejected {rejected} of {total} in {source}, so none was staged; fix the \
                 list and run `berth migrate stage {number} --seal {}`, or skip them with --on-error \
                 continue",
                self.ids.to_arguments(),
                total = counted(total, "device")
            )));
        }
        let summary = self.stream_with_retry(false, screen).await?;
        let is_complete = !stop_on_error || summary.rejected() == 0;
        let mut migration = actions::read(self.client, self.name).await?;
        if seal && is_complete {
            let sealed = Action::Seal.run(self.client, self.context(&self.write.reason)).await?;
            migration = sealed.migration.unwrap_or(migration);
        }
        self.print_summary(&summary, Some(&migration), screen)?;
        if !is_complete {
            let rejected = summary.rejected();
            return Err(Failure::refused(format!(
                "the cluster rejected {} in {source} that changed after validation; the others \
                 are staged, but the migration is not sealed. Run `berth migrate seal {number}` to \
                 continue, or `berth migrate cancel {number}`",
                counted(rejected, "device")
            )));
        }
        Ok(if summary.rejected() > 0 { EXIT_REFUSED } else { EXIT_DONE })
    }

    /// Staging makes several writes, so each gets its own request ID.
    fn context(&self, reason: &str) -> Context {
        Context { name: self.name.to_owned(), reason: reason.to_owned(), ..Context::default() }
    }

    fn rejected_list(&self, summary: &StageSummary) -> Failure {
        Failure::refused(format!(
            "the check rejected {} of {} in {}, so nothing was written; fix the list, or skip them with \
             --on-error continue",
            summary.rejected(),
            counted(summary.sent + summary.malformed, "device"),
            self.ids.source_name()
        ))
    }

    /// Deletes the migration if this command created it. A cleanup error is appended to `failure`.
    async fn delete_if_new(&self, failure: Failure) -> Failure {
        if !self.is_new || self.write.dry_run {
            return failure;
        }
        let context = self.context("its devices were rejected");
        let delete = async {
            Action::Cancel.run(self.client, context.clone()).await?;
            Action::Forget { accept: Vec::new() }.run(self.client, context).await.map(drop)
        };
        match delete.await {
            Ok(()) => failure,
            Err(error) => {
                let number = render::number(self.name);
                let message = format!(
                    "{}; the empty migration {number} could not be deleted ({error}); run `berth migrate \
                     cancel {number}`",
                    failure.message
                );
                Failure { message, ..failure }
            }
        }
    }

    /// Sends the list. If the stream breaks, sends the whole list again.
    async fn stream_with_retry(&self, dry_run: bool, screen: &mut Screen) -> Result<StageSummary, Failure> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let (summary, outcome) = self.stream(dry_run, screen).await?;
            let error = match outcome {
                Ok(_) => {
                    let unlisted = summary.refused.saturating_sub(summary.reported);
                    if unlisted > 0 {
                        screen.print_diagnostic(&format!(
                            "the cluster rejected {} without listing them",
                            counted(unlisted, "more device")
                        ));
                    }
                    present::print_warnings(&summary.warnings, screen);
                    return Ok(summary);
                }
                Err(error) => error,
            };
            let had_started = summary.received > 0 && matches!(error, Error::Refused { .. });
            if !(had_started && error.is_unavailable() && attempts < ATTEMPTS_MAX) {
                return Err(self.with_recovery_hint(error, summary.taken, dry_run).await);
            }
            screen.print_diagnostic(&format!("staging was interrupted ({error}); sending the list again"));
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Adds the number of staged devices and the recovery commands to an error.
    async fn with_recovery_hint(&self, error: Error, taken: u64, dry_run: bool) -> Failure {
        let failure = Failure::from(error);
        if dry_run {
            return failure;
        }
        // The cluster may have staged more devices after its last response.
        let (taken, more) = match actions::read(self.client, self.name).await {
            Ok(migration) if migration.phase() == v1::MigrationPhase::Staging => (migration.population, ""),
            // The migration is unreadable or no longer staging, so only a lower bound is known.
            _ => (taken, " or more"),
        };
        if taken == 0 {
            return failure;
        }
        let (number, ids) = (render::number(self.name), self.ids.to_arguments());
        let message = format!(
            "{}; devices already staged: {taken}{more}. Retry with `berth migrate stage {number} \
             --seal {ids}`, or run `berth migrate cancel {number}`",
            failure.message
        );
        Failure { message, ..failure }
    }

    /// Sends the list in one stream, and prints rejected lines as they arrive.
    async fn stream(
        &self,
        dry_run: bool,
        screen: &mut Screen,
    ) -> Result<(StageSummary, Result<v1::StageMigrationResponse, Error>), Failure> {
        // Count first: passes over piped input share a file offset, so they must not overlap.
        let total = self.ids.count();
        let line_index = Arc::new(LineIndex::default());
        let (sender, chunks) = blocking_channel(CHUNKS_AHEAD);
        let (malformed_sender, mut malformed) = blocking_channel(BAD_LINES_AHEAD);
        let reading = {
            let (ids, line_index) = (self.ids.clone(), Arc::clone(&line_index));
            // The receiver is dropped only when the command ends.
            berth_host::spawn_blocking(move || {
                ids.send(&sender, &line_index, |line| _ = malformed_sender.send(line))
            })
        };
        let (summary, response_received) = (Mutex::new(StageSummary::default()), Notify::new());
        let label = if dry_run { "devices checked" } else { "devices staged" };
        let mut progress = Progress::new(label, total);
        let start = v1::StageMigrationStart {
            reason: self.write.reason.clone(),
            validate_only: dry_run,
            name: self.name.to_owned(),
            // `run` implements `--on-error stop` with a dry run. Later rejections are reported individually.
            on_error: v1::OnError::Continue.into(),
            ..Default::default()
        };
        let outcome = {
            let staging = self.client.stage_migration(start, chunks, |response| {
                summary.lock().record_response(self, &line_index, response);
                response_received.notify_one();
            });
            let both = async { (staging.await, reading.await) };
            let mut both = std::pin::pin!(both);
            loop {
                let outcome = tokio::select! {
                    outcome = &mut both => Some(outcome),
                    Some(line) = malformed.recv() => {
                        self.record_malformed(&summary, line);
                        None
                    }
                    () = response_received.notified() => None,
                };
                if outcome.is_some() {
                    // The reader has finished, so this drains the queue.
                    while let Ok(line) = malformed.try_recv() {
                        self.record_malformed(&summary, line);
                    }
                }
                let messages = std::mem::take(&mut summary.lock().messages);
                for message in messages {
                    screen.print_note(&message);
                }
                if let Some(outcome) = outcome {
                    break outcome;
                }
                progress.update(summary.lock().received, screen);
            }
        };
        progress.finish();
        let (staged, read) = outcome;
        let read = read.map_err(|e| Failure::refused(format!("the reader thread failed: {e}")))?;
        let mut summary = summary.into_inner();
        summary.sent = line_index.sent();
        summary.seconds = progress.seconds();
        if staged.is_ok() {
            read?;
        }
        Ok((summary, staged))
    }

    fn record_malformed(&self, summary: &Mutex<StageSummary>, line: RefusedLine) {
        let mut summary = summary.lock();
        summary.malformed += 1;
        summary.record_bad_line(self.ids, line);
    }
}
