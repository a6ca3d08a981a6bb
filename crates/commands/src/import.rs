//! `berth import`: imports devices from a file.
//!
//! A blocking thread parses and validates lines. The client streams them in chunks, and each chunk is durable
//! once it is acknowledged. The same file and flags always give the same chunks, so an interrupted import can
//! resume at a chunk number.

mod chunks;
mod compare;
mod labels;
mod line;
mod losses;
mod refusals;
mod source;
mod state;
mod summary;
mod tag_scan;
mod unscoped;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_client::{ApiError, Client, Error, v1};
use berth_core::{Rejection, counted};
use berth_host::blocking_channel;
use clap::{Args, ValueEnum};
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use crate::device_list::{FileFormat, ListArgs, Skip, Warnings};
use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::options::GlobalArgs;
use crate::present;
use crate::progress::{Progress, rate, round_rate};
use crate::screen::{Format, Screen};
use crate::signals::Signals;
use crate::undo::{OwnWrites, parse_revisions};

use chunks::{BadLine, ChunkReader, LineTracker, ReadOutcome};
use compare::Comparison;
use labels::LabelSets;
use source::ImportSource;
use state::{BAD_LINES_LISTED_MAX, ImportState};
pub use summary::ImportSummary;
use unscoped::UnscopedRows;

/// Maximum number of parsed chunks waiting to be sent.
const CHUNKS_AHEAD: usize = 4;
/// Maximum number of bad lines waiting to be printed. The reader blocks when the queue is full.
const BAD_LINES_AHEAD: usize = 1_000;
/// Maximum number of revisions in `--written`. Each stands for a chunk.
const WRITTEN_MAX: usize = 1_000_000;
/// After a signal, the import waits this long for the outcome of the chunks that it has sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Flags of `berth import`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
CSV columns: device_id, hub, status, registration_id, scope, labels (k=v;k=v), label.KEY. Others
are reported and ignored. Label columns replace all labels, unless --keep-labels is set.
JSON may come from `berth export` or `az`. Hub devices and ID lists need --hub. DPS enrollments
and registrations need --scope. Keys in these files are never stored or printed.
IoT Edge devices get the label iot-edge=true. Devices with a parent get iot-edge-child=true.
Exported devices keep their origin and evidence, and can be created on closed or full hubs.
The result includes a `berth undo` command. The exit code is 1 if any line was refused or rejected.")]
pub struct ImportArgs {
    /// Input file; - reads stdin
    file: PathBuf,
    /// Format of the file; detected by default
    #[arg(long)]
    format: Option<FileFormat>,
    /// Hub for records that have none; required for iothub
    #[arg(long, required_if_eq("format", "iothub"))]
    hub: Option<String>,
    /// Provisioning scope for records that have none
    #[arg(long)]
    scope: Option<String>,
    /// Twin tag to import as a label: a path, such as site.ring, or LABEL=PATH (repeatable); replaces all
    /// existing labels by default
    #[arg(long = "label-tag", value_name = "TAG")]
    label_tags: Vec<String>,
    /// Add each record's labels, and keep the device's other labels
    #[arg(long)]
    keep_labels: bool,
    /// Action on an invalid or rejected record
    #[arg(long, default_value = "stop")]
    on_error: OnError,
    /// Action on an existing device
    #[arg(long, default_value = "update")]
    if_exists: IfExists,
    /// Accept the losses that a refusal names, such as ENABLED
    #[arg(long, value_name = "KIND,...", value_delimiter = ',', value_parser = refusals::parse_kind)]
    accept: Vec<v1::ImportLossKind>,
    /// Validate without writing
    #[arg(long)]
    dry_run: bool,
    /// Reason to record with the change
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// ID of an interrupted import to resume
    #[arg(long, requires = "from_chunk")]
    import_id: Option<String>,
    /// Chunk to resume from; uses a new import ID unless --import-id is set
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    from_chunk: Option<u64>,
    /// Revisions that earlier runs wrote, or 0; the undo covers them too
    #[arg(long, value_name = "REVISIONS", requires = "from_chunk", value_delimiter = ',', value_parser = parse_revisions)]
    written: Vec<std::ops::RangeInclusive<u64>>,
    #[command(flatten)]
    list: ListArgs,
}

/// Action on an invalid or rejected record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnError {
    /// Stop before its chunk
    Stop,
    /// Report it and continue
    Continue,
}

/// Action on an existing device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum IfExists {
    /// Apply the record
    Update,
    /// Keep it unchanged
    Skip,
    /// Reject the record
    Fail,
    /// Skip it if it has changed since the export
    Unchanged,
}

