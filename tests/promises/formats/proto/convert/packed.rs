use berth_proto::convert::{PackedIds, PackedIdsError, pack_ids};
use berth_tests::strategies::matching;
use proptest::prelude::*;

proptest! {
    #[test]
    fn packed_ids_round_trip(ids in proptest::collection::vec(matching("[a-z0-9:-]{1,128}"), 0..40)) {
        let packed = pack_ids(&ids);
        let decoded: Result<Vec<&str>, _> = PackedIds::new(&packed).collect();
        prop_assert_eq!(PackedIds::new(&packed).count_ids(), ids.len());
        prop_assert_eq!(decoded.unwrap(), ids);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(PackedIds::new(&bytes).count() <= bytes.len());
    }
}

#[test]
fn errors_include_id_index() {
    assert_eq!(PackedIds::new(b"\x01a\x05b").last(), Some(Err(PackedIdsError::Truncated { index: 1 })));
    let invalid = |index| Err(PackedIdsError::Invalid { index });
    let decoded: Vec<_> = PackedIds::new(b"\x01a\x00\x01b\x01\xff\x01c").collect();
    assert_eq!(decoded, [Ok("a"), invalid(1), Ok("b"), invalid(3), Ok("c")]);
}

proptest! {
    #[test]
    fn count_ids_matches_iterator_length(bytes in proptest::collection::vec(0u8..8, 0..300)) {
        let ids = PackedIds::new(&bytes);
        prop_assert_eq!(ids.count_ids(), ids.count());
    }
}
