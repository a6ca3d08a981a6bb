//! The `IDENTITY` file: `key value` text lines, followed by a checksum.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::path::Path;

use berth_io::fs::{MODE_DEFAULT, replace_file};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::{Identity, IdentityError};

/// The number is the format version.
const FIRST_LINE: &str = "berth identity 1";
/// Read limit, enough for 64 current and 64 former peers with addresses of maximum length.
const FILE_BYTES_MAX: u64 = 256 * 1024;

pub(super) fn read(path: &Path) -> Result<Option<Identity>, IdentityError> {
    let identity = read_bytes(path)?.map(|bytes| parse(&bytes)).transpose();
    identity.map_err(|problem| IdentityError::Damaged { path: path.to_path_buf(), problem })
}

pub(super) fn read_fork(path: &Path) -> Result<Option<String>, IdentityError> {
    Ok(read_bytes(path)?.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()))
}

fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, IdentityError> {
    use io::Read as _;
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(io_error("open", path, source)),
    };
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(|source| io_error("read", path, source))?;
    Ok(Some(bytes))
}

pub(super) fn write(path: &Path, identity: &Identity) -> Result<(), IdentityError> {
    write_text(path, &render(identity))
}

/// Replaces the file atomically. A crash leaves either the old or the new version.
pub(super) fn write_text(path: &Path, text: &str) -> Result<(), IdentityError> {
    replace_file(path, &path.with_extension("next"), MODE_DEFAULT, text.as_bytes())
        .map_err(|error| io_error("write", path, error.source))
}

pub(super) fn render(identity: &Identity) -> String {
    let mut text = format!("{FIRST_LINE}\nincarnation {}\nname {}\n", identity.incarnation, identity.name);
    // Writing to a string cannot fail.
    if let Some(id) = identity.node_id {
        let _ = writeln!(text, "node {id}");
    }
    if let Some(cluster) = identity.cluster {
        let _ = writeln!(text, "cluster {cluster}");
    }
    if identity.has_participated {
        text.push_str("settled yes\n");
    }
    if let Some(created) = identity.created {
        let _ = writeln!(text, "made {created}");
    }
    for (id, addr) in &identity.peers {
        let _ = writeln!(text, "peer {id} {addr}");
    }
    // These lines appear only after a restore, so older releases can read all other files.
    if identity.restore_epoch != 0 {
        let _ = writeln!(text, "restore-epoch {}", identity.restore_epoch);
    }
    if let Some(epoch) = identity.superseded_by {
        let _ = writeln!(text, "superseded-by {epoch}");
    }
    for addr in &identity.former_peers {
        let _ = writeln!(text, "former-peer {addr}");
    }
    if let Some(founder) = identity.founder {
        let _ = writeln!(text, "founder {founder}");
    }
    if let Some(epoch) = identity.newcomer_from {
        let _ = writeln!(text, "newcomer-from {epoch}");
    }
    if let Some(addr) = &identity.yielded_to {
        let _ = writeln!(text, "yielded-to {addr}");
    }
    let checksum = xxh3_64(text.as_bytes());
    let _ = writeln!(text, "check {checksum:016x}");
    text
}

pub(super) fn parse(bytes: &[u8]) -> Result<Identity, String> {
    let text = std::str::from_utf8(bytes).map_err(|_| "invalid UTF-8".to_owned())?;
    let at = text.rfind("check ").ok_or("missing checksum line")?;
    let (body, checksum) = text.split_at(at);
    if checksum.trim_end() != format!("check {:016x}", xxh3_64(body.as_bytes())) {
        return Err("checksum mismatch".to_owned());
    }
    let mut lines = body.lines();
    let first = lines.next().unwrap_or_default();
    if first != FIRST_LINE {
        return Err(format!("the first line is {first:?}, expected {FIRST_LINE:?}"));
    }
    let (mut incarnation, mut name, mut node_id, mut cluster) = (None, None, None, None);
    let (mut settled, mut created, mut peers) = (false, None, BTreeMap::new());
    let (mut restore_epoch, mut superseded_by, mut former_peers) = (0, None, BTreeSet::new());
    let (mut founder, mut newcomer_from, mut yielded_to) = (None, None, None);
    for line in lines {
        let (key, value) = line.split_once(' ').ok_or_else(|| format!("the line {line:?} has no value"))?;
        let malformed = |_| format!("malformed line {line:?}");
        match key {
            "incarnation" => incarnation = Some(value.parse::<Uuid>().map_err(|_| malformed(()))?),
            "name" => name = Some(value.to_owned()),
            "node" => node_id = Some(value.parse().map_err(|_: std::num::ParseIntError| malformed(()))?),
            "cluster" => cluster = Some(value.parse::<Uuid>().map_err(|_| malformed(()))?),
            "settled" if value == "yes" => settled = true,
            "made" => created = Some(value.parse().map_err(|_: std::num::ParseIntError| malformed(()))?),
            "restore-epoch" => restore_epoch = value.parse::<u64>().map_err(|_| malformed(()))?,
            "superseded-by" => superseded_by = Some(value.parse::<u64>().map_err(|_| malformed(()))?),
            "founder" => founder = Some(value.parse::<Uuid>().map_err(|_| malformed(()))?),
            "newcomer-from" => newcomer_from = Some(value.parse::<u64>().map_err(|_| malformed(()))?),
            "yielded-to" => yielded_to = Some(value.to_owned()),
            "former-peer" => {
                former_peers.insert(value.to_owned());
            }
            "peer" => {
                let (id, addr) = value.split_once(' ').ok_or_else(|| malformed(()))?;
                peers
                    .insert(id.parse().map_err(|_: std::num::ParseIntError| malformed(()))?, addr.to_owned());
            }
            _ => return Err(format!("unknown line {line:?}")),
        }
    }
    Ok(Identity {
        incarnation: incarnation.ok_or("missing incarnation")?,
        name: name.ok_or("missing name")?,
        node_id,
        cluster,
        has_participated: settled,
        created,
        peers,
        restore_epoch,
        superseded_by,
        former_peers,
        founder,
        newcomer_from,
        yielded_to,
    })
}

pub(super) fn io_error(action: &'static str, path: &Path, source: io::Error) -> IdentityError {
    IdentityError::Io { action, path: path.to_path_buf(), source }
}
