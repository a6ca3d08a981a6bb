//! The cache file. Each save writes a complete signed file and renames it into place.
//!
//! Layout: magic and version, salt, write time, shards, HMAC of all preceding bytes. Each shard holds the
//! cluster ID, restore epoch, revision, hub table and devices. Integers are little-endian. Strings have a
//! one-byte length prefix.

use std::collections::HashMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_io::fs::{MODE_PRIVATE, replace_file};
use berth_proto::v1::AcceptState;
use parking_lot::{Mutex, MutexGuard};
use ring::hmac;
use uuid::Uuid;

use super::{CacheEntry, CacheShard, CacheSnapshot, CachedHub, Incarnation, LastKnownFile, SHARDS_MAX};
use crate::resolver::options::ResolverError;

/// The last byte is the format version.
const MAGIC: &[u8; 12] = b"berth-known\x01";
const SALT_BYTES: usize = 16;
const SIGNATURE_BYTES: usize = 32;
/// Size of the header plus the signature.
const FIXED_BYTES: usize = MAGIC.len() + SALT_BYTES + 8 + SIGNATURE_BYTES;
/// Size of an empty shard.
const SHARD_BYTES: usize = 16 + 4 + 8 + 4 + 4;
/// Maximum size of an entry: ID length, ID, hub index, epoch, revision and age.
const DEVICE_BYTES_MAX: usize = 1 + 128 + 4 + 8 + 8 + 8;
/// Allowance for the hub tables.
const HUB_TABLES_BYTES_MAX: usize = 4 << 20;
/// Hub index of a device without a hub.
const NO_HUB: u32 = u32::MAX;

#[derive(Debug)]
pub(super) struct CacheFile {
    path: PathBuf,
    key: SigningKey,
    write_lock: Mutex<()>,
}

/// Encoded file contents without the signature.
#[derive(Debug)]
pub(super) struct UnsignedFile {
    bytes: Vec<u8>,
}

/// `Debug` does not reveal the key.
struct SigningKey(hmac::Key);

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key(..)")
    }
}

impl CacheFile {
    pub(super) fn open(options: &LastKnownFile) -> Result<Self, ResolverError> {
        let path = options.path.clone();
        let key = match &options.key {
            Some(source) => {
                let secret = source.read().map_err(|error| ResolverError::Key(Box::new(error)))?;
                hmac::Key::new(hmac::HMAC_SHA256, secret.expose().as_bytes())
            }
            // This key is not secret. It detects corruption but not tampering.
            None => hmac::Key::new(hmac::HMAC_SHA256, MAGIC),
        };
        Ok(Self { path, key: SigningKey(key), write_lock: Mutex::default() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn lock_for_write(&self) -> MutexGuard<'_, ()> {
        self.write_lock.lock()
    }

    /// Returns `None` if the file does not exist. `devices_max` bounds the accepted file size.
    pub(super) fn read(&self, devices_max: usize) -> Result<Option<CacheSnapshot>, String> {
        let devices_bytes_max = (devices_max + SHARDS_MAX) * DEVICE_BYTES_MAX;
        let bytes_max = FIXED_BYTES + SHARDS_MAX * SHARD_BYTES + HUB_TABLES_BYTES_MAX + devices_bytes_max;
        let file = match std::fs::File::open(&self.path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.to_string()),
        };
        let mut bytes = Vec::new();
        file.take(bytes_max as u64 + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
        if bytes.len() > bytes_max {
            return Err(format!("file is too large for {devices_max} devices (limit {bytes_max} bytes)"));
        }
        self.decode(&bytes, berth_host::now()).map(Some)
    }

    pub(super) fn begin(&self) -> UnsignedFile {
        let salt = berth_host::random::<[u8; SALT_BYTES]>();
        let written_ms = unix_ms(berth_host::now()).to_le_bytes();
        UnsignedFile { bytes: [MAGIC.as_slice(), &salt, &written_ms].concat() }
    }

    fn sign(&self, unsigned: UnsignedFile) -> Vec<u8> {
        let mut bytes = unsigned.bytes;
        let signature = hmac::sign(&self.derive_key(&bytes), &bytes);
        bytes.extend_from_slice(signature.as_ref());
        bytes
    }

    /// Verifies and decodes a file. Entry times in the result are relative to `now`.
    fn decode(&self, bytes: &[u8], now: SystemTime) -> Result<CacheSnapshot, String> {
        let split = bytes.split_last_chunk::<SIGNATURE_BYTES>().filter(|_| bytes.len() >= FIXED_BYTES);
        let (signed, signature) = split.ok_or("file is truncated")?;
        if !signed.starts_with(MAGIC) {
            return Err("unknown file format or version".to_owned());
        }
        hmac::verify(&self.derive_key(signed), signed, signature)
            .map_err(|_| "file is corrupt or signed with another key")?;
        let mut rest = &signed[MAGIC.len() + SALT_BYTES..];
        let written_ms = u64::from_le_bytes(take(&mut rest)?);
        // If the clock went back, the age of the entries is unknown.
        let file_age_ms = unix_ms(now).checked_sub(written_ms);
        let file_age_ms = file_age_ms.ok_or("file timestamp is in the future")?;
        let mut snapshot = read_shard(&mut rest, file_age_ms)?;
        while !rest.is_empty() {
            let shard = read_shard(&mut rest, file_age_ms)?;
            // The cluster may have been restored between the encoding of two shards.
            if shard.incarnation == snapshot.incarnation {
                snapshot.devices.extend(shard.devices);
            }
        }
        Ok(snapshot)
    }

    /// Signs the contents and atomically replaces the file.
    pub(super) fn write(&self, unsigned: UnsignedFile) -> io::Result<()> {
        let temporary = self.path.with_added_extension("new");
        Ok(replace_file(&self.path, &temporary, MODE_PRIVATE, &self.sign(unsigned))?)
    }

    /// Derives a per-file key from the salt in the header.
    fn derive_key(&self, signed: &[u8]) -> hmac::Key {
        let salt = signed.get(MAGIC.len()..MAGIC.len() + SALT_BYTES).unwrap_or_default();
        hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&self.key.0, salt).as_ref())
    }
}

