//! Decodes the listed IDs of a batch into their packed form, which saves an allocation for each.

use berth_core::DeviceIdRef;
use berth_proto::v1::BatchLookupRequest;
use bytes::Bytes;
use prost::{DecodeError, Message};

use super::batch::BATCH_IDS_MAX;

/// The protobuf tags of `consistency` and `device_ids`.
const CONSISTENCY: u8 = 1 << 3 | 2;
const DEVICE_ID: u8 = 2 << 3 | 2;

/// Leaves an unusual or invalid request as it is, so that an error names the field that the caller has set.
pub(in crate::rpc) fn decode_batch(bytes: Bytes) -> Result<BatchLookupRequest, DecodeError> {
    pack(&bytes).map_or_else(|| BatchLookupRequest::decode(bytes), Ok)
}

fn pack(mut bytes: &[u8]) -> Option<BatchLookupRequest> {
    let mut request = BatchLookupRequest::default();
    let (mut packed, mut count) = (Vec::with_capacity(bytes.len()), 0);
    // A length below 128 takes one byte, as it does in the packed form.
    while let [tag, length @ ..128, ..] = *bytes {
        let field = bytes.split_off(..2 + usize::from(length))?;
        match tag {
            CONSISTENCY => request.merge(field).ok()?,
            DEVICE_ID if count < BATCH_IDS_MAX && DeviceIdRef::is_valid(&field[2..]) => {
                packed.extend_from_slice(&field[1..]);
                count += 1;
            }
            _ => return None,
        }
    }
    bytes.is_empty().then(|| BatchLookupRequest { packed_device_ids: packed.into(), ..request })
}

#[cfg(test)]
mod tests;
