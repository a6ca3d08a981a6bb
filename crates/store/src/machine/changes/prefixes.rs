//! Front coding of a group's packed devices. The IDs of a fleet usually differ only in their last characters.
//!
//! ```text
//! (bytes shared with the previous device varint | length of the rest varint | rest) x devices
//! ```

use prost::encoding::{decode_varint, encode_varint};

use super::groups::take_device;
use crate::machine::view::RowDamage;

pub(super) fn encode(mut packed: &[u8]) -> Result<Vec<u8>, RowDamage> {
    let (mut coded, mut previous) = (Vec::with_capacity(packed.len()), &packed[..0]);
    while !packed.is_empty() {
        let start = packed;
        take_device(&mut packed, 0)?;
        let device = &start[..start.len() - packed.len()];
        let shared = device.iter().zip(previous).take_while(|(a, b)| a == b).count();
        encode_varint(shared as u64, &mut coded);
        encode_varint((device.len() - shared) as u64, &mut coded);
        coded.extend_from_slice(&device[shared..]);
        previous = device;
    }
    Ok(coded)
}

/// Returns `None` if `coded` is malformed.
pub(super) fn decode(mut coded: &[u8]) -> Option<Vec<u8>> {
    let (mut packed, mut previous) = (Vec::with_capacity(4 * coded.len()), 0);
    while !coded.is_empty() {
        let mut length = || usize::try_from(decode_varint(&mut coded).ok()?).ok();
        let start = packed.len();
        let (shared, rest) = (length().filter(|shared| *shared <= start - previous)?, length()?);
        packed.extend_from_within(previous..previous + shared);
        packed.extend_from_slice(coded.split_off(..rest)?);
        previous = start;
    }
    Some(packed)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn devices_round_trip(ids in proptest::collection::vec("a{0,120}[ab]{1,8}", 0..20), noise: Vec<u8>) {
            let packed = Vec::from_iter(ids.iter().flat_map(|id| [&[id.len() as u8], id.as_bytes(), &[0]].concat()));
            assert_eq!(decode(&encode(&packed).unwrap()), Some(packed));
            decode(&noise);
        }
    }
}
