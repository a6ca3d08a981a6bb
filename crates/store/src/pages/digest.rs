//! The content digest. It is independent of row order and page layout.

use super::TableId;

/// Returns the 128-bit digest of one row. The total digest is the wrapping sum over all rows, so updating a
/// row costs two hashes.
///
/// `key_value` is the key followed by the value. The table and key length seed the hash, so different rows
/// always have different inputs.
pub fn row_digest(table: TableId, key_bytes: usize, key_value: &[u8]) -> u128 {
    let seed = (u64::from(table.number()) << 32) | key_bytes as u64;
    xxhash_rust::xxh3::xxh3_128_with_seed(key_value, seed)
}
