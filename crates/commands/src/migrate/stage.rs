//! `berth migrate stage`: who is in. Devices that are named are checked as a whole before the first of them becomes a
//! member, unless the refused ones may be passed over.

mod preflight;

use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_client::{ApiError, Client, Error, v1};
use berth_core::Rejection;
use clap::{Args, ValueEnum};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};

use super::ids::{BadLine, IdArgs, Ids, Places};
use super::{NameArgs, next, tell, verbs};
use crate::device::WriteArgs;
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::present;
use crate::progress::{Progress, rate, whole};
use crate::screen::{Format, Screen};

/// Chunks that are read ahead of those that wait to be sent.
const CHUNKS_AHEAD: usize = 2;
/// Malformed lines that wait to be told; the thread that reads waits beyond that.
const BAD_LINES_AHEAD: usize = 1_000;
/// Refused lines that the result lists. Each is told on stderr as it comes.
const BAD_LINES_LISTED_MAX: usize = 1_000;
/// Streams that are tried, where one breaks that had begun.
const STREAMS_MAX: u32 = 5;
/// Between two of them: about as long as an election takes.
const STREAM_PAUSE: Duration = Duration::from_secs(1);

/// How long a command waits for members that are chosen by whoever leads: for some millions of them.
const CHOSEN_WITHIN: Duration = Duration::from_secs(10);
/// Between two looks at that.
const LOOK_EVERY: Duration = Duration::from_millis(50);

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
    named: IdArgs,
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
    let named = args.named.named()?;
    let migration = verbs::read(client, &args.migration.name).await?;
    let (name, number) = (migration.name.as_str(), tell::number(&migration.name));
    match (tell::is_listed(&migration), named) {
        (true, Some(ids)) => {
            let (on_error, write) = (args.on_error, &args.write);
            let staging = Staging { client, name, ids: &ids, on_error, write, is_new: false };
            staging.run(args.seal, screen).await
        }
        (false, None) => open(client, name, &args.write, screen).await,
        (true, None) => Err(Failure::usage(format!(
            "migration {number} is of devices that are named: name them, or a file of them with --ids-file"
        ))),
        (false, Some(_)) => Err(Failure::usage(format!(
            "migration {number} selects its devices by itself: stage it without IDs"
        ))),
    }
}

/// Has whoever leads choose the members.
async fn open(client: &Client, name: &str, write: &WriteArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let start = v1::StageMigrationStart {
        request_id: write.request_id.clone(),
        reason: write.reason.clone(),
        validate_only: write.dry_run,
        name: name.to_owned(),
        ..Default::default()
    };
    let (_, none) = mpsc::channel(1);
    let answer = client.stage_migration(start, none, |_| ()).await?;
    let (header, mut migration) = (answer.header.as_ref(), answer.migration);
    let is_staging = |migration: &v1::Migration| {
        matches!(migration.phase(), v1::MigrationPhase::Planned | v1::MigrationPhase::Staging)
    };
    // Whoever types the next command shall not be told that it is too early.
    let until = Instant::now() + CHOSEN_WITHIN;
    while !write.dry_run && migration.as_ref().is_some_and(is_staging) && Instant::now() < until {
        tokio::time::sleep(LOOK_EVERY).await;
        // It was taken, whoever answers now.
        let Ok(read) = verbs::read(client, name).await else { break };
        migration = Some(read);
    }
    if let Some(stopped) = migration.as_ref().filter(|_| !write.dry_run)
        && matches!(
            stopped.phase(),
            v1::MigrationPhase::Paused | v1::MigrationPhase::Cancelling | v1::MigrationPhase::Cancelled
        )
    {
        let why = stopped.history.last().map_or("", |change| change.reason.as_str());
        let phase = present::migration_phase(stopped.phase);
        return Err(Failure::refused(format!("{name} is {phase}, and not staged: {why}")));
    }
    let is_chosen = write.dry_run || !migration.as_ref().is_some_and(is_staging);
    let done = if is_chosen { "staged" } else { "its members are being chosen" };
    verbs::told(name, done, write.dry_run, header, migration.as_ref(), screen)
}

