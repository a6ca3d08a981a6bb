//! `berth backup`: downloads a backup, verifies one, or creates an encryption key.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_azure::Cloud;
use berth_backup::file::{self, Backup, Hashed};
use berth_backup::keys::{KeyPair, Keys, Recipients};
use berth_backup::target;
use berth_client::{BackupStream, v1};
use berth_commands::atomic_file::AtomicFile;
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::options::{GlobalArgs, ReadArgs};
use berth_commands::parse;
use berth_commands::progress::Progress;
use berth_commands::screen::{Format, Screen};
use berth_commands::signals::Signals;
use berth_consensus::raft::{Clock, SystemClock};
use berth_core::counted;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

/// A working node sends a message at least every 10 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `berth backup`.
#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    /// Output file, or - for stdout [default: backup-TIME.berth]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Encrypt for this age public key; can be repeated
    #[arg(long, value_name = "KEY", value_delimiter = ',')]
    recipient: Vec<String>,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Debug, Subcommand)]
enum BackupCommand {
    /// Check that a backup can be restored
    Verify(SourceArgs),
    /// Create a key for encrypted backups
    Keygen {
        /// New file for the secret key
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

/// Selects a backup to read.
#[derive(Debug, Args)]
pub(crate) struct SourceArgs {
    /// A backup file, - for stdin, or a folder or URL with scheduled backups
    #[arg(value_name = "FILE|URL")]
    source: String,
    /// Secret key file of an encrypted backup
    #[arg(long, short, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Credential for an az:// URL: file:PATH or env:NAME with a connection string, managed-identity or
    /// workload-identity [default: env:AZURE_STORAGE_CONNECTION_STRING]
    #[arg(long, env = "BERTH_BACKUP_CREDENTIAL", hide_env_values = true, value_name = "REF")]
    credential: Option<String>,
    /// Azure cloud of an az:// URL: public, government or china
    #[arg(long, env = "BERTH_CLOUD", value_name = "CLOUD", default_value = "public", value_parser = parse::cloud)]
    cloud: Cloud,
}

impl SourceArgs {
    /// Reads and verifies the backup. Also returns its location.
    pub(crate) async fn load(&self) -> Result<(String, Backup), Failure> {
        let keys = self.identity.as_deref().map(read_keys).transpose()?.unwrap_or_default();
        let (name, input): (String, Box<dyn Read + Send>) = match self.source.as_str() {
            "-" => ("stdin".to_owned(), Box::new(io::stdin())),
            url if target::is_location(url) => {
                target::open_backup(url, self.credential.as_deref(), self.cloud).await.map_err(refused)?
            }
            path => (
                path.to_owned(),
                Box::new(File::open(path).map_err(|e| Failure::file("open", path.as_ref(), &e))?),
            ),
        };
        let backup = blocking(move || file::read(input, &keys)).await?;
        let backup = backup.map_err(|error| refused(format!("cannot read {name}: {error}")))?;
        Ok((name, backup))
    }
}

fn read_keys(path: &Path) -> Result<Keys, Failure> {
    if path.to_string_lossy().contains("AGE-SECRET-KEY-") {
        return Err(Failure::usage("--identity takes the path of a key file, not the key"));
    }
    Keys::parse(berth_commands::text::read_secret(path)?.expose())
        .map_err(|error| refused(format!("invalid key file {}: {error}", path.display())))
}

pub(crate) async fn run(common: &GlobalArgs, args: BackupArgs, screen: &mut Screen) -> Result<u8, Failure> {
    match &args.command {
        Some(BackupCommand::Verify(source)) => {
            let (name, backup) = source.load().await?;
            let (text, object) = describe(&name, &backup);
            print(screen, &[format!("{name} is intact."), text], &object)
        }
        Some(BackupCommand::Keygen { out }) => create_key(out, screen),
        None => {
            let mut signals = Signals::new()?;
            tokio::select! {
                result = create(common, args, screen) => result,
                signal = signals.next() => Err(refused(format!("the backup was interrupted by {signal}"))),
            }
        }
    }
}

async fn create(common: &GlobalArgs, args: BackupArgs, screen: &mut Screen) -> Result<u8, Failure> {
    // Check locally, so that a secret key passed by mistake is not sent.
    let encrypted =
        !Recipients::parse(&args.recipient).map_err(|e| Failure::usage(e.to_string()))?.is_empty();
    let default_name =
        || format!("backup-{}.berth", format_time(SystemClock.now_ms()).replace(['-', ':'], "")).into();
    let path = args.out.unwrap_or_else(default_name);
    let file = (path != Path::new("-")).then(|| AtomicFile::create_private(&path)).transpose()?;
    if file.as_ref().map_or_else(|| io::stdout().is_terminal(), AtomicFile::is_terminal) {
        return Err(Failure::usage("a backup is binary data; redirect stdout, or pass --out FILE"));
    }
    let request = v1::BackupRequest { consistency: Some(args.read.consistency), recipients: args.recipient };
    let stream = common.client()?.backup(request).await?;
    let Some(mut file) = file else {
        // A closed pipe is an error here, because the backup is incomplete.
        let write = |bytes: &[u8], screen: &mut Screen| {
            let out = screen.stdout();
            let written = out.write_all(bytes).and_then(|()| out.flush());
            written.map_err(|error| refused(format!("cannot write the backup: {error}")))
        };
        download(stream, screen, write).await?;
        return Ok(EXIT_DONE);
    };
    let v1::BackupSummary { cluster_id, revision, devices, size_bytes, sha256, omitted_entries } =
        download(stream, screen, |bytes, _| file.write(bytes)).await?;
    file.finish_output(screen)?;
    let (path, encryption) =
        (path.display().to_string(), if encrypted { "encrypted" } else { "not encrypted" });
    let text = format!(
        "Backed up {} at revision {revision} to {path} ({size_bytes} bytes, {encryption}).",
        counted(devices, "device")
    );
    let object = json!({
        "file": path, "cluster_id": cluster_id, "revision": revision, "devices": devices,
        "bytes": size_bytes, "sha256": sha256, "encrypted": encrypted, "omitted_entries": omitted_entries,
    });
    print(screen, &[text], &object)
}

async fn download(
    mut stream: BackupStream,
    screen: &mut Screen,
    mut write: impl FnMut(&[u8], &mut Screen) -> Result<(), Failure>,
) -> Result<v1::BackupSummary, Failure> {
    let mut received = Hashed::new(io::sink());
    let mut progress = None;
    loop {
        let part = tokio::time::timeout(IDLE_TIMEOUT, stream.next_part()).await;
        let part = part.map_err(|_| refused("the node stopped sending the backup; try again"))??;
        received.write_all(&part.data)?;
        write(&part.data, screen)?;
        if part.total_bytes > 0 {
            let progress =
                progress.get_or_insert_with(|| Progress::new("KiB read", Some(part.total_bytes >> 10)));
            progress.update(part.read_bytes >> 10, screen);
        }
        match part.summary {
            Some(summary) if summary.sha256 == received.sha256() => {
                warn_of_omissions(summary.omitted_entries, screen);
                return Ok(summary);
            }
            Some(_) => return Err(refused("the backup was damaged in transit; try again")),
            None => {}
        }
    }
}

fn warn_of_omissions(entries: u64, screen: &mut Screen) {
    if entries > 0 {
        let noun = if entries == 1 { "entry" } else { "entries" };
        screen.print_diagnostic(&format!(
            "warning: the backup omits {entries} log {noun} that the node has not applied, so it may lack acknowledged \
             writes. If the cluster has lost its majority, keep the data directory and use `berth recover`, which \
             includes the whole log"
        ));
    }
}

fn create_key(path: &Path, screen: &mut Screen) -> Result<u8, Failure> {
    let (KeyPair { recipient, identity_file }, name) = (KeyPair::generate(), path.display().to_string());
    if name == "-" {
        return Err(Failure::usage("a secret key is never printed; pass --out FILE"));
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written =
        file.and_then(|mut file| file.write_all(identity_file.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            refused(format!("{name} exists, and backups may need it; choose another file"))
        }
        _ => Failure::file("write", path, &error),
    })?;
    let lines = [
        format!("Wrote the secret key to {name}. Store it away from the nodes. A restore needs it."),
        format!("Public key: {recipient}"),
    ];
    print(screen, &lines, &json!({ "file": name, "recipient": recipient }))
}

/// Summarizes a backup as a sentence and as JSON.
pub(crate) fn describe(name: &str, Backup { header, image }: &Backup) -> (String, Value) {
    let (devices, migrations) = (image.device_count(), image.meta().migrations.open().count() as u64);
    let last_write = format_time(image.meta().log_time.0);
    let text = format!(
        "Backup of {}: revision {}, {}, {}, last write at {last_write}.",
        format_time_and_age(header.created_ms),
        header.revision,
        counted(devices, "device"),
        counted(migrations, "open migration"),
    );
    let object = json!({
        "file": name, "format": header.format, "cluster_id": header.cluster_id,
        "restore_epoch": header.restore_epoch, "revision": header.revision, "feature_level": header.feature_level,
        "time": format_time(header.created_ms), "last_write_time": last_write,
        "devices": devices, "open_migrations": migrations,
    });
    (text, object)
}

/// Prints `lines` in table mode, and `object` otherwise.
pub(crate) fn print(screen: &mut Screen, lines: &[String], object: &Value) -> Result<u8, Failure> {
    match screen.format {
        Format::Table => lines.iter().try_for_each(|line| screen.print_text(line))?,
        _ => screen.print_object(object)?,
    }
    Ok(EXIT_DONE)
}

pub(crate) fn format_time(unix_ms: u64) -> String {
    prost_types::Timestamp { seconds: (unix_ms / 1_000).cast_signed(), nanos: 0 }.to_string()
}

pub(crate) fn format_time_and_age(unix_ms: u64) -> String {
    let seconds = SystemClock.now_ms().saturating_sub(unix_ms) / 1_000;
    let units = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "second"));
    format!("{} ({} ago)", format_time(unix_ms), counted(seconds / length, unit))
}

pub(crate) fn refused(error: impl ToString) -> Failure {
    Failure::refused(error.to_string())
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| refused(std::io::Error::from(error)))
}
