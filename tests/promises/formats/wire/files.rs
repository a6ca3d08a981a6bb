//! Golden bytes of the store's custom layouts: log entries, memberships, pages and manifests.

use std::collections::BTreeMap;

use berth_store::disk::Manifest;
use berth_store::pages::{HashKey, Pages, TableId, page_hash};
use berth_store::payload::{Admit, Genesis, Payload, RaiseLevel};
use berth_store::raft::codec::{
    decode_membership, decode_stored_membership, encode_membership, encode_stored_membership,
};
use berth_store::raft::{BerthNode, Membership, StoredMembership, log_id};
use bytes::Bytes;
use uuid::Uuid;

use super::{Golden, check, text};

const KEY: HashKey = HashKey([9; 16]);

#[test]
fn entry_frames() {
    let admit = |node_id| Admit {
        stamp_ms: 3,
        node_id,
        incarnation: Uuid::from_u128(2),
        name: text("n1"),
        peer_addr: text("p:1"),
        client_addr: text("c:1"),
    };
    let genesis = Genesis { stamp_ms: 1, cluster_id: Uuid::from_u128(7), hash_key: [5; 16] };
    let commands = [Bytes::from_static(b"ab"), Bytes::from_static(b"c")];
    let frames = [
        (
            "commands",
            Payload::commands(1_700_000_000_000, &commands).unwrap(),
            "01010068e5cf8b010000020000000200000061620100000063",
        ),
        (
            "genesis",
            Payload::genesis(&genesis),
            "010201000000000000000000000000000000000000000000000705050505050505050505050505050505",
        ),
        (
            "admit",
            Payload::admit(&admit(None)).unwrap(),
            "010303000000000000000000000000000000000000000000000000000000000000000202006e310300703a310300633a\
        31",
        ),
        (
            "admit_with_node_id",
            Payload::admit(&admit(Some(2))).unwrap(),
            "010303000000000000000102000000000000000000000000000000000000000000000202006e310300703a310300633a\
        31",
        ),
        (
            "raise_level",
            Payload::raise_level(&RaiseLevel { stamp_ms: 4, feature_level: 2 }),
            "0104040000000000000002000000",
        ),
    ];
    check(&frames.map(|(name, frame, hex)| Golden::new(name, frame.as_slice(), hex)));
}

#[test]
fn memberships() {
    let node = |name: &str| BerthNode { name: text(name), peer_addr: text("p:1"), client_addr: text("c:1") };
    let nodes = BTreeMap::from([(1, node("n1")), (2, node("n2")), (9, node("n9"))]);
    let membership = Membership::new(vec![[1, 2].into(), [2].into()], nodes).unwrap();
    let stored = StoredMembership::new(Some(log_id(3, 9)), membership.clone());
    let bytes = (encode_membership(&membership), encode_stored_membership(&stored));
    assert_eq!(decode_membership(&bytes.0), Ok(membership));
    assert_eq!(decode_stored_membership(&bytes.1), Ok(stored));
    check(&[
        Golden::new(
            "membership",
            bytes.0,
            "010200020001000000000000000200000000000000010002000000000000000300010000000000000002006e31030070\
        3a310300633a31020000000000000002006e320300703a310300633a31090000000000000002006e390300703a310300\
        633a31",
        ),
        Golden::new(
            "stored_membership",
            bytes.1,
            "010300000000000000090000000000000001020002000100000000000000020000000000000001000200000000000000\
        0300010000000000000002006e310300703a310300633a31020000000000000002006e320300703a310300633a310900\
        00000000000002006e390300703a310300633a31",
        ),
    ]);
}

#[test]
fn page_layout_and_hashes() {
    let mut pages = Pages::new(KEY, |key, _, row| page_hash(key, row), ());
    let mut working = pages.working();
    for (key, value) in [("meter-1", "one"), ("meter-2", "two"), ("meter-3", "three")] {
        let hash = working.hash_of(TableId::Devices, key.as_bytes());
        working.put(TableId::Devices, hash, key.as_bytes(), value.as_bytes()).unwrap();
    }
    let root = working.publish(());
    let page = root.rows_in_page(TableId::Devices, 0).unwrap();
    check(&[
        Golden::new(
            "page",
            page.bytes(),
            "0100030016d3640b0b0d076d657465722d316f6e65076d657465722d3274776f076d657465722d337468726565",
        ),
        Golden::new("digest", root.digest().to_le_bytes(), "6dfb997a6427d81bf1afb39396593126"),
        Golden::new("page_hash", page_hash(&KEY, b"meter-1").to_le_bytes(), "e36ad0b25c69e916"),
    ]);
}

#[test]
fn manifests() {
    let manifest = Manifest {
        generation: 5,
        page_counts: [1, 2, 3, 4, 5, 6, 7, 1],
        row_counts: [8, 9, 10, 11, 12, 13, 14, 0],
        live_bytes: 4_096,
        digest: 15,
        hash_key: KEY,
        meta: vec![1, 2],
    };
    let bytes = manifest.encode();
    assert_eq!(Manifest::decode(&bytes), Ok(manifest));
    check(&[Golden::new(
        "manifest",
        bytes,
        "0107050000000000000000100000000000000f0000000000000000000000000000000909090909090909090909090909\
        0909010000000800000000000000020000000900000000000000030000000a00000000000000040000000b0000000000\
        0000050000000c00000000000000060000000d00000000000000070000000e00000000000000020000000102a970c2f0",
    )]);
}