/// A staging of devices that are named.
pub(super) struct Staging<'a> {
    pub(super) client: &'a Client,
    /// Resource name of the migration.
    pub(super) name: &'a str,
    pub(super) ids: &'a Ids,
    pub(super) on_error: OnError,
    pub(super) write: &'a WriteArgs,
    /// The migration was written down for these devices alone: where they are refused it goes again.
    pub(super) is_new: bool,
}

/// What came of one pass over the devices.
#[derive(Debug, Default)]
struct Passed {
    sent: u64,
    received: u64,
    taken: u64,
    members_before: u64,
    /// Refused by the cluster, without those that were named twice.
    refused: u64,
    malformed: u64,
    /// Named once more than needed.
    repeated: u64,
    told: u64,
    listed: Vec<BadLine>,
    remarks: Vec<String>,
    warnings: Vec<v1::CapacityWarning>,
    header: Option<v1::ResponseHeader>,
    seconds: f64,
}

impl Passed {
    fn bad(&self) -> u64 {
        self.refused + self.malformed
    }

    fn note(&mut self, ids: &Ids, line: BadLine) {
        self.remarks.push(format!("{}: {}", ids.place(line.line), line.problem));
        if self.listed.len() < BAD_LINES_LISTED_MAX {
            self.listed.push(line);
        }
    }

    fn answered(&mut self, staging: &Staging<'_>, places: &Places, answer: &v1::StageMigrationResponse) {
        for device in &answer.errors {
            let error = device.error.clone().map(ApiError::from);
            if error.as_ref().is_some_and(|error| staging.is_repeat(error)) {
                self.repeated += 1;
                continue;
            }
            let problem = error.map_or_else(|| "it was refused".to_owned(), |error| error.to_string());
            self.told += 1;
            self.note(staging.ids, BadLine { line: places.line(device.ordinal), problem });
        }
        self.received = answer.received;
        self.taken = answer.taken;
        self.members_before = answer.members_before;
        self.refused = answer.refused.saturating_sub(self.repeated);
        self.warnings.clone_from(&answer.warnings);
        self.header.clone_from(&answer.header);
    }
}

