//! `berth export`: writes all devices at one revision, or the topology.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_client::{Client, Error, ExportStream, v1};
use berth_core::{counted, pluralize};
use berth_json::device::Mapping;
use berth_ops::formula;
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args, ValueEnum};
use serde_json::json;
use tokio::sync::mpsc;

use crate::atomic_file::AtomicFile;
use crate::device::{FilterArgs, RetiredArgs};
use crate::device_list::labels_text;
use crate::failure::{EXIT_DONE, Failure};
use crate::options::{GlobalArgs, ReadArgs};
use crate::present;
use crate::progress::Progress;
use crate::screen::{Format, Screen};
use crate::signals::Signals;
use crate::text::has_extension;
use crate::topology::export::TopologyExport;

/// Number of concurrent streams.
const PARTITIONS: u32 = 4;
/// Maximum number of queued messages. Each holds up to 1,000 devices.
const QUEUED_MESSAGES_MAX: usize = 8;
/// Buffer size that triggers a write.
const WRITE_BYTES: usize = 1 << 18;
/// Timeout of each request that estimates the total for the progress display.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Flags of `berth export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Output file; writes to stdout if omitted or -
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Export the topology for `berth apply` instead of the devices: TOML, or JSON or YAML by file extension
    #[arg(long, conflicts_with_all = ["format", "escape_formulas", "FilterArgs", "RetiredArgs"])]
    topology: bool,
    /// File format; defaults to the file extension (.json means jsonl), then --output, then csv
    #[arg(long)]
    format: Option<ExportFormat>,
    /// Put ' and a space before CSV cells that start with =, +, - or @, so that spreadsheets treat them as text;
    /// Berth removes both when it reads the file
    #[arg(long, action = ArgAction::Set, value_parser = BoolishValueParser::new(), num_args = 0..=1,
        require_equals = true, default_value = "true", default_missing_value = "true", value_name = "BOOL")]
    escape_formulas: bool,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    retired: RetiredArgs,
    #[command(flatten)]
    read: ReadArgs,
}

/// Format of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ExportFormat {
    /// Comma-separated values with a header line
    Csv,
    /// One JSON object per line
    Jsonl,
    /// One JSON array
    Json,
}

impl ExportFormat {
    /// Infers the format from the file extension, or else from `--output`.
    fn infer(file: Option<&Path>, output: Format) -> Self {
        let extension = file.and_then(Path::extension).and_then(|extension| extension.to_str());
        match extension.map(str::to_ascii_lowercase).as_deref() {
            Some("csv") => Self::Csv,
            Some("jsonl" | "ndjson" | "json") => Self::Jsonl,
            _ if file.is_none() && output == Format::Json => Self::Json,
            _ if output != Format::Table => Self::Jsonl,
            _ => Self::Csv,
        }
    }
}

pub async fn run(common: &GlobalArgs, args: ExportArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let mut signals = Signals::new()?;
    tokio::select! {
        result = export(common, args, screen) => result,
        // Dropping the export removes its temporary file.
        signal = signals.next() => Err(Failure::refused(format!("the export was interrupted by {signal}"))),
    }
}

async fn export_topology(client: &Client, args: ExportArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let topology = TopologyExport::read(client, args.read).await?;
    if topology.hidden_routes() > 0 {
        screen.print_diagnostic(
            "warning: the export hides route keys that look like secrets; see `berth doctor`",
        );
    }
    let path = args.out.filter(|path| path != Path::new("-"));
    let text = if path.as_ref().map_or(screen.format != Format::Table, |path| has_extension(path, &["json"]))
    {
        serde_json::to_string(&topology).map_err(std::io::Error::other)? + "\n"
    } else if path.as_ref().is_some_and(|path| has_extension(path, &["yaml", "yml"])) {
        topology.to_yaml()
    } else {
        topology.to_toml().map_err(std::io::Error::other)?
    };
    let Some(path) = path else {
        screen.stdout().write_all(text.as_bytes())?;
        return Ok(EXIT_DONE);
    };
    let mut file = AtomicFile::create(&path)?;
    file.write(text.as_bytes())?;
    file.finish_output(screen)?;
    let objects = topology.object_count();
    screen.print_result(
        &format!("Exported {} to {}.", counted(objects as u64, "topology object"), path.display()),
        &json!({ "objects": objects, "file": path.display().to_string() }),
    )?;
    Ok(EXIT_DONE)
}

