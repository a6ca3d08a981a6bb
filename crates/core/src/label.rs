//! Key-value labels of devices and stamps.

use std::collections::BTreeMap;
use std::fmt;

use crate::secret::redact;

/// Maximum labels per device or stamp.
pub const LABELS_MAX: usize = 8;
/// Maximum length of a key or value.
const LABEL_BYTES_MAX: usize = 63;

/// Number of an interned label set; 0 is the empty set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LabelSetNo(pub u16);

impl LabelSetNo {
    pub const EMPTY: Self = Self(0);
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    #[error("{0} labels; at most {LABELS_MAX} are allowed")]
    TooMany(usize),
    #[error("label key `{0}` needs 1 to 63 ASCII letters, digits or - . _ /")]
    Key(String),
    #[error("value of label `{key}` is {bytes} bytes long; at most {LABEL_BYTES_MAX} are allowed")]
    Value { key: String, bytes: usize },
    #[error("value of label `{key}` has the control character {character:?}; remove it")]
    Control { key: String, character: char },
}

/// A set of labels, ordered by key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Labels(BTreeMap<Box<str>, Box<str>>);

impl Labels {
    /// Validates and collects labels. If a key repeats, the last value wins.
    pub fn parse<K: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Self, LabelError> {
        let mut labels = BTreeMap::new();
        for (key, value) in pairs {
            let (key, value) = (key.as_ref(), value.as_ref());
            let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"-._/".contains(&b);
            if key.is_empty() || key.len() > LABEL_BYTES_MAX || !key.bytes().all(is_allowed) {
                return Err(LabelError::Key(redact(key).chars().take(LABEL_BYTES_MAX).collect()));
            }
            if value.len() > LABEL_BYTES_MAX {
                return Err(LabelError::Value { key: redact(key).to_owned(), bytes: value.len() });
            }
            if let Some(character) = value.chars().find(|character| character.is_control()) {
                return Err(LabelError::Control { key: redact(key).to_owned(), character });
            }
            labels.insert(key.into(), value.into());
            if labels.len() > LABELS_MAX {
                return Err(LabelError::TooMany(labels.len()));
            }
        }
        Ok(Self(labels))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(k, v)| (&**k, &**v))
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|v| &**v)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if every label in `required` is present with the same value.
    pub fn contains_all(&self, required: &Labels) -> bool {
        required.iter().all(|(k, v)| self.get(k) == Some(v))
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (key, value)) in self.iter().enumerate() {
            if i > 0 {
                f.write_str(",")?;
            }
            write!(f, "{key}={value}")?;
        }
        Ok(())
    }
}
