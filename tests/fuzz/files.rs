//! Fuzzes a node's small files: `IDENTITY`, `CURRENT` and the configuration.

use std::fs;
use std::sync::Arc;

use berth_consensus::raft::identity::IdentityStore;
use berth_server::config::{Config, Settings};
use berth_store::disk::{self, DataDir, DiskError, OpenOptions};
use berth_store::pages::{HashKey, TableId, page_hash};
use rand::RngExt;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::Fuzzer;

const CONFIGURATION: &str = include_str!("../../deploy/berth.toml");

#[test]
fn mutated_identity_is_rejected_or_round_trips() {
    let mut fuzz = Fuzzer::new("identities", 3);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("IDENTITY");
    let store = IdentityStore::open(dir.path(), "n1", Uuid::from_u128(7)).unwrap();
    store
        .update(|identity| {
            (identity.node_id, identity.cluster) = (Some(3), Some(Uuid::from_u128(9)));
            identity.peers.extend([(1, "10.0.0.1:7401".to_owned()), (2, "10.0.0.2:7401".to_owned())]);
        })
        .unwrap();
    let original = fs::read(&file).unwrap();
    let body = &original[..original.windows(6).rposition(|window| window == b"check ").unwrap()];
    let mut decoded = 0;
    for round in 0..fuzz.rounds {
        let mut bytes = fuzz.mutate(if round % 4 == 0 { &original } else { body }, &original);
        if round % 4 != 0 {
            let check = xxh3_64(&bytes);
            bytes.extend_from_slice(format!("check {check:016x}\n").as_bytes());
        }
        let _dump = fuzz.dump_on_panic("an identity", &bytes);
        fs::write(&file, &bytes).unwrap();
        match IdentityStore::open(dir.path(), "n1", Uuid::from_u128(8)) {
            Ok(store) => {
                decoded += 1;
                store.update(|identity| identity.has_participated = !identity.has_participated).unwrap();
                let reopened = IdentityStore::open(dir.path(), "n1", Uuid::from_u128(8))
                    .expect("an encoded value decodes");
                assert_eq!(reopened.identity(), store.identity());
            }
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
    assert!(decoded > fuzz.rounds / 50, "too few mutated identities decoded: {decoded}");
}

fn row_hash(key: &HashKey, _: TableId, row_key: &[u8]) -> u64 {
    page_hash(key, row_key)
}

/// `CURRENT` names the active pages directory. No content of that file may cause the pages to be deleted.
#[test]
fn mutated_current_file_opens_or_reports_damage() {
    let mut fuzz = Fuzzer::new("CURRENT files", 40);
    let dir = tempfile::tempdir().unwrap();
    let data = Arc::new(DataDir::lock(dir.path()).unwrap());
    let options = OpenOptions::new(row_hash);
    drop(disk::open(&data, &options).unwrap());
    let file = dir.path().join("CURRENT");
    let original = fs::read_to_string(&file).unwrap();
    let body = &original[..original.rfind("crc32c").unwrap()];
    for round in 0..fuzz.rounds {
        // A different directory number simulates a stale file.
        let number = ["1", "2", "18446744073709551615", "01", "-1"][fuzz.random.random_range(0..5)];
        let text = body.replace("pages-1", &format!("pages-{number}"));
        let mut bytes = if round % 3 == 0 {
            text.into_bytes()
        } else {
            fuzz.mutate(body.as_bytes(), original.as_bytes())
        };
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(format!("crc32c {crc:08x}\n").as_bytes());
        let _dump = fuzz.dump_on_panic("a CURRENT file", &bytes);
        fs::write(&file, &bytes).unwrap();
        match disk::open(&data, &options) {
            Ok(opened) => assert_eq!(opened.generation, 0),
            // An unknown format line is reported as another release.
            Err(DiskError::OtherRelease { .. }) => {}
            Err(error) => assert!(error.is_damage(), "{error}"),
        }
        assert!(dir.path().join("pages-1").exists(), "the pages are gone");
    }
}

#[test]
fn mutated_configuration_never_panics() {
    let mut fuzz = Fuzzer::new("configurations", 4);
    // Uncomment the example settings.
    let original: String = CONFIGURATION
        .lines()
        .map(|line| {
            line.strip_prefix('#').filter(|rest| rest.starts_with(char::is_alphabetic)).unwrap_or(line)
        })
        .flat_map(|line| [line, "\n"])
        .collect();
    for _ in 0..fuzz.rounds {
        let bytes = fuzz.mutate(original.as_bytes(), original.as_bytes());
        let _dump = fuzz.dump_on_panic("a configuration", &bytes);
        let Ok(text) = std::str::from_utf8(&bytes) else { continue };
        // Validation must reject oversized values before anything is allocated for them.
        if let Ok(settings) = Settings::from_toml(text) {
            let _ = Config::from_settings(settings);
        }
    }
}
