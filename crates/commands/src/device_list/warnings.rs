//! Warnings about a file, grouped by cause.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::screen::StderrHandle;

/// Maximum number of distinct warnings.
const WARNINGS_MAX: usize = 100;
/// Length of Azure's shortest symmetric key (16 bytes) in Base64, without padding.
const KEY_CHARS_MIN: usize = 22;

/// A shared list that keeps the first warning of each cause and counts the rest.
#[derive(Debug, Clone, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<Warning>>>);

#[derive(Debug)]
struct Warning {
    cause: String,
    message: String,
    repeats: u64,
}

impl Warnings {
    /// Records one occurrence of `cause`.
    pub(crate) fn add(&self, cause: &str, message: impl FnOnce() -> String) {
        self.record(cause, 1, message);
    }

    /// Records a warning without counting repeats.
    pub(crate) fn once(&self, message: &str) {
        self.record(message, 0, || message.to_owned());
    }

    /// Records a warning even if the list is full. The caller bounds the number of calls.
    pub(crate) fn always(&self, message: String) {
        self.0.lock().push(Warning { cause: String::new(), message, repeats: 0 });
    }

    fn record(&self, cause: &str, weight: u64, message: impl FnOnce() -> String) {
        let mut warnings = self.0.lock();
        if let Some(known) = warnings.iter_mut().find(|known| known.cause == cause) {
            known.repeats += weight;
        } else if warnings.len() < WARNINGS_MAX {
            warnings.push(Warning { cause: cause.to_owned(), message: message(), repeats: 0 });
        }
    }

    pub(crate) fn messages(&self) -> Vec<String> {
        let message = |warning: &Warning| match warning.repeats {
            0 => warning.message.clone(),
            repeats => format!("{} (and {repeats} more)", warning.message),
        };
        self.0.lock().iter().map(message).collect()
    }

    pub(crate) fn print(&self, stderr: &StderrHandle) {
        for message in self.messages() {
            stderr.line(&format!("berth: warning: {message}"));
        }
    }
}

/// Hides control characters and anything that looks like a Base64 key.
///
/// The reader never parses key fields, but a damaged file can have a key where an error quotes the value.
pub(crate) fn redact(message: &str) -> String {
    let is_delimiter = |c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/';
    let mut redacted = String::new();
    for part in message.split_inclusive(is_delimiter) {
        let (word, delimiter) = part.split_at(part.trim_end_matches(is_delimiter).len());
        // A quoted value may be truncated in the middle of a key.
        let is_long = word.len() >= KEY_CHARS_MIN || delimiter == "…";
        let is_key = is_long && word.contains(char::is_uppercase) && word.contains(char::is_lowercase);
        redacted.push_str(if is_key { "[redacted]" } else { word });
        redacted.push_str(if delimiter.contains(char::is_control) { "\u{fffd}" } else { delimiter });
    }
    redacted
}
