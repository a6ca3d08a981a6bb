//! Scans bytes for fragments of secrets in several encodings.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};

/// Minimum bytes that count as a leak. A random match of this length is very unlikely.
pub const FRAGMENT_LEN: usize = 10;
/// The minimum for hex and decimal encodings, which carry less information per byte.
const NUMERIC_FRAGMENT_LEN: usize = 48;
/// A prime, so that every byte of a prefix affects its index.
const PREFILTER_LEN: u64 = 16_777_213;

#[derive(Default)]
pub struct SecretScanner {
    texts: FragmentSet<FRAGMENT_LEN>,
    numbers: FragmentSet<NUMERIC_FRAGMENT_LEN>,
}

/// All fragments of length `N`.
struct FragmentSet<const N: usize> {
    fragments: HashSet<[u8; N]>,
    /// A prefilter indexed by the first eight bytes, modulo its length. It avoids most hash lookups.
    prefixes: Vec<bool>,
}

impl<const N: usize> Default for FragmentSet<N> {
    fn default() -> Self {
        Self { fragments: HashSet::new(), prefixes: vec![false; PREFILTER_LEN as usize] }
    }
}

impl<const N: usize> FragmentSet<N> {
    fn add(&mut self, encoding: &[u8]) {
        for fragment in encoding.windows(N) {
            let prefix = u64::from_be_bytes(*fragment.first_chunk().unwrap());
            self.prefixes[(prefix % PREFILTER_LEN) as usize] = true;
            self.fragments.insert(fragment.try_into().unwrap());
        }
    }

    /// The loop avoids iterators, because it scans hundreds of megabytes without optimization.
    fn find(&self, text: &[u8]) -> Option<usize> {
        let (prefixes, last) = (self.prefixes.as_slice(), text.len().checked_sub(N)?);
        let mut prefix = u64::from_be_bytes(*text.first_chunk()?) >> 8;
        let mut start = 0;
        while start <= last {
            prefix = prefix << 8 | text[start + 7] as u64;
            if prefixes[(prefix % PREFILTER_LEN) as usize] && self.fragments.contains(&text[start..start + N])
            {
                return Some(start);
            }
            start += 1;
        }
        None
    }

    /// Asserts that the encoding and each of its halves are found inside other text.
    fn assert_detects(&self, encoding: &[u8]) {
        let (end, start) = (encoding.len() / 2 + N / 2, encoding.len() / 2 - N / 2);
        for part in [encoding, &encoding[..end], &encoding[start..]] {
            let hidden = [b"nothing to see ", part, b" here"].concat();
            assert!(self.find(&hidden).is_some(), "the scanner missed an encoding");
        }
    }
}

/// Encodes every non-alphanumeric byte, as `%2F` or `%2f`.
fn percent_encode(text: &str, upper: bool) -> String {
    let encode = |byte: u8| match byte {
        byte if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        byte if upper => format!("%{byte:02X}"),
        byte => format!("%{byte:02x}"),
    };
    text.bytes().map(encode).collect()
}

fn decoded(secret: &str) -> Option<Vec<u8>> {
    STANDARD.decode(secret.trim_start_matches('!')).ok()
}

fn text_encodings(secret: &str) -> Vec<Vec<u8>> {
    let mut encodings = vec![
        secret.as_bytes().to_vec(),
        percent_encode(secret, true).into_bytes(),
        percent_encode(secret, false).into_bytes(),
        percent_encode(&percent_encode(secret, true), true).into_bytes(),
        secret.replace('/', "\\/").into_bytes(),
        STANDARD.encode(secret).into_bytes(),
    ];
    if let Some(decoded) = decoded(secret) {
        encodings.push(URL_SAFE.encode(&decoded).into_bytes());
        encodings.push(decoded);
    }
    encodings
}

/// Returns the hex and `Debug` encodings.
fn numeric_encodings(secret: &str) -> Vec<Vec<u8>> {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into_bytes();
    let debug = |bytes: &[u8]| format!("{bytes:?}").trim_matches(['[', ']']).as_bytes().to_vec();
    let bytes = secret.as_bytes();
    let mut encodings = vec![hex(bytes), debug(bytes)];
    if let Some(decoded) = decoded(secret) {
        encodings.extend([hex(&decoded), debug(&decoded)]);
    }
    encodings
}

impl SecretScanner {
    pub fn add(&mut self, secret: &str) {
        text_encodings(secret).iter().for_each(|encoding| self.texts.add(encoding));
        numeric_encodings(secret).iter().for_each(|encoding| self.numbers.add(encoding));
    }

    /// Returns the offset of a secret fragment.
    pub fn find(&self, text: &[u8]) -> Option<usize> {
        self.texts.find(text).or_else(|| self.numbers.find(text))
    }

    pub fn assert_clean(&self, location: &str, text: &[u8]) {
        if let Some(index) = self.find(text) {
            let context =
                String::from_utf8_lossy(&text[index.saturating_sub(200)..text.len().min(index + 60)]);
            panic!("{location} leaks a secret: …{context}…");
        }
    }

    /// Asserts that the scanner finds every sufficiently long encoding of `secret`.
    pub fn assert_detects(&self, secret: &str) {
        let long = |encodings: Vec<Vec<u8>>, min| {
            encodings.into_iter().filter(move |encoding| encoding.len() >= min)
        };
        long(text_encodings(secret), FRAGMENT_LEN).for_each(|encoding| self.texts.assert_detects(&encoding));
        long(numeric_encodings(secret), NUMERIC_FRAGMENT_LEN)
            .for_each(|encoding| self.numbers.assert_detects(&encoding));
        assert_eq!(self.find(b"nothing to see here, of no secret at all, 0123456789"), None);
    }
}