impl Staging<'_> {
    /// Stages all of them, and seals the population where that is asked for; tells what was done.
    pub(super) async fn run(&self, seals: bool, screen: &mut Screen) -> Result<u8, Failure> {
        let (number, told) = (tell::number(self.name), self.ids.told());
        let stops = self.on_error == OnError::Stop;
        let mut passed = Passed::default();
        if stops || self.write.dry_run {
            passed = match self.pass(true, screen).await {
                Ok(passed) => passed,
                Err(failure) => return Err(self.withdrawn(failure).await),
            };
            if passed.sent + passed.malformed == 0 {
                let failure = Failure::refused(format!("{told} names no device; write one ID a line"));
                return Err(self.withdrawn(failure).await);
            }
        }
        let is_refused = stops && passed.bad() > 0;
        if self.write.dry_run || is_refused {
            self.tell(&passed, None, screen)?;
            if !is_refused {
                return Ok(if passed.bad() > 0 { EXIT_REFUSED } else { EXIT_DONE });
            }
            let (bad, all) = (passed.bad(), passed.sent + passed.malformed);
            if self.is_new {
                return Err(self.withdrawn(self.rejected_list(&passed)).await);
            }
            return Err(Failure::refused(format!(
                "{bad} of {all} devices of {told} are refused, so none is staged; mend it and use `berth migrate stage \
                 {number} --seal {}`, or pass them over with --on-error continue",
                self.ids.again()
            )));
        }
        let passed = self.pass(false, screen).await?;
        let is_whole = !stops || passed.bad() == 0;
        let mut migration = verbs::read(self.client, self.name).await?;
        if seals && is_whole {
            let request = v1::SealMigrationRequest {
                reason: self.write.reason.clone(),
                name: self.name.to_owned(),
                ..Default::default()
            };
            let sealed = self.client.seal_migration(request).await?;
            migration = sealed.migration.unwrap_or(migration);
        }
        self.tell(&passed, Some(&migration), screen)?;
        if !is_whole {
            let bad = passed.bad();
            return Err(Failure::refused(format!(
                "{bad} devices of {told} changed between the check and the staging and are refused; the others are members, \
                 and the population is not sealed: go on with `berth migrate seal {number}`, or let them go with `berth \
                 migrate cancel {number}`"
            )));
        }
        Ok(if passed.bad() > 0 { EXIT_REFUSED } else { EXIT_DONE })
    }

    fn rejected_list(&self, passed: &Passed) -> Failure {
        Failure::refused(format!(
            "{} of {} devices of {} are refused, so nothing is written; correct them, or skip them with --on-error continue",
            passed.bad(),
            passed.sent + passed.malformed,
            self.ids.told()
        ))
    }

    /// Takes back a migration that was written down for devices that are refused, and says where that fails.
    async fn withdrawn(&self, failure: Failure) -> Failure {
        if !self.is_new || self.write.dry_run {
            return failure;
        }
        let (name, reason) = (self.name.to_owned(), "its devices are refused".to_owned());
        let cancel =
            v1::CancelMigrationRequest { name: name.clone(), reason: reason.clone(), ..Default::default() };
        let forget = v1::ForgetMigrationRequest { name, reason, ..Default::default() };
        let taken_back = async {
            self.client.cancel_migration(cancel).await?;
            self.client.forget_migration(forget).await.map(drop)
        };
        match taken_back.await {
            Ok(()) => failure,
            Err(error) => {
                let number = tell::number(self.name);
                let message = format!(
                    "{}; migration {number}, which has no members, could not be taken back ({error}): `berth migrate cancel \
                     {number}` does that",
                    failure.message
                );
                Failure { message, ..failure }
            }
        }
    }

    /// Sends all of them once; once more as a whole where the stream breaks.
    async fn pass(&self, dry_run: bool, screen: &mut Screen) -> Result<Passed, Failure> {
        let mut streams = 0;
        loop {
            streams += 1;
            let (passed, outcome) = self.stream(dry_run, screen).await?;
            let error = match outcome {
                Ok(_) => {
                    let untold = passed.refused.saturating_sub(passed.told);
                    if untold > 0 {
                        screen.complain(&format!(
                            "{untold} more devices were refused; the cluster does not say which"
                        ));
                    }
                    for warning in &passed.warnings {
                        screen.complain(&format!("warning: {}", present::told(warning)));
                    }
                    return Ok(passed);
                }
                Err(error) => error,
            };
            let had_begun = passed.received > 0 && matches!(error, Error::Refused { .. });
            if !(had_begun && error.is_unavailable() && streams < STREAMS_MAX) {
                return Err(self.broken_off(error, passed.taken, dry_run).await);
            }
            screen.complain(&format!("the staging broke off ({error}) and is sent again as a whole"));
            tokio::time::sleep(STREAM_PAUSE).await;
        }
    }

    /// A failure in the middle says what there is of it.
    async fn broken_off(&self, error: Error, taken: u64, dry_run: bool) -> Failure {
        let failure = Failure::from(error);
        if dry_run {
            return failure;
        }
        // The last answer may be from before the last of them were taken.
        let (taken, more) = match verbs::read(self.client, self.name).await {
            Ok(told) if told.phase() == v1::MigrationPhase::Staging => (told.population, ""),
            // It cannot be read now, or takes no devices any more, and has refused these.
            _ => (taken, " or more"),
        };
        if taken == 0 {
            return failure;
        }
        let (number, ids) = (tell::number(self.name), self.ids.again());
        let message = format!(
            "{}; {taken}{more} devices are members by now: stage the whole again with `berth migrate stage {number} \
             --seal {ids}`, or let them go with `berth migrate cancel {number}`",
            failure.message
        );
        Failure { message, ..failure }
    }

    /// One stream with all of them; refused ones are told as they become known.
    async fn stream(
        &self,
        dry_run: bool,
        screen: &mut Screen,
    ) -> Result<(Passed, Result<v1::StageMigrationResponse, Error>), Failure> {
        let places = Arc::new(Places::default());
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let (found, mut malformed) = mpsc::channel(BAD_LINES_AHEAD);
        let reading = {
            let (ids, places) = (self.ids.clone(), Arc::clone(&places));
            // Where nobody listens the whole command is over.
            tokio::task::spawn_blocking(move || {
                ids.send(&sender, &places, |line| drop(found.blocking_send(line)))
            })
        };
        let (passed, news) = (Mutex::new(Passed::default()), Notify::new());
        let what = if dry_run { "devices checked" } else { "devices staged" };
        let mut progress = Progress::new(what, None);
        let start = v1::StageMigrationStart {
            reason: self.write.reason.clone(),
            validate_only: dry_run,
            name: self.name.to_owned(),
            // What stops a staging is known before it begins; devices that changed since then are told one by one.
            on_error: v1::OnError::Continue.into(),
            ..Default::default()
        };
        let outcome = {
            let staging = self.client.stage_migration(start, chunks, |answer| {
                let mut passed = passed.lock();
                passed.answered(self, &places, answer);
                passed.remarks.extend(progress.note(answer.received));
                news.notify_one();
            });
            let both = async { (staging.await, reading.await) };
            let mut both = std::pin::pin!(both);
            loop {
                let outcome = tokio::select! {
                    outcome = &mut both => Some(outcome),
                    Some(line) = malformed.recv() => {
                        self.note_malformed(&passed, line);
                        None
                    }
                    () = news.notified() => None,
                };
                if outcome.is_some() {
                    // The thread that reads has ended by then.
                    while let Ok(line) = malformed.try_recv() {
                        self.note_malformed(&passed, line);
                    }
                }
                let remarks = std::mem::take(&mut passed.lock().remarks);
                for remark in remarks {
                    screen.remark(&remark);
                }
                if let Some(outcome) = outcome {
                    break outcome;
                }
            }
        };
        progress.finish();
        let (staged, read) = outcome;
        let read = read.map_err(|e| Failure::refused(format!("the reading thread broke off: {e}")))?;
        let mut passed = passed.into_inner();
        passed.sent = places.sent();
        passed.seconds = progress.seconds();
        if staged.is_ok() {
            read?;
        }
        Ok((passed, staged))
    }

    fn note_malformed(&self, passed: &Mutex<Passed>, line: BadLine) {
        let mut passed = passed.lock();
        passed.malformed += 1;
        passed.note(self.ids, line);
    }

    /// Whether a device is refused only because it was named before.
    fn is_repeat(&self, error: &ApiError) -> bool {
        match error {
            ApiError::Rejected(Rejection::DuplicateInBatch { .. }) => true,
            ApiError::Rejected(Rejection::InMigration { migration, .. }) => {
                migration.to_string() == tell::number(self.name)
            }
            _ => false,
        }
    }

    fn tell(
        &self,
        passed: &Passed,
        migration: Option<&v1::Migration>,
        screen: &mut Screen,
    ) -> Result<(), Failure> {
        let members_before = passed.members_before + passed.repeated;
        let (taken, bad) = (passed.taken, passed.bad());
        if screen.format == Format::Table && self.is_new && migration.is_none() {
            // The refusal says all there is to say of what is gone by then.
            return Ok(());
        }
        if screen.format == Format::Table {
            let would = if migration.is_none() { "would become" } else { "became" };
            screen.say(&format!(
                "{}: {taken} devices of {} {would} members, {members_before} were members or named before, {bad} refused",
                self.name,
                self.ids.told()
            ))?;
            if let Some(migration) = migration {
                let phase = present::migration_phase(migration.phase);
                screen.say(&format!("{}: it is {phase} at revision {}", self.name, migration.revision))?;
                next::say(migration, screen)?;
            }
            return Ok(());
        }
        let mut row = migration.map_or_else(|| json!({ "name": self.name }), tell::migration);
        let line = |line: &BadLine| json!({ "line": line.line, "problem": line.problem });
        row["staging"] = json!({
            "devices": passed.sent + passed.malformed,
            "taken": taken,
            "members_before": members_before,
            "refused": bad,
            "refused_lines": passed.listed.iter().map(line).collect::<Value>(),
            "seconds": (passed.seconds * 1_000.0).round() / 1_000.0,
            "devices_per_second": whole(rate(passed.received, passed.seconds)),
        });
        row["dry_run"] = migration.is_none().into();
        row["header"] = present::header(passed.header.as_ref());
        screen.one(&row)?;
        Ok(())
    }
}
