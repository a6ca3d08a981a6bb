//! `berth import`: devices from a file. One thread reads and checks lines; chunks of them travel with a few in flight,
//! each durable when it is acknowledged. The same file with the same flags makes the same chunks, so that an import
//! that broke off can go on where it stopped.

mod chunks;
mod compare;
mod edge;
mod labels;
mod line;
mod source;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use berth_client::{ApiError, Client, Error, v1};
use berth_core::Rejection;
use clap::{Args, ValueEnum};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};

use crate::device_list::{FileFormat, ListArgs, Skip, Warnings};
use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::options::Common;
use crate::present;
use crate::progress::{Progress, rate, whole};
use crate::screen::{Format, Screen};
use crate::signals::Signals;

use chunks::{BadLine, Ledger, Reader, ReaderEnd};
use compare::Comparison;
use source::Source;

/// Chunks that are read ahead of the ones in flight.
const CHUNKS_AHEAD: usize = 4;
/// Bad lines that wait to be told; the thread that reads waits beyond that.
const BAD_LINES_AHEAD: usize = 1_000;
/// Bad lines that the result lists. Each is told on stderr as it comes.
const BAD_LINES_LISTED_MAX: usize = 1_000;

/// Flags of `berth import`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
CSV columns: device_id, hub, status, registration_id, scope, labels (k=v;k=v), label.KEY. Label
columns replace all labels of a device. Other columns are reported and ignored.
JSON may come from `berth export` or `az`. Hub devices and ID lists need --hub. DPS enrollments
and registrations need --scope. Keys in these files are never stored or printed.
IoT Edge devices get the label iot-edge=true. Devices with a parent get iot-edge-child=true.
The exit code is 1 if any line was refused.")]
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
    /// existing labels
    #[arg(long = "label-tag", value_name = "TAG")]
    label_tags: Vec<String>,
    /// Action on an invalid or rejected record
    #[arg(long, default_value = "stop")]
    on_error: OnError,
    /// Action on an existing device
    #[arg(long, default_value = "update")]
    if_exists: IfExists,
    /// Validate without writing; capacity is checked separately for each 2,000 records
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
}

/// What an import did, beside the cluster's own counts.
#[derive(Debug, Default)]
struct Report {
    bad: Vec<BadLine>,
    bad_count: u64,
    /// Bad lines that the cluster counted without telling which.
    untold: u64,
    /// The line that ended the import.
    stopped_at: Option<BadLine>,
    revision: u64,
    last_chunk: u64,
    remarks: Vec<String>,
    warnings: Vec<v1::CapacityWarning>,
}

impl Report {
    fn acknowledge(
        &mut self,
        ack: &v1::ImportResponse,
        ledger: &Ledger,
        goes_on: bool,
        progress: &mut Progress,
    ) {
        let lines = ledger.settle(ack.chunk_no);
        for (n, row) in ack.errors.iter().enumerate() {
            let line = lines.get(row.row as usize).copied().unwrap_or(0);
            let told = row.error.clone().map(|error| problem(error, &lines));
            let bad = BadLine { line, problem: told.unwrap_or_else(|| "it was refused".to_owned()) };
            // A bad line that the reading thread found stands further down: it reads ahead.
            if !goes_on && n == 0 {
                self.stopped_at = Some(bad.clone());
            }
            self.bad(bad);
        }
        let untold = ack.refused.saturating_sub(ack.errors.len() as u64);
        self.bad_count += untold;
        self.untold += untold;
        // A chunk that stopped the import was not written.
        if ack.refused == 0 || goes_on {
            self.last_chunk = ack.chunk_no;
        }
        self.revision = self.revision.max(present::revision(ack.header.as_ref()));
        self.warnings.clone_from(&ack.warnings);
        self.remarks.extend(progress.note(ledger.settled_lines()));
    }

    /// A line that never went to the cluster. Where it ends the import, a chunk before it may have done so already.
    fn bad_by_itself(&mut self, line: BadLine) {
        if self.stopped_at.is_none() {
            self.stopped_at = Some(line.clone());
        }
        self.bad(line);
    }

    fn bad(&mut self, line: BadLine) {
        self.bad_count += 1;
        self.remarks.push(format!("line {}: {}", line.line, line.problem));
        if self.bad.len() < BAD_LINES_LISTED_MAX {
            self.bad.push(line);
        }
    }
}

