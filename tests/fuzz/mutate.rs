//! Byte mutations: bit flips, truncation, splicing and boundary values.

use std::fmt::Write;

use rand::RngExt;
use rand::rngs::StdRng;

/// Maximum number of mutations per input. With more, most inputs would fail a decoder's first check.
const MUTATIONS_MAX: u32 = 4;
/// Maximum length of a copied or deleted range.
const RANGE_BYTES_MAX: usize = 64;
/// Maximum number of input bytes printed on failure.
const DUMP_BYTES_MAX: usize = 600;
/// `u64::MAX` as a varint, which exceeds every size limit.
const VARINT_MAX: [u8; 10] = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];

/// Prints the current input and the seed if it is dropped during a panic.
pub struct InputDump<'a> {
    pub label: &'static str,
    pub bytes: &'a [u8],
    pub seed: u64,
}

impl Drop for InputDump<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut hex = String::new();
            for byte in self.bytes.iter().take(DUMP_BYTES_MAX) {
                // Writing to a string cannot fail.
                let _ = write!(hex, "{byte:02x}");
            }
            eprintln!("{} of {} bytes, seed {}: {hex}", self.label, self.bytes.len(), self.seed);
        }
    }
}

pub fn mutate(random: &mut StdRng, original: &[u8], other: &[u8]) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for _ in 0..random.random_range(0..=MUTATIONS_MAX) {
        mutate_once(random, &mut bytes, other);
    }
    bytes
}

fn mutate_once(random: &mut StdRng, bytes: &mut Vec<u8>, other: &[u8]) {
    if bytes.is_empty() {
        bytes.push(random.random());
        return;
    }
    let offset = random.random_range(0..bytes.len());
    match random.random_range(0..10) {
        0 | 1 => bytes[offset] ^= 1 << random.random_range(0..8),
        2 => bytes[offset] = [0, 1, 0x7f, 0x80, 0xfe, 0xff][random.random_range(0..6)],
        3 => bytes.truncate(offset),
        4 => drop(bytes.drain(pick_range(random, bytes.len()))),
        5 => {
            let copied = bytes[pick_range(random, bytes.len())].to_vec();
            insert(bytes, offset, &copied);
        }
        6 => {
            let range = if other.is_empty() { 0..0 } else { pick_range(random, other.len()) };
            let end = bytes.len().min(offset + range.len());
            bytes.splice(offset..end, other[range].iter().copied());
        }
        7 => overwrite(bytes, offset, &boundary_value(random)),
        8 => insert(bytes, offset, &VARINT_MAX[random.random_range(0..10)..]),
        _ => {
            let noise: [u8; 5] = random.random();
            insert(bytes, offset, &noise[..random.random_range(1..=5)]);
        }
    }
}

/// Returns a boundary value with a random width and byte order.
fn boundary_value(random: &mut StdRng) -> Vec<u8> {
    let number = [0, 1, u64::MAX, u64::MAX - 1, i64::MAX as u64, u64::from(u32::MAX), 1 << 30]
        [random.random_range(0..7)];
    let width = [1, 2, 3, 4, 6, 8][random.random_range(0..6)];
    if random.random() {
        number.to_le_bytes()[..width].to_vec()
    } else {
        number.to_be_bytes()[8 - width..].to_vec()
    }
}

fn pick_range(random: &mut StdRng, length: usize) -> std::ops::Range<usize> {
    let from = random.random_range(0..length);
    from..length.min(from + random.random_range(1..=RANGE_BYTES_MAX))
}

fn insert(bytes: &mut Vec<u8>, offset: usize, piece: &[u8]) {
    bytes.splice(offset..offset, piece.iter().copied());
}

fn overwrite(bytes: &mut [u8], offset: usize, piece: &[u8]) {
    for (byte, new) in bytes[offset..].iter_mut().zip(piece) {
        *byte = *new;
    }
}
