//! `ErrorInfo` metadata: the fields of an error, stored as strings under stable keys.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use berth_core::migration::Phase;
use berth_core::{ObjectKind, PlaceState};

/// Maximum length of a value. Eight rejected items with three values each must fit in a header list.
pub(super) const TEXT_BYTES_MAX: usize = 300;

/// A string map that prepends `prefix` to every key that it reads or writes.
#[derive(Debug, Clone, Default)]
pub(super) struct ErrorMetadata {
    values: BTreeMap<String, String>,
    prefix: String,
    /// Fallback for a description that the sender omitted.
    message: Option<String>,
}

impl ErrorMetadata {
    pub(super) fn new(values: impl IntoIterator<Item = (String, String)>) -> Self {
        Self { values: values.into_iter().collect(), ..Self::default() }
    }

    pub(super) fn fall_back_to(&mut self, message: &str) {
        self.message = Some(message.to_owned());
    }

    pub(super) fn set_if_absent(self, key: &str, value: Option<impl Display>) -> Self {
        if self.has(key) { self } else { self.set_some(key, value) }
    }

    /// Returns the value, or the status message if the key is absent.
    pub(super) fn text_or_message(&self, key: &str) -> Option<String> {
        self.text(key).or_else(|| self.message.clone())
    }

    /// Replaces the key prefix for later reads and writes.
    pub(super) fn with_prefix(mut self, prefix: String) -> Self {
        self.prefix = prefix;
        self
    }

    pub(super) fn set(mut self, key: &str, value: impl Display) -> Self {
        self.values.insert(format!("{}{key}", self.prefix), truncate_text(value.to_string()));
        self
    }

    pub(super) fn set_some(self, key: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.set(key, value),
            None => self,
        }
    }

    pub(super) fn to_map(&self) -> HashMap<String, String> {
        self.values.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.text(key).is_some()
    }

    pub(super) fn text(&self, key: &str) -> Option<String> {
        self.values.get(&format!("{}{key}", self.prefix)).cloned()
    }

    pub(super) fn parsed<T: FromStr>(&self, key: &str) -> Option<T> {
        self.text(key).and_then(|text| text.parse().ok())
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.parsed(key)
    }

    pub(super) fn millis(&self, key: &str) -> Option<Duration> {
        self.number(key).map(Duration::from_millis)
    }

    pub(super) fn kind(&self, key: &str) -> Option<ObjectKind> {
        let text = self.text(key)?;
        (0..=u8::MAX).filter_map(ObjectKind::from_byte).find(|kind| kind.to_string() == text)
    }

    pub(super) fn phase(&self, key: &str) -> Option<Phase> {
        let text = self.text(key)?;
        Phase::ALL.iter().copied().find(|phase| phase.name() == text)
    }

    pub(super) fn state(&self, key: &str) -> Option<PlaceState> {
        let text = self.text(key)?;
        PlaceState::ALL.iter().copied().find(|state| state.to_string() == text)
    }
}

/// Truncates `text` to [`TEXT_BYTES_MAX`], including the ellipsis.
pub(super) fn truncate_text(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX - '…'.len_utf8()));
        text.push('…');
    }
    text
}
