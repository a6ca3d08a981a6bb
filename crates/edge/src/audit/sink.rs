//! The destination of audit lines.

use std::fmt;
use std::fs::{self, File, Metadata};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::line::TARGET;

#[derive(Debug, thiserror::Error)]
#[error("cannot open audit_file `{}`: {cause}; choose a file in a folder that the node can write to", path.display())]
pub struct AuditFileError {
    pub path: PathBuf,
    pub cause: io::Error,
}

pub(super) enum Sink {
    /// The node's log. JSON lines bypass the subscriber, which cannot nest JSON or report a failed write.
    Stderr,
    File {
        path: PathBuf,
        file: File,
    },
}

impl Sink {
    /// Returns `None` if there is no file and the log does not accept audit lines.
    pub(super) fn open(path: Option<&Path>) -> Result<Option<Self>, AuditFileError> {
        let Some(path) = path.map(Path::to_owned) else {
            return Ok(tracing::enabled!(target: TARGET, tracing::Level::INFO).then_some(Self::Stderr));
        };
        match open_for_append(&path) {
            Ok(file) => Ok(Some(Self::File { path, file })),
            Err(cause) => Err(AuditFileError { path, cause }),
        }
    }

    /// Appends complete lines. Reopens the file first if it was renamed or deleted.
    pub(super) fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        if matches!(self, Self::Stderr) && io::stderr().is_terminal() {
            for line in serde_json::Deserializer::from_slice(lines).into_iter::<Value>().flatten() {
                tracing::info!(target: TARGET, "{}", plain(&line["fields"]));
            }
            return Ok(());
        }
        let Self::File { path, file } = self else { return io::stderr().write_all(lines) };
        let identity = |metadata: &Metadata| (metadata.dev(), metadata.ino());
        let mut before = file.metadata()?;
        if !fs::metadata(&*path).is_ok_and(|current| identity(&current) == identity(&before)) {
            *file = open_for_append(path)?;
            before = file.metadata()?;
        }
        file.write_all(lines).inspect_err(|_| {
            // A partial line would corrupt the next one. This fails only for pipes, devices and append-only files.
            let _ = file.set_len(before.len());
        })
    }
}

impl fmt::Display for Sink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stderr => f.write_str("stderr"),
            Self::File { path, .. } => write!(f, "{}", path.display()),
        }
    }
}

/// Formats the fields that have a value like those of other log lines.
fn plain(value: &Value) -> String {
    let field = |(key, value): (_, &Value)| (!value.is_null()).then(|| format!("{key}={}", plain(value)));
    match value {
        Value::Object(map) => format!("({})", Vec::from_iter(map.iter().filter_map(field)).join(" ")),
        Value::Array(items) => Vec::from_iter(items.iter().map(plain)).join(","),
        _ => value.to_string(),
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o640).open(path)
}

#[cfg(test)]
mod tests;