impl ImportArgs {
    /// Default arguments for an IoT Hub device export.
    pub fn from_hub_export(file: PathBuf, hub: String) -> Self {
        Self {
            file,
            format: Some(FileFormat::Iothub),
            hub: Some(hub),
            scope: None,
            label_tags: Vec::new(),
            keep_labels: false,
            on_error: OnError::Stop,
            if_exists: IfExists::Update,
            accept: Vec::new(),
            dry_run: false,
            reason: String::new(),
            import_id: None,
            from_chunk: None,
            written: Vec::new(),
            list: ListArgs::default(),
        }
    }

    /// Default arguments for a CSV file.
    pub fn from_csv(file: PathBuf) -> Self {
        Self { format: Some(FileFormat::Csv), hub: None, ..Self::from_hub_export(file, String::new()) }
    }

    pub fn with_label_tags(self, tags: &[&str]) -> Self {
        Self { label_tags: tags.iter().map(|tag| (*tag).to_owned()).collect(), ..self }
    }

    fn lacks_earlier_runs(&self) -> bool {
        self.from_chunk > Some(1) && self.written.is_empty()
    }

    fn continues_on_error(&self) -> bool {
        // A dry run reports all bad lines, regardless of `--on-error`.
        self.dry_run || self.on_error == OnError::Continue
    }
}

/// Intervals between chunk acknowledgements, for benchmarks.
#[derive(Debug, Default, Clone)]
pub struct AckIntervals(Arc<Mutex<(Option<Instant>, Vec<u64>)>>);

impl AckIntervals {
    fn record(&self) {
        let now = Instant::now();
        let mut acks = self.0.lock();
        if let Some(last) = acks.0.replace(now) {
            acks.1.push(u64::try_from((now - last).as_micros()).unwrap_or(u64::MAX));
        }
    }

    /// Removes and returns the recorded intervals, in microseconds.
    pub fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.0.lock().1)
    }
}

pub(crate) async fn run(common: &GlobalArgs, args: ImportArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let writes = Mutex::default();
    let result =
        run_import(OnSignal::Drain, Some(&writes), common, &args, &AckIntervals::default(), screen).await;
    let undo_command = writes.into_inner().undo_command(screen).await;
    let extent = match &result {
        _ if args.lacks_earlier_runs() => "this run only, without the chunks before --from-chunk",
        Ok(_) => "this import",
        Err(_) => "the acknowledged chunks",
    };
    let stderr = screen.stderr();
    let undo_line =
        undo_command.as_ref().map(|command| format!("To undo {extent}: {}", stderr.command(command)));
    if result.is_err()
        && let Some(line) = &undo_line
    {
        stderr.data(line);
    }
    let mut summary = ImportSummary { undo_command, ..result? };
    if args.lacks_earlier_runs() {
        summary.warnings.extend(undo_line.clone());
    }
    screen.print_result(&summary.text(), &summary)?;
    if let Some(line) = &undo_line {
        screen.print_data(line)?;
    }
    if summary.stopped {
        let (line, problem) = summary.stopped_at.map(|bad| (bad.line, bad.problem)).unwrap_or_default();
        return Err(Failure::refused(format!(
            "the import stopped at line {line}: {problem}; its chunk was not written. Fix the line and resume \
             with `{}`, or use --on-error continue",
            summary.go_on
        )));
    }
    let bad = summary.bad;
    if bad > BAD_LINES_LISTED_MAX as u64 && screen.format != Format::Table {
        screen.print_note(&format!(
            "the result lists the first {BAD_LINES_LISTED_MAX} of {bad} rejected lines"
        ));
    }
    if let Some(refusal) = summary.refusal {
        return Err(Failure::refused(refusal));
    }
    Ok(if bad > 0 { EXIT_REFUSED } else { EXIT_DONE })
}

/// Runs an import and returns its summary. The future is boxed, so that only this crate compiles it.
pub fn import_file<'a>(
    common: &'a GlobalArgs,
    args: &'a ImportArgs,
    acks: &'a AckIntervals,
    screen: &'a mut Screen,
) -> LocalBoxFuture<'a, Result<ImportSummary, Failure>> {
    Box::pin(run_import(OnSignal::Exit, None, common, args, acks, screen))
}

/// What a signal does to an import.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnSignal {
    /// It ends the process, unless the caller handles it.
    Exit,
    /// The import waits for the chunks in flight, and its error names the flags that resume it.
    Drain,
}

