use berth_proto::convert::pack_ids;
use proptest::prelude::*;

use super::*;

#[test]
fn only_a_valid_list_is_packed() {
    let is_packed = |id: &str, count| {
        let request = BatchLookupRequest { device_ids: vec![id.to_owned(); count], ..Default::default() };
        decode_batch(request.encode_to_vec().into()).unwrap() != request
    };
    assert!(is_packed("meter-1", BATCH_IDS_MAX));
    assert!(!is_packed("meter-1", BATCH_IDS_MAX + 1));
    assert!(!is_packed("meter 1", 1));
    assert!(!is_packed("", 1));
}

proptest! {
    #[test]
    fn packing_agrees_with_the_generated_decoder(
        device_ids in prop::collection::vec("[a-z]{0,140}", 0..4),
        packed in prop::option::of(any::<Vec<u8>>()),
        damage in prop::option::of(any::<(prop::sample::Index, u8)>()),
    ) {
        let (consistency, packed_device_ids) = (Some(Default::default()), packed.unwrap_or_default().into());
        let mut bytes = BatchLookupRequest { consistency, device_ids, packed_device_ids }.encode_to_vec();
        if let Some((index, byte)) = damage {
            *index.get_mut(&mut bytes) = byte;
        }
        if let Some(request) = pack(&bytes) {
            let mut expected = BatchLookupRequest::decode(&bytes[..]).unwrap();
            prop_assert!(expected.packed_device_ids.is_empty());
            expected.packed_device_ids = pack_ids(expected.device_ids.drain(..));
            prop_assert_eq!(request, expected);
        }
    }
}
