//! Packs many device IDs into one `bytes` field. Each ID is a length byte followed by its bytes.

use bytes::Bytes;

/// A malformed packed ID. `index` is its zero-based position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PackedIdsError {
    #[error(
        "ends inside ID {index}, so the rest cannot be read; each ID is a length byte followed by its bytes"
    )]
    Truncated { index: usize },
    #[error("ID {index} is empty or not UTF-8; IDs have 1 to 128 bytes")]
    Invalid { index: usize },
}

/// An iterator over packed IDs. An invalid ID yields an error and iteration continues. A truncated ID yields
/// an error and ends the iteration.
#[derive(Debug, Clone)]
pub struct PackedIds<'a> {
    rest: &'a [u8],
    index: usize,
}

impl<'a> PackedIds<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, index: 0 }
    }

    /// Counts the IDs without validating them. A truncated last ID is included.
    pub fn count_ids(&self) -> usize {
        let (mut rest, mut count) = (self.rest, 0);
        while let Some((length, after)) = rest.split_first() {
            rest = after.get(usize::from(*length)..).unwrap_or_default();
            count += 1;
        }
        count
    }
}

impl<'a> Iterator for PackedIds<'a> {
    type Item = Result<&'a str, PackedIdsError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (length, rest) = self.rest.split_first()?;
        let index = self.index;
        self.index += 1;
        let Some((id, rest)) = rest.split_at_checked(usize::from(*length)) else {
            self.rest = &[];
            return Some(Err(PackedIdsError::Truncated { index }));
        };
        self.rest = rest;
        match std::str::from_utf8(id) {
            Ok(id) if !id.is_empty() => Some(Ok(id)),
            _ => Some(Err(PackedIdsError::Invalid { index })),
        }
    }
}

/// Packs IDs. Skips any ID longer than 255 bytes, which cannot be a valid device ID.
pub fn pack_ids<S: AsRef<str>>(ids: impl IntoIterator<Item = S>) -> Bytes {
    let mut out = Vec::new();
    for id in ids {
        let id = id.as_ref();
        if let Ok(length) = u8::try_from(id.len()) {
            out.push(length);
            out.extend_from_slice(id.as_bytes());
        }
    }
    Bytes::from(out)
}