impl UnsignedFile {
    /// Appends a shard. `now_ms` is on the same clock as `CacheEntry::read_ms`.
    pub(super) fn add_shard(&mut self, shard: &CacheShard, now_ms: i64) {
        let devices = shard.older.iter().filter(|(id, _)| !shard.newer.contains_key(*id));
        let devices: Vec<_> = devices.chain(&shard.newer).collect();
        let mut indexes = HashMap::new();
        let mut locations = Vec::new();
        for location in devices.iter().filter_map(|(_, entry)| entry.location.as_ref()) {
            indexes.entry(Arc::as_ptr(location)).or_insert_with(|| {
                locations.push(location);
                to_u32(locations.len() - 1)
            });
        }
        let out = &mut self.bytes;
        out.reserve(SHARD_BYTES + locations.len() * 64 + devices.len() * 48);
        out.extend_from_slice(shard.incarnation.cluster.as_bytes());
        out.extend_from_slice(&shard.incarnation.restore_epoch.to_le_bytes());
        out.extend_from_slice(&shard.revision.to_le_bytes());
        out.extend_from_slice(&to_u32(locations.len()).to_le_bytes());
        for location in locations {
            put_text(out, &location.hub);
            put_text(out, &location.stamp);
            out.extend_from_slice(&(location.state as i32).to_le_bytes());
        }
        out.extend_from_slice(&to_u32(devices.len()).to_le_bytes());
        for (id, entry) in devices {
            put_text(out, id);
            let location = entry.location.as_ref().and_then(|location| indexes.get(&Arc::as_ptr(location)));
            out.extend_from_slice(&location.copied().unwrap_or(NO_HUB).to_le_bytes());
            out.extend_from_slice(&entry.epoch.to_le_bytes());
            out.extend_from_slice(&entry.revision.to_le_bytes());
            let age_ms = u64::try_from(now_ms.saturating_sub(entry.read_ms)).unwrap_or(0);
            out.extend_from_slice(&age_ms.to_le_bytes());
        }
    }
}

/// Decodes one shard, adding the file's age to each entry's age.
fn read_shard(rest: &mut &[u8], file_age_ms: u64) -> Result<CacheSnapshot, String> {
    let cluster = Uuid::from_bytes(take(rest)?);
    let incarnation = Incarnation { cluster, restore_epoch: u32::from_le_bytes(take(rest)?) };
    let revision = u64::from_le_bytes(take(rest)?);
    let mut locations = Vec::new();
    for _ in 0..u32::from_le_bytes(take(rest)?) {
        let (hub, stamp) = (take_text(rest)?.to_owned(), take_text(rest)?.to_owned());
        let state = AcceptState::try_from(i32::from_le_bytes(take(rest)?)).unwrap_or_default();
        locations.push(Arc::new(CachedHub { hub, stamp, state }));
    }
    let mut devices = Vec::new();
    for _ in 0..u32::from_le_bytes(take(rest)?) {
        let id = take_text(rest)?.into();
        let location = match u32::from_le_bytes(take(rest)?) {
            NO_HUB => None,
            index => Some(locations.get(index as usize).cloned().ok_or("hub index is out of range")?),
        };
        let (epoch, revision) = (u64::from_le_bytes(take(rest)?), u64::from_le_bytes(take(rest)?));
        let age_ms = u64::from_le_bytes(take(rest)?).saturating_add(file_age_ms);
        let read_ms = i64::try_from(age_ms).map_or(i64::MIN, |age_ms| -age_ms);
        devices.push((id, CacheEntry { location, epoch, revision, read_ms }));
    }
    Ok(CacheSnapshot { incarnation, revision, devices })
}

fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Counts in the cache are far below `u32::MAX`.
fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(NO_HUB)
}

/// Truncates to 255 bytes. Valid device, hub and stamp names are shorter.
fn put_text(out: &mut Vec<u8>, text: &str) {
    let length = u8::try_from(text.floor_char_boundary(u8::MAX.into())).unwrap_or(u8::MAX);
    out.push(length);
    out.extend_from_slice(&text.as_bytes()[..length.into()]);
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], String> {
    let (taken, remaining) = rest.split_first_chunk::<N>().ok_or("file is truncated")?;
    *rest = remaining;
    Ok(*taken)
}

fn take_text<'a>(rest: &mut &'a [u8]) -> Result<&'a str, String> {
    let [length] = take::<1>(rest)?;
    let (text, remaining) = rest.split_at_checked(length.into()).ok_or("file is truncated")?;
    *rest = remaining;
    std::str::from_utf8(text).map_err(|_| "a name is not valid UTF-8".to_owned())
}

#[cfg(test)]
mod tests;