impl ImportArgs {
    /// An import of an IoT hub's export file, with everything else as it is by default.
    pub fn of_hub_export(file: PathBuf, hub: String) -> Self {
        Self {
            file,
            format: Some(FileFormat::Iothub),
            hub: Some(hub),
            scope: None,
            label_tags: Vec::new(),
            on_error: OnError::Stop,
            if_exists: IfExists::Update,
            dry_run: false,
            reason: String::new(),
            import_id: None,
            from_chunk: None,
            list: ListArgs::default(),
        }
    }

    /// An import of a CSV file, with everything else as it is by default.
    pub fn of_csv(file: PathBuf) -> Self {
        Self { format: Some(FileFormat::Csv), hub: None, ..Self::of_hub_export(file, String::new()) }
    }

    /// The same import with tags that become labels.
    pub fn with_label_tags(self, tags: &[&str]) -> Self {
        Self { label_tags: tags.iter().map(|tag| (*tag).to_owned()).collect(), ..self }
    }

    fn goes_on(&self) -> bool {
        // A dry run reports every line, whatever is done about it later.
        self.dry_run || self.on_error == OnError::Continue
    }
}

/// Times between acknowledgements, for whoever wants to measure them.
#[derive(Debug, Default, Clone)]
pub struct Acks(Arc<Mutex<(Option<Instant>, Vec<u64>)>>);

impl Acks {
    fn note(&self) {
        let now = Instant::now();
        let mut acks = self.0.lock();
        if let Some(last) = acks.0.replace(now) {
            acks.1.push(u64::try_from((now - last).as_micros()).unwrap_or(u64::MAX));
        }
    }

    /// The times seen so far, in microseconds.
    pub fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.0.lock().1)
    }
}

pub async fn run(common: &Common, args: ImportArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let signals = Signals::new()?;
    let summary = perform_until(Some(signals), common, &args, &Acks::default(), screen).await?;
    tell(&summary, &args, screen)?;
    if summary["stopped"] == true {
        let (line, problem) = (&summary["stopped_at"]["line"], &summary["stopped_at"]["problem"]);
        let goes_on = summary["go_on"].as_str().unwrap_or_default();
        return Err(Failure::refused(format!(
            "the import stopped at line {line}: {}; nothing of its chunk was written: mend the line and go on with \
             `{goes_on}`, or use --on-error continue",
            problem.as_str().unwrap_or_default()
        )));
    }
    let bad = summary["bad"].as_u64().unwrap_or(0);
    if bad > BAD_LINES_LISTED_MAX as u64 && screen.format != Format::Table {
        screen.remark(&format!("the result lists the first {BAD_LINES_LISTED_MAX} of {bad} bad lines"));
    }
    Ok(if bad > 0 { EXIT_REFUSED } else { EXIT_DONE })
}

/// Imports, and tells what was done.
pub async fn perform(
    common: &Common,
    args: &ImportArgs,
    acks: &Acks,
    screen: &mut Screen,
) -> Result<Value, Failure> {
    perform_until(None, common, args, acks, screen).await
}