async fn export(common: &GlobalArgs, args: ExportArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    if args.topology {
        return export_topology(&client, args, screen).await;
    }
    let (filter, selects) = (args.retired.narrow(args.filter.into_filter()), args.retired.selects());
    let request = v1::ExportRequest {
        consistency: Some(args.read.consistency),
        partitions: PARTITIONS,
        filter: Some(filter.clone()),
        ..Default::default()
    };
    let (sender, mut receiver) = mpsc::channel(QUEUED_MESSAGES_MAX);
    let mut first = client.export(request).await?;
    // The first message fixes the revision for all partitions.
    let first_message = first.next().await?;
    let revision = first_message.as_ref().map_or(0, |message| present::revision(message.header.as_ref()));
    if let Some(first_message) = first_message {
        // The queue is empty and the receiver is alive, so this cannot block or fail.
        let _ = sender.send(Ok(first_message)).await;
    }
    for partition in 1..PARTITIONS {
        tokio::spawn(forward(first.sibling(partition).await?, sender.clone()));
    }
    tokio::spawn(forward(first, sender));

    let out_path = args.out.filter(|path| path != Path::new("-"));
    let mut progress = Progress::new("devices exported", None);
    progress.estimate_total(estimate_devices(&client, filter).await);
    let mut devices = 0;
    let format = args.format.unwrap_or_else(|| ExportFormat::infer(out_path.as_deref(), screen.format));
    let mut encoder = ExportEncoder::new(format, args.escape_formulas)?;
    let mut file = out_path.as_deref().map(AtomicFile::create).transpose()?;
    while let Some(message) = receiver.recv().await {
        let mut message = message?;
        message.devices.retain(&selects);
        for device in &message.devices {
            encoder.write(device)?;
        }
        devices += message.devices.len() as u64;
        if encoder.bytes.len() >= WRITE_BYTES {
            encoder.flush_to(file.as_mut(), screen)?;
        }
        progress.update(devices, screen);
    }
    encoder.finish();
    encoder.flush_to(file.as_mut(), screen)?;
    progress.finish();
    if let (Some(file), Some(path)) = (file, &out_path) {
        file.finish_output(screen)?;
        let seconds = progress.seconds();
        screen.print_result(
            &format!(
                "Exported {devices} {noun} at revision {revision} in {seconds:.1} s to {}.",
                path.display(),
                noun = pluralize("device", devices)
            ),
            &json!({
                "devices": devices,
                "revision": revision,
                "file": path.display().to_string(),
                "seconds": seconds,
            }),
        )?;
    }
    Ok(EXIT_DONE)
}

/// Reads the number of matching devices from one node's counters. Scopes, labels and statuses have no counters.
async fn estimate_devices(client: &Client, filter: v1::DeviceFilter) -> Option<u64> {
    if !(filter.scope.is_empty() && filter.labels.is_empty() && filter.statuses.is_empty()) {
        return None;
    }
    let client = client.with_deadline(ESTIMATE_TIMEOUT);
    if filter.hub.is_empty() && filter.stamp.is_empty() {
        return Some(client.status(v1::StatusRequest {}).await.ok()?.devices);
    }
    let mut request = v1::GetCapacityRequest {
        stamp: filter.stamp,
        consistency: berth_client::local(),
        ..Default::default()
    };
    loop {
        let page = client.get_capacity(request.clone()).await.ok()?;
        let usage = match filter.hub.as_str() {
            "" => page.stamps.first(),
            name => page.hubs.iter().find(|hub| hub.name.eq_ignore_ascii_case(name)),
        };
        if usage.is_some() || page.next_page_token.is_empty() {
            return usage.map(|usage| usage.devices);
        }
        request.page_token = page.next_page_token;
    }
}