/// Runs an import, and records its revisions in `writes`.
async fn run_import(
    on_signal: OnSignal,
    writes: Option<&Mutex<OwnWrites>>,
    common: &GlobalArgs,
    args: &ImportArgs,
    acks: &AckIntervals,
    screen: &mut Screen,
) -> Result<ImportSummary, Failure> {
    let client = common.client()?;
    let import_id = args.import_id.clone().unwrap_or_else(|| client.new_request_id());
    let (tracker, state) = (Arc::new(LineTracker::default()), Arc::new(Mutex::new(ImportState::default())));
    let warnings = Warnings::default();
    let mut source = ImportSource::open(args, &warnings)?;
    // Opening can read the whole file. Nothing is written yet, so a signal may simply end the process.
    let signals = (on_signal == OnSignal::Drain).then(Signals::new).transpose()?;
    let stop = &watch::Sender::new(false);
    let start = start_message(args, &import_id, source.default_hub());
    let (position, default_hub) = (source.position.clone(), start.default_hub.clone());
    check_hub(&client, args.hub.as_deref()).await?;
    let capacity = read_capacity(&client).await?;
    let implied = if source.is_from_azure { &refusals::FROM_AZURE[..] } else { &[] };
    let accept = args.accept.iter().chain(implied).map(|kind| i32::from(*kind)).collect();
    let options = v1::ImportAndCompareRequest {
        request: None,
        skip_outdated: args.if_exists == IfExists::Unchanged,
        refusals: Some(v1::ImportRefusals { accept, lists_labels: source.lists_labels }),
    };
    source.set_hubs(&capacity.hubs);
    let comparison = &Mutex::new(Comparison::new(&start.default_hub, source.is_from_azure));
    let unscoped = &Mutex::new(UnscopedRows::new(&client, &start).await);
    let label_sets = args.dry_run.then(|| LabelSets::new(warnings.clone()));
    let writes = writes.filter(|_| !args.dry_run);
    for revision in args.written.iter().cloned().flatten().take(WRITTEN_MAX).filter(|revision| *revision > 0)
    {
        writes.inspect(|writes| writes.lock().record(&client, revision, 0));
    }
    let reader = ChunkReader::new(source, args, Arc::clone(&tracker));
    let (sender, parsed) = blocking_channel(CHUNKS_AHEAD);
    let (completed, chunks) = mpsc::channel(1);
    let forwarding = Box::pin(unless_stopped(stop, forward(parsed, completed, unscoped, label_sets), ()));
    let (bad_line_sender, mut bad_lines) = blocking_channel(BAD_LINES_AHEAD);
    let reading = berth_host::spawn_blocking(move || {
        // The receiver is dropped only when the command ends.
        reader.run(&sender, &mut |line| _ = bad_line_sender.send(line))
    });
    let mut progress = Progress::new(if args.dry_run { "lines checked" } else { "lines imported" }, None);
    let ack_received = Arc::new(Notify::new());
    let on_ack = {
        let (tracker, state, ack_received) =
            (Arc::clone(&tracker), Arc::clone(&state), Arc::clone(&ack_received));
        let client = &client;
        move |(ack, compared): &(v1::ImportResponse, Option<v1::ImportComparison>)| {
            let changed = ack.created + ack.moved + ack.touched;
            if let Some(writes) = writes.filter(|_| changed > 0) {
                writes.lock().record(client, present::revision(ack.header.as_ref()), changed);
            }
            acks.record();
            comparison.lock().acknowledge(ack, compared.as_ref());
            state.lock().acknowledge(ack, compared.as_ref(), &tracker, args.continues_on_error());
            ack_received.notify_one();
        }
    };
    let is_resumed = args.import_id.is_some();
    let importing = Box::pin(client.import_and_compare(start, options, is_resumed, chunks, on_ack));
    let both = async {
        let (imported, ()) = tokio::join!(importing, forwarding);
        // The reader may be waiting for input.
        let end = unless_stopped(stop, reading, Ok(Ok(ReadOutcome::ReceiverClosed))).await;
        (imported, end)
    };
    let show_progress = |screen: &mut Screen| {
        let (done, unread) = (tracker.acked_lines(), position.lines_left(tracker.lines_read()));
        progress.estimate_total(unread.map(|unread| done + tracker.unacked_lines() + unread));
        progress.update(done, screen);
    };
    let result = drive(
        both,
        &mut bad_lines,
        &ack_received,
        &state,
        signals.map(|signals| (signals, stop)),
        show_progress,
        screen,
    )
    .await;
    progress.finish();
    let mut effects = comparison.lock().losses();
    if let Ok((Ok(totals), _)) = &result {
        effects.extend(unscoped.lock().advice(totals.created));
        effects.extend(comparison.lock().missing_seats(&capacity));
        let after = if args.dry_run { Ok(Default::default()) } else { read_capacity(&client).await };
        match after {
            Ok(after) => effects.extend(comparison.lock().full_hubs(&capacity.hubs, &after.hubs)),
            Err(error) => effects.push(format!("cannot check the size of the hubs: {error}")),
        }
    }
    effects.into_iter().for_each(|effect| warnings.always(effect));
    warnings.print(&screen.stderr());
    state.lock().refusals.describe(&default_hub).iter().for_each(|refusal| screen.print_diagnostic(refusal));
    let next_chunk = state.lock().last_chunk.max(args.from_chunk.map_or(0, |next_chunk| next_chunk - 1)) + 1;
    let known = writes.filter(|_| next_chunk > 1 && !args.lacks_earlier_runs());
    let written = known.map(|writes| format!(" --written {}", writes.lock().list())).unwrap_or_default();
    let resume_flags = format!("--import-id {import_id} --from-chunk {next_chunk}{written}");
    let (outcome, end) = match result {
        Ok(result) => result,
        Err(_) if args.dry_run => return Err(Failure::refused("the dry run was interrupted")),
        Err(signal) => {
            let problem = format!("the import was interrupted by {signal}; resume with `{resume_flags}`");
            return Err(Failure::refused(problem));
        }
    };
    let end = end.map_err(|e| Failure::refused(format!("the reader thread failed: {e}")))?;
    let state = std::mem::take(&mut *state.lock());
    if state.unlisted > 0 {
        screen.print_diagnostic(&format!(
            "the cluster rejected {}, which it did not list",
            counted(state.unlisted, "more line")
        ));
    }
    present::print_warnings(&state.warnings, screen);

    let with_resume_hint = |failure: Failure, resume_flags: &str| match failure.is_silent() || args.dry_run {
        true => failure,
        false => Failure { message: format!("{}; resume with {resume_flags}", failure.message), ..failure },
    };
    let totals = outcome.map_err(|error| {
        let resume_flags = match &error {
            // A long import rotates its ID. The chunk with the unknown outcome used the latest one.
            Error::OutcomeUnknown { request_id, .. } => {
                format!("`--import-id {request_id} --from-chunk {next_chunk}{written}`")
            }
            expired if is_id_expired(expired) => {
                format!("`--from-chunk {next_chunk}{written}`, which may write that chunk a second time")
            }
            _ => format!("`{resume_flags}`"),
        };
        with_resume_hint(error.into(), &resume_flags)
    })?;
    let end = end.map_err(|failure| with_resume_hint(failure, &format!("`{resume_flags}`")))?;
    let stopped = totals.stopped || end == ReadOutcome::Stopped;
    let seconds = progress.seconds();
    let lines = tracker.lines_read();
    let written = totals.created + totals.moved + totals.touched + totals.unchanged + totals.skipped;
    // After a stop, these lines were read ahead or were in the same chunk as the bad line.
    let resume_skipped = tracker.resume_skipped();
    let not_devices: u64 = Skip::ALL.into_iter().map(|kind| tracker.skipped(kind)).sum();
    let unwritten =
        lines.saturating_sub(written + state.bad_count + state.refusals.count + not_devices + resume_skipped);
    Ok(ImportSummary {
        import_id,
        dry_run: args.dry_run,
        lines,
        created: totals.created,
        moved: totals.moved,
        touched: totals.touched,
        unchanged: totals.unchanged,
        skipped: totals.skipped,
        bad: state.bad_count,
        refused: state.refusals.count,
        refusals: state.refusals.describe(&default_hub),
        accept: state.refusals.kinds(),
        refusal: state.refusals.conclude(args),
        refused_lines: state.refusals.lines,
        left_migrations: state.left_migrations,
        left_out: unwritten,
        passed_over: resume_skipped,
        not_devices: Skip::ALL.into_iter().map(|kind| (kind, tracker.skipped(kind))).collect(),
        warnings: warnings.messages(),
        chunks: totals.chunks,
        stopped,
        stopped_at: state.stopped_at.filter(|_| stopped),
        go_on: resume_flags,
        revision: state.revision,
        undo_command: None,
        seconds: (seconds * 1_000.0).round() / 1_000.0,
        lines_per_second: round_rate(rate(lines - resume_skipped, seconds)),
        bad_lines: state.bad,
    })
}