/// As [`perform`], and says how to go on where one of these signals ends it.
async fn perform_until(
    signals: Option<Signals>,
    common: &Common,
    args: &ImportArgs,
    acks: &Acks,
    screen: &mut Screen,
) -> Result<Value, Failure> {
    let client = common.client()?;
    let import_id = args.import_id.clone().unwrap_or_else(|| client.new_request_id());
    let (ledger, report) = (Arc::new(Ledger::default()), Arc::new(Mutex::new(Report::default())));
    let warnings = Warnings::default();
    let source = Source::open(args, &warnings)?;
    let start = start(args, &import_id, source.default_hub());
    let reader = Reader::new(source, args, Arc::clone(&ledger));
    check_hub(&client, args.hub.as_deref()).await?;
    let comparison = &Comparison::begin(&client, warnings.clone()).await?;
    let (sender, parsed) = mpsc::channel(CHUNKS_AHEAD);
    let (completed, chunks) = mpsc::channel(1);
    let comparing = Box::pin(comparison.run(&client, &start, parsed, completed));
    let (found, mut bad_lines) = mpsc::channel(BAD_LINES_AHEAD);
    let reading = tokio::task::spawn_blocking(move || {
        // Where nobody listens the whole command is over.
        reader.run(&sender, &mut |line| drop(found.blocking_send(line)))
    });
    let mut progress = Progress::new("lines imported", None);
    let news = Arc::new(Notify::new());
    let acknowledged = {
        let (ledger, report, news) = (Arc::clone(&ledger), Arc::clone(&report), Arc::clone(&news));
        let (progress, goes_on) = (&mut progress, args.goes_on());
        move |ack: &v1::ImportResponse| {
            acks.note();
            comparison.acknowledge(ack);
            report.lock().acknowledge(ack, &ledger, goes_on, progress);
            news.notify_one();
        }
    };
    let importing = Box::pin(async {
        match &args.import_id {
            Some(_) => client.resume_import(start.clone(), chunks, acknowledged).await,
            None => client.import(start.clone(), chunks, acknowledged).await,
        }
    });
    let both = async {
        let (imported, compared) = tokio::join!(importing, comparing);
        (imported.and_then(|totals| compared.map(|()| totals)), reading.await)
    };
    let ended = watch(both, &mut bad_lines, &news, &report, signals, screen).await;
    progress.finish();
    if matches!(ended, Ok((Ok(_), _))) {
        Box::pin(comparison.finish(&client, &start)).await;
    }
    warnings.print(&screen.remarks());
    let from = report.lock().last_chunk.max(args.from_chunk.map_or(0, |from| from - 1)) + 1;
    let go_on = format!("--import-id {import_id} --from-chunk {from}");
    let (outcome, end) = match ended {
        Ok(ended) => ended,
        Err(_) if args.dry_run => return Err(Failure::refused("the check was ended before the last line")),
        Err(signal) => {
            let problem = format!("the import was ended by {signal}; go on with `{go_on}`");
            return Err(Failure::refused(problem));
        }
    };
    let end = end.map_err(|e| Failure::refused(format!("the reading thread broke off: {e}")))?;
    let report = std::mem::take(&mut *report.lock());
    if report.untold > 0 {
        screen
            .complain(&format!("{} more lines were refused; the cluster does not say which", report.untold));
    }
    for warning in &report.warnings {
        screen.complain(&format!("warning: {}", present::told(warning)));
    }

    let broken_off = |failure: Failure, go_on: &str| match failure.is_silent() || args.dry_run {
        true => failure,
        false => Failure { message: format!("{}; go on with {go_on}", failure.message), ..failure },
    };
    let totals = outcome.map_err(|error| {
        let go_on = match &error {
            // A long import goes through several IDs; what is in doubt has the last of them.
            Error::OutcomeUnknown { request_id, .. } => {
                format!("`--import-id {request_id} --from-chunk {from}`")
            }
            expired if is_forgotten(expired) => {
                format!("`--from-chunk {from}`, which writes the chunk once more if it was written")
            }
            _ => format!("`{go_on}`"),
        };
        broken_off(error.into(), &go_on)
    })?;
    let end = end.map_err(|failure| broken_off(failure, &format!("`{go_on}`")))?;
    let stopped = totals.stopped || end == ReaderEnd::Stopped;
    let seconds = progress.seconds();
    let lines = ledger.lines_read();
    let written = totals.created + totals.moved + totals.touched + totals.unchanged + totals.skipped;
    // Where the import stopped, lines had been read ahead, or stood in one chunk with the bad one.
    let passed_over = ledger.passed_over();
    let not_devices: u64 = Skip::ALL.into_iter().map(|kind| ledger.skipped(kind)).sum();
    let left_out = lines.saturating_sub(written + report.bad_count + not_devices + passed_over);
    let mut summary = json!({
        "import_id": import_id,
        "dry_run": args.dry_run,
        "lines": lines,
        "created": totals.created,
        "moved": totals.moved,
        "touched": totals.touched,
        "unchanged": totals.unchanged,
        "skipped": totals.skipped,
        "bad": report.bad_count,
        "left_out": left_out,
        "passed_over": passed_over,
        "warnings": warnings.messages(),
        "chunks": totals.chunks,
        "stopped": stopped,
        "stopped_at": report.stopped_at.as_ref().filter(|_| stopped).map(BadLine::to_json),
        "go_on": go_on,
        "revision": report.revision,
        "seconds": (seconds * 1_000.0).round() / 1_000.0,
        "lines_per_second": whole(rate(lines - passed_over, seconds)),
        "bad_lines": report.bad.iter().map(BadLine::to_json).collect::<Value>(),
    });
    for kind in Skip::ALL {
        summary[kind.key()] = ledger.skipped(kind).into();
    }
    Ok(summary)
}

