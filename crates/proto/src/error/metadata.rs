//! `ErrorInfo` metadata: the fields of an error, stored as strings under stable keys.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;

use super::table::Field;

/// Maximum length of a value. Eight rejected items with three values each must fit in a header list.
pub(super) const TEXT_BYTES_MAX: usize = 300;

/// A string map. The keys of a batch's rejected item have a prefix.
#[derive(Debug, Clone, Default)]
pub(super) struct ErrorMetadata {
    values: BTreeMap<String, String>,
    prefix: String,
}

impl ErrorMetadata {
    pub(super) fn new(values: impl IntoIterator<Item = (String, String)>) -> Self {
        Self { values: values.into_iter().collect(), ..Self::default() }
    }

    /// Makes later reads and writes use the keys of the `n`th reported item.
    pub(super) fn select_item(&mut self, n: usize) {
        self.prefix = format!("item{n}_");
    }

    /// Returns a copy in which each of `keys` that is absent has `value`.
    pub(super) fn with_defaults(&self, keys: &[&str], value: &str) -> Self {
        let mut copy = self.clone();
        for key in keys {
            copy.values.entry(format!("{}{key}", self.prefix)).or_insert_with(|| value.to_owned());
        }
        copy
    }

    pub(super) fn set(&mut self, key: &str, value: impl Display) {
        self.values.insert(format!("{}{key}", self.prefix), truncate_text(value.to_string()));
    }

    pub(super) fn to_map(&self) -> HashMap<String, String> {
        self.values.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.text(key).is_some()
    }

    pub(super) fn text(&self, key: &str) -> Option<&str> {
        self.values.get(&format!("{}{key}", self.prefix)).map(String::as_str)
    }

    pub(super) fn get<T: Field>(&self, key: &str) -> Option<T> {
        T::read(self, key)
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
