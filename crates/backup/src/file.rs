//! Writes and reads backup files. All functions block.
//!
//! A backup holds one snapshot in these checksummed records:
//!
//! 1. The [`Header`], as JSON. Later formats must keep this record and its `format` field.
//! 2. The snapshot's manifest.
//! 3. One record per snapshot chunk, compressed with zstd.
//! 4. An empty record.
//!
//! An encrypted backup is an age file with a plain backup inside.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::time::{Duration, Instant};

use berth_store::disk::{DiskError, Manifest, ManifestError, SnapshotCheck, SnapshotReader};
use berth_store::machine::{CheckpointSummary, Image, ImageLoader, MachineOptions};
use serde::{Deserialize, Serialize};

use crate::keys::{Keys, Recipients};
pub use crate::record::Hashed;
use crate::record::{RECORD_BYTES_MAX, RecordReader, RecordWriter};

const FORMAT: u64 = 1;
const AGE_SIGNATURE: &[u8] = b"age-encryption.org/";
/// age reads a header of any length, so the header must end within this prefix of the file.
const AGE_HEADER_BYTES_MAX: u64 = 64 << 10;
/// The fastest standard level, because a backup shares the CPU with lookups.
const COMPRESSION_LEVEL: i32 = 1;
/// A backup at this rate uses a few percent of one core.
const READ_BYTES_PER_SECOND: u64 = 6 << 20;
/// A lookup can wait for the core while one chunk is compressed, so chunks are small.
const CHUNK_BYTES: usize = 64 << 10;
/// Snapshot bytes between progress reports.
const PROGRESS_BYTES: u64 = 1 << 20;
/// A large directory is read faster, because its pinned checkpoint holds disk space and expires.
const READ_SECONDS_MAX: u64 = 300;

/// Offsets in an encrypted backup refer to the decrypted bytes.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("no backup signature at byte 0: the file is not a Berth backup, or its start is damaged")]
    NotABackup,
    #[error(
        "the backup is damaged at or after byte {offset}: {problem}; use another copy or an earlier backup"
    )]
    Damaged { offset: u64, problem: String },
    #[error("the backup is truncated at byte {offset}; copy it again or use an earlier backup")]
    Truncated { offset: u64 },
    #[error("the backup has invalid contents ({0}); use an earlier backup")]
    Invalid(String),
    #[error("the backup was written by a newer Berth ({0}); use that release or a later one")]
    Newer(String),
    #[error("the backup is encrypted; pass its key file with --identity")]
    KeyRequired,
    #[error(
        "the key does not match the backup, or the encryption header at byte 0 is damaged; pass the key file of \
         one of its recipients with --identity"
    )]
    WrongKey,
    #[error("the node's checkpoint is damaged ({0}); back up another node")]
    Checkpoint(String),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub format: u64,
    pub cluster_id: String,
    pub restore_epoch: u32,
    pub revision: u64,
    /// Unix time on the node that made the backup.
    pub created_ms: u64,
    pub feature_level: u32,
    pub devices: u64,
}

impl Header {
    pub fn new(manifest: &Manifest, created_ms: u64) -> Result<Self, BackupError> {
        let CheckpointSummary { cluster, revision, devices } =
            CheckpointSummary::from_manifest(manifest).map_err(|e| BackupError::Checkpoint(e.to_string()))?;
        Ok(Self {
            format: FORMAT,
            cluster_id: cluster.id.to_string(),
            restore_epoch: cluster.restore_epoch,
            revision,
            created_ms,
            feature_level: cluster.feature_level,
            devices,
        })
    }
}

/// Describes a completely written backup.
#[derive(Debug, Clone)]
pub struct Written {
    pub header: Header,
    pub bytes: u64,
    /// Hexadecimal checksum of the file, after any encryption.
    pub sha256: String,
}

/// A verified backup in memory.
pub struct Backup {
    pub header: Header,
    pub image: Image,
}

/// Writes a backup at a limited rate. The last record is written only if the rows match the manifest.
///
/// `on_progress` receives the snapshot bytes read so far and their total.
pub fn write(
    header: Header,
    snapshot: SnapshotReader,
    recipients: &Recipients,
    out: &mut dyn Write,
    on_progress: &dyn Fn(u64, u64),
) -> Result<Written, BackupError> {
    let mut out = Hashed::new(BufWriter::with_capacity(CHUNK_BYTES, out));
    if recipients.is_empty() {
        write_plain(&header, snapshot, &mut out, on_progress)?;
    } else {
        let encryptor = age::Encryptor::with_recipients(recipients.iter());
        let mut encrypted = encryptor.map_err(|e| io::Error::other(e.to_string()))?.wrap_output(&mut out)?;
        write_plain(&header, snapshot, &mut encrypted, on_progress)?;
        encrypted.finish()?;
    }
    out.flush()?;
    Ok(Written { header, bytes: out.bytes, sha256: out.sha256() })
}

