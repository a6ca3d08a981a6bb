use berth_core::Revision;
use berth_proto::{PlanToken, ReadToken, SnapshotToken};
use proptest::prelude::*;
use uuid::Uuid;

proptest! {
    #[test]
    fn read_token_round_trips(cluster in any::<u128>(), restore_epoch in any::<u32>(), revision in any::<u64>()) {
        let token = ReadToken { cluster: Uuid::from_u128(cluster), restore_epoch, revision: Revision(revision) };
        prop_assert_eq!(ReadToken::decode(&token.encode()), Ok(token));
        prop_assert_eq!(ReadToken::from_text(&token.to_text()), Ok(token));
    }

    #[test]
    fn read_token_order_matches_byte_order(a in any::<(u32, u64)>(), b in any::<(u32, u64)>()) {
        let token = |(restore_epoch, revision)| {
            ReadToken { cluster: Uuid::from_u128(1), restore_epoch, revision: Revision(revision) }
        };
        prop_assert_eq!(token(a).cmp(&token(b)), token(a).encode().cmp(&token(b).encode()));
    }

    #[test]
    fn snapshot_token_round_trips(n in any::<[u64; 4]>(), page in any::<u32>(), row in any::<u32>()) {
        let token = SnapshotToken { node_id: n[0], pin: n[1], revision: n[2], page, row, filter: n[3] };
        prop_assert_eq!(SnapshotToken::decode(&token.encode()), Ok(token));
    }

    #[test]
    fn plan_token_round_trips(n in any::<[u64; 6]>()) {
        let [revision, inputs_hash, members, digest, duration_ms, candidates] = n;
        let token = PlanToken { revision, inputs_hash, members, digest, duration_ms, candidates };
        prop_assert_eq!(PlanToken::decode(&token.encode()), Ok(token));
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60), text in ".{0,90}") {
        let _ = ReadToken::decode(&bytes);
        let _ = (SnapshotToken::decode(&text), PlanToken::decode(&text));
    }
}
