//! Fuzzes pages and manifests, which a node loads from disk or from a peer's snapshot.

use berth_store::disk::Manifest;
use berth_store::pages::{
    HashKey, LoadedTables, PageDamage, Pages, RowHash, TableId, VALUE_BYTES_MAX, page_hash,
};
use rand::RngExt;

use crate::Fuzzer;

/// Number of rows in each generated table.
const ROWS: u32 = 150;
const KEY: HashKey = HashKey([3; 16]);

fn row_hash(key: &HashKey, _: TableId, row_key: &[u8]) -> u64 {
    page_hash(key, row_key)
}

/// Hashes all keys to 0. A mutated key then still belongs to its page, so decoding gets further.
fn constant_hash(_: &HashKey, _: TableId, _: &[u8]) -> u64 {
    0
}

/// Builds a table. Returns its page count and its numbered pages.
fn generate_pages(fuzz: &mut Fuzzer, row_hash: RowHash, long_values: bool) -> (u32, Vec<(u32, Vec<u8>)>) {
    let mut pages = Pages::new(KEY, row_hash, ());
    let mut working = pages.working();
    for row in 0..ROWS {
        let key = format!("device-{row}");
        let longest = if long_values { VALUE_BYTES_MAX } else { 60 };
        let value = vec![row as u8; fuzz.random.random_range(0..=longest)];
        let hash = working.hash_of(TableId::Devices, key.as_bytes());
        // A full page rejects the row. The rows that fit are enough.
        let _ = working.put(TableId::Devices, hash, key.as_bytes(), &value);
    }
    let root = working.publish(());
    let count = root.page_count(TableId::Devices);
    let page = |number| Some((number, root.rows_in_page(TableId::Devices, number)?.bytes().to_vec()));
    (count, (0..count).filter_map(page).collect())
}

#[test]
fn mutated_page_is_rejected_or_usable() {
    let mut fuzz = Fuzzer::new("pages", 3);
    let mut decoded = 0;
    for (hash, long_values) in
        [(row_hash as RowHash, false), (row_hash, true), (constant_hash, false), (constant_hash, true)]
    {
        let (count, original) = generate_pages(&mut fuzz, hash, long_values);
        let bytes: Vec<Vec<u8>> = original.iter().map(|(_, page)| page.clone()).collect();
        for _ in 0..fuzz.rounds {
            let (number, page) = &original[fuzz.random.random_range(0..original.len())];
            let other = &bytes[fuzz.random.random_range(0..bytes.len())];
            let page = fuzz.mutate(page, other);
            let _dump = fuzz.dump_on_panic("a page", &page);
            let mut contents = LoadedTables::with_page_counts(
                KEY,
                hash,
                TableId::ALL.map(|table| if table == TableId::Devices { count } else { 1 }),
            );
            match contents.add_page(TableId::Devices, *number, &page) {
                Ok(()) => {
                    decoded += 1;
                    exercise_rows(contents);
                }
                Err(PageDamage::NoSuchPage { .. }) => panic!("page {number} of {count} must exist"),
                Err(_) => {}
            }
        }
    }
    assert!(decoded > fuzz.rounds / 20, "too few mutated pages decoded: {decoded}");
}

/// Reads, updates and removes every row.
fn exercise_rows(contents: LoadedTables) {
    let mut pages = Pages::from_contents(contents, ());
    let root = pages.root().clone();
    assert_eq!(root.recompute_digest(), root.digest());
    let mut keys = Vec::new();
    for number in 0..root.page_count(TableId::Devices) {
        let Some(page) = root.rows_in_page(TableId::Devices, number) else { continue };
        assert_eq!(page.rows().count(), page.row_count());
        keys.extend(page.rows().map(|(key, _)| key.to_vec()));
    }
    assert_eq!(keys.len() as u64, root.row_count(TableId::Devices));
    let mut working = pages.working();
    for key in &keys {
        let hash = working.hash_of(TableId::Devices, key);
        assert!(working.get(TableId::Devices, hash, key).is_some(), "an existing row was not found");
        working.put(TableId::Devices, hash, key, b"another value").expect("an existing row can be updated");
    }
    for key in &keys {
        let hash = working.hash_of(TableId::Devices, key);
        assert!(working.remove(TableId::Devices, hash, key), "an existing row was not removed");
    }
    let root = working.publish(());
    assert_eq!((root.row_count(TableId::Devices), root.digest()), (0, 0));
}

#[test]
fn mutated_manifest_is_rejected_or_round_trips() {
    let mut fuzz = Fuzzer::new("manifests", 1);
    let manifest = Manifest {
        generation: 7,
        page_counts: [1, 2, 3, 4, 5, 6, 7, 8],
        row_counts: [10, 20, 30, 40, 50, 60, 70, 80],
        live_bytes: 1_234,
        digest: 5,
        hash_key: KEY,
        meta: vec![9; 40],
    };
    let original = manifest.encode();
    let (body, _) = original.split_at(original.len() - 4);
    let mut decoded = 0;
    for round in 0..fuzz.rounds {
        let mut bytes = fuzz.mutate(if round % 2 == 0 { body } else { &original }, &original);
        if round % 2 == 0 {
            let crc = crc32c::crc32c(&bytes);
            bytes.extend_from_slice(&crc.to_le_bytes());
        }
        let _dump = fuzz.dump_on_panic("a manifest", &bytes);
        if let Ok(manifest) = Manifest::decode(&bytes) {
            decoded += 1;
            assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
        }
    }
    assert!(decoded > fuzz.rounds / 20, "too few mutated manifests decoded: {decoded}");
}