async fn read_capacity(client: &Client) -> Result<v1::GetCapacityResponse, Error> {
    Box::pin(berth_ops::read::capacity(client, v1::GetCapacityRequest::default())).await
}

/// Passes chunks on. Dropping the future ends the import's input, even while the reader is blocked.
async fn forward(
    mut input: mpsc::Receiver<v1::ImportChunk>,
    output: mpsc::Sender<v1::ImportChunk>,
    unscoped: &Mutex<UnscopedRows>,
    mut label_sets: Option<LabelSets>,
) {
    while let Some(chunk) = input.recv().await {
        unscoped.lock().count(&chunk);
        if let Some(label_sets) = &mut label_sets {
            label_sets.count(&chunk);
        }
        if output.send(chunk).await.is_err() {
            break;
        }
    }
}

/// Fails early if `--hub` does not exist, instead of rejecting every line.
async fn check_hub(client: &Client, hub: Option<&str>) -> Result<(), Failure> {
    let Some(name) = hub else { return Ok(()) };
    let request = v1::GetHubRequest { name: name.to_owned(), ..Default::default() };
    match client.get_hub(request).await {
        Err(error) if error.is_not_found() => Err(Failure {
            code: EXIT_NOT_FOUND,
            message: format!(
                "hub `{name}` is not known, so nothing was imported; check `berth hub list`, or add the \
                 hub with `berth apply` or `berth hub create`"
            ),
        }),
        response => response.map(drop).map_err(Failure::from),
    }
}