/// Says once, and before any line is sent, that the hub of all lines is not there.
async fn check_hub(client: &Client, hub: Option<&str>) -> Result<(), Failure> {
    let Some(name) = hub else { return Ok(()) };
    let asked = v1::GetHubRequest { name: name.to_owned(), ..Default::default() };
    match client.get_hub(asked).await {
        Err(error) if error.is_not_found() => Err(Failure {
            code: EXIT_NOT_FOUND,
            message: format!(
                "hub `{name}` is not known, so nothing is imported; `berth hub list` shows those there are, and `berth apply` \
                 or `berth hub create` adds one"
            ),
        }),
        answer => answer.map(drop).map_err(Failure::from),
    }
}

/// Why a row was refused, in terms of the file.
fn problem(error: v1::ItemError, lines: &[u64]) -> String {
    match ApiError::from(error) {
        ApiError::Rejected(Rejection::DuplicateInBatch { device, first }) => {
            let first = lines.get(first as usize).copied().unwrap_or(0);
            format!("device `{device}` stands on line {first} already; leave one of the two out")
        }
        ApiError::Rejected(Rejection::ScopeRequired { device }) => {
            format!(
                "device `{device}` has a registration ID but no scope; name its DPS ID scope with --scope"
            )
        }
        other => other.to_string(),
    }
}

fn start(args: &ImportArgs, import_id: &str, default_hub: &str) -> v1::ImportStart {
    let on_error = if args.goes_on() { v1::OnError::Continue } else { v1::OnError::Stop };
    let if_exists = match args.if_exists {
        IfExists::Update => v1::IfExists::Update,
        IfExists::Skip => v1::IfExists::Skip,
        IfExists::Fail => v1::IfExists::Fail,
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

/// Waits for the import, and passes remarks on as they come up. An error is the signal that came before its end.
async fn watch<T>(
    importing: impl Future<Output = T>,
    bad_lines: &mut mpsc::Receiver<BadLine>,
    news: &Notify,
    report: &Mutex<Report>,
    mut signals: Option<Signals>,
    screen: &mut Screen,
) -> Result<T, &'static str> {
    let signal = async {
        match &mut signals {
            Some(signals) => signals.next().await,
            None => std::future::pending().await,
        }
    };
    let mut signal = std::pin::pin!(signal);
    let mut importing = std::pin::pin!(importing);
    loop {
        let outcome = tokio::select! {
            outcome = &mut importing => Some(outcome),
            signal = &mut signal => return Err(signal),
            Some(line) = bad_lines.recv() => {
                report.lock().bad_by_itself(line);
                None
            }
            () = news.notified() => None,
        };
        if outcome.is_some() {
            // The thread that reads has ended by then.
            while let Ok(line) = bad_lines.try_recv() {
                report.lock().bad_by_itself(line);
            }
        }
        let mut remarks = std::mem::take(&mut report.lock().remarks);
        tell_remarks(&mut remarks, screen);
        if let Some(outcome) = outcome {
            return Ok(outcome);
        }
    }
}

/// True where the cluster cannot tell any more whether a chunk was written.
fn is_forgotten(error: &Error) -> bool {
    matches!(error.api_error(), Some(ApiError::Rejected(Rejection::RequestIdExpired { .. })))
}

fn tell_remarks(remarks: &mut Vec<String>, screen: &mut Screen) {
    for remark in remarks.drain(..) {
        screen.remark(&remark);
    }
}

fn tell(summary: &Value, args: &ImportArgs, screen: &mut Screen) -> Result<(), Failure> {
    if screen.format != Format::Table {
        screen.one(summary)?;
        return Ok(());
    }
    let did = if args.dry_run { "Checked" } else { "Read" };
    screen.say(&format!(
        "{did} {} lines in {} s ({}/s): {} created, {} moved, {} touched, {} unchanged, {} skipped, {} bad.",
        summary["lines"],
        summary["seconds"],
        summary["lines_per_second"],
        summary["created"],
        summary["moved"],
        summary["touched"],
        summary["unchanged"],
        summary["skipped"],
        summary["bad"],
    ))?;
    if summary["passed_over"] != 0 {
        screen
            .say(&format!("{} lines of chunks before the first were passed over.", summary["passed_over"]))?;
    }
    if summary["left_out"] != 0 {
        screen.say(&format!("{} others were left out, since the import stopped.", summary["left_out"]))?;
    }
    for kind in Skip::ALL {
        let count = &summary[kind.key()];
        if *count != 0 {
            screen.say(&format!("Not imported: {count} lines are {}.", kind.description()))?;
        }
    }
    Ok(())
}