/// Forwards the messages of one partition, up to and including the first error.
async fn forward(mut stream: ExportStream, sender: mpsc::Sender<Result<v1::ExportResponse, Error>>) {
    loop {
        let message = match stream.next().await {
            Ok(None) => return,
            Ok(Some(message)) => Ok(message),
            Err(error) => Err(error),
        };
        let is_last = message.is_err();
        if sender.send(message).await.is_err() || is_last {
            return;
        }
    }
}

struct ExportEncoder {
    format: ExportFormat,
    escape_formulas: bool,
    bytes: Vec<u8>,
    /// Bytes that precede the next element of a JSON array.
    separator: &'static [u8],
}

pub(crate) const CSV_HEADER: [&str; 12] = [
    "device_id",
    "hub",
    "stamp",
    "status",
    "epoch",
    "revision",
    "origin",
    "scope",
    "registration_id",
    "labels",
    "evidence_source",
    "evidence_time",
];

impl ExportEncoder {
    fn new(format: ExportFormat, escape_formulas: bool) -> Result<Self, Failure> {
        let mut encoder =
            Self { format, escape_formulas, bytes: Vec::with_capacity(WRITE_BYTES * 2), separator: b"[\n" };
        if format == ExportFormat::Csv {
            encoder.record(&CSV_HEADER)?;
        }
        Ok(encoder)
    }

    /// Closes a JSON array. The other formats have no trailer.
    fn finish(&mut self) {
        if self.format == ExportFormat::Json {
            let is_empty = self.separator == b"[\n";
            self.bytes.extend_from_slice(if is_empty { b"[]\n" } else { b"\n]\n" });
        }
    }

    fn write(&mut self, device: &v1::Mapping) -> Result<(), Failure> {
        match self.format {
            ExportFormat::Json => {
                self.bytes.extend_from_slice(std::mem::replace(&mut self.separator, b",\n"));
                let written = serde_json::to_writer(&mut self.bytes, &json!(Mapping::new(device)));
                written.map_err(|error| std::io::Error::from(error).into())
            }
            ExportFormat::Jsonl => {
                serde_json::to_writer(&mut self.bytes, &json!(Mapping::new(device)))
                    .map_err(std::io::Error::from)?;
                self.bytes.push(b'\n');
                Ok(())
            }
            ExportFormat::Csv => self.record(&[
                &device.device_id,
                &device.hub,
                &device.stamp,
                present::status(device.status),
                &device.epoch.to_string(),
                &device.revision.to_string(),
                present::origin(device.origin),
                &device.scope,
                &device.registration_id,
                &labels_text(&device.labels),
                device.evidence.map_or("", |evidence| present::source(evidence.source)),
                &device
                    .evidence
                    .and_then(|evidence| evidence.time)
                    .map(|time| time.to_string())
                    .unwrap_or_default(),
            ]),
        }
    }

    fn record(&mut self, fields: &[&str]) -> Result<(), Failure> {
        let mut writer = csv::Writer::from_writer(&mut self.bytes);
        for &field in fields {
            let cell = if self.escape_formulas { formula::escape(field) } else { field.into() };
            writer.write_field(cell.as_bytes()).map_err(std::io::Error::other)?;
        }
        writer.write_record(None::<&[u8]>).map_err(std::io::Error::other)?;
        Ok(writer.flush()?)
    }

    fn flush_to(&mut self, file: Option<&mut AtomicFile>, screen: &mut Screen) -> Result<(), Failure> {
        match file {
            Some(file) => file.write(&self.bytes)?,
            None => screen.stdout().write_all(&self.bytes)?,
        }
        self.bytes.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_replaces_only_regular_files() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("devices.csv"), dir.path().join("latest.csv"));
        std::fs::write(&file, "old").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let write = |target: &Path| {
            let mut export = AtomicFile::create(target).unwrap();
            export.write(b"new").unwrap();
            export
        };
        drop(write(&link));
        assert_eq!(std::fs::read(&file).unwrap(), b"old", "an unfinished export keeps the old file");
        write(&link).finish().unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), b"new");
        assert!(link.is_symlink());
        write(Path::new("/dev/null")).finish().unwrap();
        assert!(!std::fs::metadata("/dev/null").unwrap().is_file());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "no temporary file remains");
    }
}