fn start_message(args: &ImportArgs, import_id: &str, default_hub: &str) -> v1::ImportStart {
    let on_error = if args.continues_on_error() { v1::OnError::Continue } else { v1::OnError::Stop };
    let if_exists = match args.if_exists {
        IfExists::Update => v1::IfExists::Update,
        IfExists::Skip => v1::IfExists::Skip,
        // With `unchanged`, a row without a revision may only create a device.
        IfExists::Fail | IfExists::Unchanged => v1::IfExists::Fail,
    };
    v1::ImportStart {
        import_id: import_id.to_owned(),
        reason: args.reason.clone(),
        validate_only: args.dry_run,
        on_error: on_error.into(),
        if_exists: if_exists.into(),
        default_hub: default_hub.to_owned(),
        default_scope: args.scope.clone().unwrap_or_default(),
    }
}

/// Drives the import and prints its messages as they arrive. Returns the signal name as the error if
/// interrupted.
async fn drive<T>(
    importing: impl Future<Output = T>,
    bad_lines: &mut mpsc::Receiver<BadLine>,
    ack_received: &Notify,
    state: &Mutex<ImportState>,
    mut signals: Option<(Signals, &watch::Sender<bool>)>,
    mut show_progress: impl FnMut(&mut Screen),
    screen: &mut Screen,
) -> Result<T, &'static str> {
    let signal = async {
        match &mut signals {
            Some((signals, stop)) => {
                let signal = signals.next().await;
                stop.send_replace(true);
                signal
            }
            None => std::future::pending().await,
        }
    };
    let mut signal = std::pin::pin!(signal);
    let mut importing = std::pin::pin!(importing);
    loop {
        let outcome = tokio::select! {
            outcome = &mut importing => Some(outcome),
            signal = &mut signal => {
                // The resume flags and the undo command cover only acknowledged chunks.
                let _ = tokio::time::timeout(DRAIN_TIMEOUT, importing).await;
                std::mem::take(&mut state.lock().messages).iter().for_each(|message| screen.print_note(message));
                return Err(signal);
            }
            Some(line) = bad_lines.recv() => {
                state.lock().record_invalid(line);
                None
            }
            () = ack_received.notified() => None,
        };
        if outcome.is_some() {
            // The reader has finished, so this drains the queue.
            while let Ok(line) = bad_lines.try_recv() {
                state.lock().record_invalid(line);
            }
        }
        let messages = std::mem::take(&mut state.lock().messages);
        messages.iter().for_each(|message| screen.print_note(message));
        if let Some(outcome) = outcome {
            return Ok(outcome);
        }
        show_progress(screen);
    }
}

/// Returns `default` as soon as `stop` is true.
async fn unless_stopped<T>(stop: &watch::Sender<bool>, future: impl Future<Output = T>, default: T) -> T {
    let mut stop = stop.subscribe();
    tokio::select! {
        output = future => output,
        _ = stop.wait_for(|is_stopped| *is_stopped) => default,
    }
}

/// Returns true if the cluster no longer knows whether the chunk was written.
fn is_id_expired(error: &Error) -> bool {
    matches!(error.api_error(), Some(ApiError::Rejected(Rejection::RequestIdExpired { .. })))
}
