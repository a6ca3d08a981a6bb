//! Validates untrusted bytes before `serde_amqp` decodes them.
//!
//! The decoder recurses without a limit and allocates any length that the input claims. It also loses its position
//! in some valid arrays, and would then read unchecked payload as structure. The guard rejects or rewrites those arrays.
//!
//! The guard also rejects the values that the encoder corrupts, because they would break a shared hub connection.

use std::borrow::Cow;

use serde_amqp::serde::de::DeserializeOwned;

const DEPTH_MAX: usize = 16;
const VALUES_MAX: usize = 4096;
/// Upper estimate of the memory for one decoded value, without its content.
const VALUE_BYTES: usize = 192;

/// An encoding error. It never quotes the input, which may contain a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Malformed(pub &'static str);

/// Encoded values that are safe to decode.
#[derive(Debug)]
pub(crate) struct Checked<'a> {
    bytes: Cow<'a, [u8]>,
    values: usize,
}

impl Checked<'_> {
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Malformed> {
        serde_amqp::from_slice(&self.bytes).map_err(|_| Malformed("a field is missing or has the wrong type"))
    }

    /// Estimates the memory that the decoded values need.
    pub fn decoded_bytes(&self) -> usize {
        self.bytes.len() + self.values * VALUE_BYTES
    }
}

/// Validates a sequence of values, such as the sections of a message.
pub(crate) fn check(bytes: &[u8]) -> Result<Checked<'_>, Malformed> {
    let mut scanner = Scanner { bytes, ..Scanner::default() };
    while scanner.position < bytes.len() {
        scanner.value(0)?;
    }
    Ok(scanner.finish())
}

/// Decodes the first value, and returns it with the remaining bytes.
pub(crate) fn decode_first<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), Malformed> {
    let mut scanner = Scanner { bytes, ..Scanner::default() };
    scanner.value(0)?;
    let rest = &bytes[scanner.position..];
    Ok((scanner.finish().decode()?, rest))
}

/// Returns the width of the size and count fields after a format code.
fn length_bytes(code: u8) -> usize {
    if code & 0x10 == 0 { 1 } else { 4 }
}

#[derive(Default)]
struct Scanner<'a> {
    bytes: &'a [u8],
    position: usize,
    values: usize,
    /// Positions of the element codes of empty arrays. The decoder does not consume these bytes.
    omitted: Vec<usize>,
}

impl<'a> Scanner<'a> {
    fn finish(self) -> Checked<'a> {
        let mut bytes = Cow::Borrowed(&self.bytes[..self.position]);
        if !self.omitted.is_empty() {
            // The decoder ignores the sizes of the enclosing values, so they need no update.
            let kept = bytes.iter().enumerate().filter(|(at, _)| self.omitted.binary_search(at).is_err());
            bytes = kept.map(|(_, byte)| *byte).collect();
        }
        Checked { bytes, values: self.values }
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        let taken = self.bytes[self.position..].get(..length).ok_or(Malformed("a value is truncated"))?;
        self.position += length;
        Ok(taken)
    }

    /// Reads a size or count.
    fn length(&mut self, code: u8) -> Result<usize, Malformed> {
        let bytes = self.take(length_bytes(code))?;
        Ok(bytes.iter().fold(0, |length, byte| (length << 8) | usize::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> Result<(), Malformed> {
        let code = self.take(1)?[0];
        self.content(code, depth)
    }

    /// Skips the bytes after a format code (AMQP 1.0, section 1.2).
    fn content(&mut self, code: u8, depth: usize) -> Result<(), Malformed> {
        self.values += 1;
        if self.values > VALUES_MAX {
            return Err(Malformed("there are more than 4096 values"));
        }
        if depth > DEPTH_MAX {
            return Err(Malformed("values are nested more than 16 levels deep"));
        }
        let length = match code {
            0x00 => return self.described(depth + 1),
            0x40..=0x4f => 0,
            0x50..=0x9f => 1 << ((code >> 4) - 5),
            0xa0..=0xbf => self.length(code)?,
            0xc0 | 0xc1 | 0xd0 | 0xd1 | 0xe0 | 0xf0 => return self.collection(code, depth + 1),
            _ => return Err(Malformed("a format code is unknown")),
        };
        self.take(length).map(drop)
    }

    fn described(&mut self, depth: usize) -> Result<(), Malformed> {
        match self.take(1)?[0] {
            code @ (0x44 | 0x53 | 0x80 | 0xa3 | 0xb3) => self.content(code, depth)?,
            _ => return Err(Malformed("a descriptor is not a number or a symbol")),
        }
        self.value(depth)
    }

    fn collection(&mut self, code: u8, depth: usize) -> Result<(), Malformed> {
        let end = self.length(code)?.saturating_add(self.position);
        let count = self.length(code)?;
        match code {
            0xc1 | 0xd1 if count % 2 == 1 => return Err(Malformed("a map has a key without a value")),
            0xc1 | 0xd1 => (0..count / 2).try_for_each(|_| self.entry(depth))?,
            // Some encoders write no element code for an empty array.
            0xe0 | 0xf0 if count == 0 && self.position == end => {}
            0xe0 | 0xf0 => self.elements(count, depth)?,
            _ => (0..count).try_for_each(|_| self.value(depth))?,
        }
        if self.position == end { Ok(()) } else { Err(Malformed("a collection has the wrong size")) }
    }

    fn entry(&mut self, depth: usize) -> Result<(), Malformed> {
        match self.take(1)?[0] {
            // The encoder applies the type of such a key to its value, and can panic.
            0x00 | 0x83 | 0xc0.. => return Err(Malformed("a map key is a timestamp or a compound value")),
            code => self.content(code, depth)?,
        }
        self.value(depth)
    }

    fn elements(&mut self, count: usize, depth: usize) -> Result<(), Malformed> {
        let code = self.take(1)?[0];
        if count == 0 {
            self.omitted.push(self.position - 1);
        } else if !(0x50..=0xbf).contains(&code) {
            return Err(Malformed("an array has zero-width or compound elements"));
        }
        for _ in 0..count {
            let start = self.position + length_bytes(code);
            self.content(code, depth)?;
            // The encoder writes the length of these strings in characters instead of bytes.
            if matches!(code, 0xa1 | 0xb1) && !self.bytes[start..self.position].is_ascii() {
                return Err(Malformed("an array has non-ASCII strings; use a list"));
            }
        }
        Ok(())
    }
}
