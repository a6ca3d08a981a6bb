//! The sled key format: `table u8 | page u32 | generation u64 | part u16`.
//!
//! Numbers are big-endian, so the versions of a page are adjacent and sorted oldest first.

use crate::pages::TableId;

pub(crate) const KEY_BYTES: usize = 15;

/// The table byte of manifests. It sorts them after all pages.
const MANIFEST: u8 = 0xFF;

/// Identifies one part of a stored page or manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartKey {
    pub(crate) kind: ObjectKind,
    /// The checkpoint that wrote the object.
    pub(crate) generation: u64,
    pub(crate) part: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ObjectKind {
    Page(TableId, u32),
    Manifest,
}

impl PartKey {
    pub(crate) fn encode(self) -> [u8; KEY_BYTES] {
        let (table, page) = match self.kind {
            ObjectKind::Page(table, page) => (table.number(), page),
            ObjectKind::Manifest => (MANIFEST, 0),
        };
        let mut key = [0; KEY_BYTES];
        key[0] = table;
        key[1..5].copy_from_slice(&page.to_be_bytes());
        key[5..13].copy_from_slice(&self.generation.to_be_bytes());
        key[13..15].copy_from_slice(&self.part.to_be_bytes());
        key
    }

    pub(crate) fn decode(key: &[u8]) -> Option<Self> {
        let key: [u8; KEY_BYTES] = key.try_into().ok()?;
        let [table, p0, p1, p2, p3, g0, g1, g2, g3, g4, g5, g6, g7, t0, t1] = key;
        let page = u32::from_be_bytes([p0, p1, p2, p3]);
        let kind = match (TableId::from_number(table), table, page) {
            (Some(table), _, page) => ObjectKind::Page(table, page),
            (None, MANIFEST, 0) => ObjectKind::Manifest,
            _ => return None,
        };
        let generation = u64::from_be_bytes([g0, g1, g2, g3, g4, g5, g6, g7]);
        Some(Self { kind, generation, part: u16::from_be_bytes([t0, t1]) })
    }
}

/// The lowest possible key of `page`.
pub(crate) fn page_start(table: TableId, page: u32) -> [u8; KEY_BYTES] {
    PartKey { kind: ObjectKind::Page(table, page), generation: 0, part: 0 }.encode()
}

/// The lowest possible manifest key. All page keys sort before it.
pub(crate) fn manifests_start() -> [u8; KEY_BYTES] {
    PartKey { kind: ObjectKind::Manifest, generation: 0, part: 0 }.encode()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_key() -> impl Strategy<Value = PartKey> {
        let kind = prop_oneof![
            (0..TableId::COUNT, any::<u32>())
                .prop_map(|(table, page)| ObjectKind::Page(TableId::ALL[table], page)),
            Just(ObjectKind::Manifest),
        ];
        (kind, any::<u64>(), any::<u16>()).prop_map(|(kind, generation, part)| PartKey {
            kind,
            generation,
            part,
        })
    }

    proptest! {
        #[test]
        fn keys_round_trip_and_preserve_order(one in any_key(), other in any_key()) {
            prop_assert_eq!(PartKey::decode(&one.encode()), Some(one));
            prop_assert_eq!(one.cmp(&other), one.encode().cmp(&other.encode()));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..20)) {
            if let Some(key) = PartKey::decode(&bytes) {
                prop_assert_eq!(&key.encode()[..], &bytes[..]);
            }
        }
    }

    #[test]
    fn key_encoding_is_stable() {
        let key = PartKey { kind: ObjectKind::Page(TableId::Replies, 0x0102_0304), generation: 5, part: 6 };
        assert_eq!(key.encode(), [2, 1, 2, 3, 4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 6]);
    }
}