fn write_plain(
    header: &Header,
    mut snapshot: SnapshotReader,
    out: &mut dyn Write,
    on_progress: &dyn Fn(u64, u64),
) -> Result<(), BackupError> {
    let mut records = RecordWriter::new(out)?;
    records.write(&serde_json::to_vec(header).map_err(io::Error::from)?)?;
    records.write(&snapshot.manifest().encode())?;
    let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
    let total = snapshot.manifest().live_bytes;
    let rate = READ_BYTES_PER_SECOND.max(total / READ_SECONDS_MAX);
    let (mut check, started, mut bytes) = (SnapshotCheck::default(), Instant::now(), 0);
    let mut next_report = 0;
    while let Some(chunk) = snapshot.next_chunk_within(CHUNK_BYTES)? {
        check.add_chunk(&chunk).map_err(BackupError::Checkpoint)?;
        records.write(&compressor.compress(&chunk)?)?;
        bytes += chunk.len() as u64;
        if bytes >= next_report {
            on_progress(bytes.min(total), total);
            next_report = bytes + PROGRESS_BYTES;
        }
        let due = Duration::from_millis(bytes * 1_000 / rate);
        std::thread::sleep(due.saturating_sub(started.elapsed()));
    }
    check.finish(snapshot.manifest()).map_err(BackupError::Checkpoint)?;
    Ok(records.write(&[])?)
}

/// Decrypts a backup, verifies every checksum, and loads it as a starting node would.
pub fn read(mut input: impl Read, keys: &Keys) -> Result<Backup, BackupError> {
    let mut prefix = Vec::new();
    input.by_ref().take(AGE_HEADER_BYTES_MAX).read_to_end(&mut prefix)?;
    let mut input = prefix.as_slice().chain(input);
    if prefix.starts_with(AGE_SIGNATURE) {
        read_encrypted(&prefix, &mut input, keys)
    } else {
        read_plain(&mut input)
    }
}

fn read_encrypted(prefix: &[u8], input: &mut dyn Read, keys: &Keys) -> Result<Backup, BackupError> {
    if keys.0.is_empty() {
        return Err(BackupError::KeyRequired);
    }
    let decrypted = age::Decryptor::new_buffered(prefix)
        .and_then(|_| age::Decryptor::new_buffered(BufReader::new(input)))
        .and_then(|decryptor| decryptor.decrypt(keys.0.iter().map(|key| &**key as &dyn age::Identity)));
    match decrypted {
        Ok(mut plain) => read_plain(&mut plain),
        Err(age::DecryptError::NoMatchingKeys) => Err(BackupError::WrongKey),
        Err(_) => Err(BackupError::Damaged {
            offset: 0,
            problem: "invalid or truncated encryption header".to_owned(),
        }),
    }
}

fn read_plain(input: &mut dyn Read) -> Result<Backup, BackupError> {
    let mut records = RecordReader::new(input)?;
    let header = read_header(&mut records)?;
    let manifest = Manifest::decode(&records.read()?).map_err(|error| match error {
        ManifestError::UnknownFormat { .. } | ManifestError::UnknownTables { .. } => {
            BackupError::Newer(error.to_string())
        }
        _ => records.damaged(error),
    })?;
    let mut loader = ImageLoader::new(manifest);
    let mut decompressor = zstd::bulk::Decompressor::new()?;
    loop {
        let record = records.read()?;
        if record.is_empty() {
            break;
        }
        let chunk = decompressor.decompress(&record, RECORD_BYTES_MAX).map_err(|e| records.damaged(e))?;
        loader.add_chunk(&chunk).map_err(|e| records.damaged(e))?;
    }
    records.finish()?;
    let image = loader.finish().map_err(|e| BackupError::Invalid(e.to_string()))?;
    Ok(Backup { header, image })
}

fn read_header(records: &mut RecordReader<'_>) -> Result<Header, BackupError> {
    let fields: serde_json::Value =
        serde_json::from_slice(&records.read()?).map_err(|e| records.damaged(e))?;
    let level = u64::from(MachineOptions::default().feature_level);
    for (field, supported) in [("format", FORMAT), ("feature_level", level)] {
        if let Some(found) = fields[field].as_u64().filter(|found| *found > supported) {
            return Err(BackupError::Newer(format!("{field} {found}; this release supports {supported}")));
        }
    }
    serde_json::from_value(fields).map_err(|e| records.damaged(e))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn newer_backup_is_not_reported_as_damaged() {
        for header in [r#"{"format":2}"#, r#"{"format":1,"feature_level":999}"#] {
            let mut file = Vec::new();
            RecordWriter::new(&mut file).unwrap().write(header.as_bytes()).unwrap();
            assert!(matches!(read(&*file, &Keys::default()), Err(BackupError::Newer(_))), "{header}");
        }
    }
}
