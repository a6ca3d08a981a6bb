//! Keys for encryption in the age format. Both classic (X25519) and post-quantum keys work.
#![allow(deprecated, reason = "the age tools in current distributions read only classic keys")]

use age::secrecy::ExposeSecret;
use age::{pq, x25519};

const RECIPIENTS_MAX: usize = 32;

/// The messages give a position instead of the value, which may be a secret key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error(
        "recipient {position} is not an age public key (`age1...`); create one with \
         `berth backup keygen`"
    )]
    Recipient { position: usize },
    #[error("age cannot combine classic and post-quantum recipients; use one kind")]
    MixedRecipients,
    #[error("{count} recipients are too many; at most {RECIPIENTS_MAX} are allowed")]
    TooManyRecipients { count: usize },
    #[error("line {line} is not an age secret key; use the file that `berth backup keygen` wrote")]
    SecretKey { line: usize },
    #[error("it contains no key; use the file that `berth backup keygen` wrote")]
    NoKey,
}

/// Public keys. Each one's secret key can decrypt the backup. An empty list means no encryption.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recipients {
    classic: Vec<x25519::Recipient>,
    post_quantum: Vec<pq::Recipient>,
}

impl Recipients {
    pub fn parse(texts: &[String]) -> Result<Self, KeyError> {
        if texts.len() > RECIPIENTS_MAX {
            return Err(KeyError::TooManyRecipients { count: texts.len() });
        }
        let mut keys = Self::default();
        for (position, text) in (1..).zip(texts) {
            match text.trim().parse() {
                Ok(key) => keys.classic.push(key),
                Err(_) => {
                    keys.post_quantum.push(text.trim().parse().map_err(|_| KeyError::Recipient { position })?)
                }
            }
        }
        if keys.classic.is_empty() || keys.post_quantum.is_empty() {
            Ok(keys)
        } else {
            Err(KeyError::MixedRecipients)
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn age::Recipient> {
        let classic = self.classic.iter().map(|key| key as &dyn age::Recipient);
        classic.chain(self.post_quantum.iter().map(|key| key as &dyn age::Recipient))
    }

    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }
}

/// Secret keys.
#[derive(Default)]
pub struct Keys(pub(crate) Vec<Box<dyn age::Identity + Send + Sync>>);

impl Keys {
    /// Parses an age identity file: one key per line, with blank lines and `#` comments.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let lines = (1..)
            .zip(text.lines().map(str::trim))
            .filter(|(_, text)| !text.is_empty() && !text.starts_with('#'));
        let keys = lines.map(|(line, text)| parse_secret(text).ok_or(KeyError::SecretKey { line }));
        let keys: Vec<_> = keys.collect::<Result<_, _>>()?;
        if keys.is_empty() { Err(KeyError::NoKey) } else { Ok(Self(keys)) }
    }
}

fn parse_secret(text: &str) -> Option<Box<dyn age::Identity + Send + Sync>> {
    match text.parse::<x25519::Identity>() {
        Ok(key) => Some(Box::new(key)),
        Err(_) => Some(Box::new(text.parse::<pq::Identity>().ok()?)),
    }
}

pub struct KeyPair {
    pub recipient: String,
    /// The text of an age identity file. It contains the secret key.
    pub identity_file: String,
}

impl KeyPair {
    pub fn generate() -> Self {
        let key = x25519::Identity::generate();
        let recipient = key.to_public().to_string();
        let identity_file = format!("# public key: {recipient}\n{}\n", key.to_string().expose_secret());
        Self { recipient, identity_file }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn both_key_kinds_parse_but_recipients_cannot_mix() {
        let (classic, post_quantum) = (KeyPair::generate(), pq::Identity::generate());
        let file = format!("{}\n{}", classic.identity_file, post_quantum.to_string().expose_secret());
        assert_eq!(Keys::parse(&file).unwrap().0.len(), 2);
        let texts = [classic.recipient, post_quantum.to_public().to_string()];
        assert!(texts.chunks(1).all(|text| !Recipients::parse(text).unwrap().is_empty()));
        assert_matches!(Recipients::parse(&texts), Err(KeyError::MixedRecipients));
    }
}
