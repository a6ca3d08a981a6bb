//! Tests log persistence, purging, and recovery from truncated or damaged files.

mod conformance;

use std::path::Path;

use codeq::Encode;
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use proptest::prelude::*;

use super::*;
use crate::payload::Payload;
use crate::raft::{Entry, EntryPayload};

#[test]
fn log_state_survives_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let watermark = Watermark { generation: 3, position: Some(log_id(1, 4)) };
    runtime().block_on(async {
        let mut log = open(dir.path());
        assert!(log.is_blank());
        fill(&mut log, 10).await;
        log.save_committed(Some(log_id(1, 7))).await.unwrap();
        log.record_checkpoint(watermark).await.unwrap();
    });
    runtime().block_on(async {
        let mut log = open(dir.path());
        assert!(!log.is_blank());
        assert_eq!(log.last(), Some(log_id(1, 9)));
        assert_eq!(log.vote(), Some(Vote::new_committed(1, 1)));
        assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 7)));
        assert_eq!(log.watermark(), Some(watermark));
        let entries = log.get_log_reader().await.try_get_log_entries(2..5).await.unwrap();
        assert_eq!(entries, (2..5).map(entry).collect::<Vec<_>>());
    });
}

#[test]
fn out_of_range_commit_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut log = open(dir.path());
        fill(&mut log, 5).await;
        for (saved, expected) in [(4, Some(4)), (9, Some(4)), (2, Some(4))] {
            log.save_committed(Some(log_id(1, saved))).await.unwrap();
            assert_eq!(log.read_committed().await.unwrap().map(|id| id.index()), expected);
        }
    });
}

#[test]
fn purge_stops_at_gate_except_for_installed_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let gate = PurgeGate::closed();
        let mut log = LogStore::open(dir.path(), gate.clone()).unwrap();
        fill(&mut log, 20).await;
        log.purge(log_id(1, 15)).await.unwrap();
        assert_eq!(log.purged(), None, "the gate is closed");

        gate.advance(log_id(1, 6));
        gate.advance(log_id(1, 3));
        log.purge(log_id(1, 15)).await.unwrap();
        assert_eq!(log.purged(), Some(log_id(1, 6)));
        log.purge(log_id(1, 5)).await.unwrap();
        assert_eq!(log.purged(), Some(log_id(1, 6)), "purging never goes back");

        let mut reader = log.get_log_reader().await;
        assert_eq!(reader.limited_get_log_entries(6, 9).await.unwrap(), [], "a read skips no purged entry");
        assert_eq!(reader.limited_get_log_entries(7, 9).await.unwrap(), [entry(7), entry(8)]);

        log.purge(log_id(3, 40)).await.unwrap();
        assert_eq!((log.purged(), log.last()), (Some(log_id(3, 40)), Some(log_id(3, 40))));
    });
    // A vote that is older than the snapshot's position is valid.
    assert_eq!(open(dir.path()).last(), Some(log_id(3, 40)));
}

#[test]
fn long_backlog_is_read_in_bounded_batches() {
    use futures_util::TryStreamExt;
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut log = open(dir.path());
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        let large = bytes::Bytes::from(vec![7; 400 * 1024]);
        let entries: Vec<_> = (0..10)
            .map(|index| Entry {
                log_id: log_id(1, index),
                payload: EntryPayload::Normal(Payload::commands(0, std::slice::from_ref(&large)).unwrap()),
            })
            .collect();
        append(&mut log, entries.clone()).await;
        let mut reader = log.get_log_reader().await;
        assert_eq!(reader.limited_get_log_entries(0, 10).await.unwrap().len(), 2);
        let streamed: Vec<Entry> = reader.entries_stream(0..10).await.try_collect().await.unwrap();
        assert_eq!(streamed, entries);
    });
}

#[test]
fn only_founding_entry_is_valid_without_vote() {
    let dir = tempfile::tempdir().unwrap();
    let founding = Entry { log_id: log_id(0, 0), payload: EntryPayload::Blank };
    runtime().block_on(async { append(&mut open(dir.path()), vec![founding]).await });
    let log = open(dir.path());
    assert_eq!((log.last(), log.vote()), (Some(log_id(0, 0)), None));

    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async { append(&mut open(dir.path()), vec![entry(0)]).await });
    let error = LogStore::open(dir.path(), PurgeGate::closed()).err().unwrap();
    assert!(error.to_string().contains("no vote"), "{error}");
}

/// A "channel closed" error would hide the cause, such as a full disk.
#[test]
fn later_writes_return_first_error() {
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut log = LogStore::open(dir.path(), PurgeGate::open()).unwrap();
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        let first = only_file(dir.path());
        let large = bytes::Bytes::from(vec![7; 2 * 1024 * 1024]);
        // Fill more than one file, so the purge deletes the first.
        let entries = (0..2 + CHUNK_BYTES_MAX as u64 / large.len() as u64).map(|index| Entry {
            log_id: log_id(1, index),
            payload: EntryPayload::Normal(Payload::commands(0, std::slice::from_ref(&large)).unwrap()),
        });
        let last = entries.clone().last().unwrap().log_id;
        for entry in entries {
            append(&mut log, vec![entry]).await;
        }
        // The flush thread fails to delete the missing file and exits.
        std::fs::remove_file(&first).unwrap();
        log.purge(last).await.unwrap();
        assert!(log.log.read().wait_worker_idle().is_err());
        let next = Entry { log_id: log_id(1, last.index() + 1), payload: EntryPayload::Blank };
        // Save a vote first, because that waits for the result. A write that is queued while the thread exits
        // is dropped without an error.
        let results = [
            log.save_vote(&Vote::new(2, 1)).await,
            log.append([next], openraft::storage::IOFlushed::noop()).await,
            log.record_checkpoint(Watermark { generation: 1, position: None }).await,
        ];
        for result in results {
            let error = result.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::NotFound, "{error}");
        }
    });
}

#[test]
fn second_open_fails_as_locked() {
    let dir = tempfile::tempdir().unwrap();
    let _first = open(dir.path());
    assert!(matches!(LogStore::open(dir.path(), PurgeGate::closed()), Err(LogError::Locked { .. })));
}

#[test]
fn torn_last_record_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let offsets = write_and_measure(dir.path(), 6);
    let file = only_file(dir.path());
    let original = std::fs::read(&file).unwrap();
    for cut in offsets[5]..original.len() as u64 {
        // Opening a truncated log starts a new file, so each case needs its own directory.
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(file.file_name().unwrap()), &original[..cut as usize]).unwrap();
        let log = open(dir.path());
        assert_eq!(log.last(), Some(log_id(1, 4)), "cut at {cut} of {}", original.len());
        assert_eq!(log.vote(), Some(Vote::new_committed(1, 1)));
    }
}

#[test]
fn zeroed_tail_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let offsets = write_and_measure(dir.path(), 6);
    let file = only_file(dir.path());
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[offsets[5] as usize..].fill(0);
    std::fs::write(&file, &bytes).unwrap();
    assert_eq!(open(dir.path()).last(), Some(log_id(1, 4)));
}

#[test]
fn record_torn_at_sector_boundary_is_dropped() {
    let source = tempfile::tempdir().unwrap();
    let offsets = write_and_measure(source.path(), 100);
    let original = only_file(source.path());
    let whole = std::fs::read(&original).unwrap();
    for boundary in (torn::SECTOR_BYTES..whole.len()).step_by(torn::SECTOR_BYTES) {
        let dir = tempfile::tempdir().unwrap();
        let (file, mut bytes) = (dir.path().join(original.file_name().unwrap()), whole.clone());
        bytes[boundary..].fill(0);

        let mut damaged = bytes.clone();
        damaged[offsets[1] as usize - 1] ^= 1;
        std::fs::write(&file, &damaged).unwrap();
        assert!(matches!(LogStore::open(dir.path(), PurgeGate::closed()), Err(LogError::Damaged { .. })));
        assert_eq!(std::fs::read(&file).unwrap(), damaged, "a damaged log must not be altered");

        std::fs::write(&file, &bytes).unwrap();
        let complete = offsets[1..].iter().filter(|end| **end <= boundary as u64).count() as u64;
        assert_eq!(open(dir.path()).last(), Some(log_id(1, complete - 1)), "zeros from byte {boundary}");
    }
}

#[test]
fn flipped_bit_is_damage_and_never_truncates() {
    let dir = tempfile::tempdir().unwrap();
    write_and_measure(dir.path(), 4);
    let file = only_file(dir.path());
    let original = std::fs::read(&file).unwrap();
    for offset in 0..original.len() {
        for bit in 0..8 {
            let mut bytes = original.clone();
            bytes[offset] ^= 1 << bit;
            std::fs::write(&file, &bytes).unwrap();
            match LogStore::open(dir.path(), PurgeGate::closed()) {
                Err(LogError::Damaged { .. }) => {}
                Err(error) => panic!("byte {offset} bit {bit}: {error}"),
                Ok(log) => {
                    let found = (log.last(), log.vote());
                    panic!("byte {offset} bit {bit} went unnoticed: {found:?} of {} bytes", original.len());
                }
            }
            assert_eq!(std::fs::read(&file).unwrap(), bytes, "a damaged log must not be altered");
        }
    }
}

#[test]
fn newer_format_is_not_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let vote = Vote::new(2, 3);
    runtime().block_on(async { open(dir.path()).save_vote(&vote).await.unwrap() });
    let mut stored = Vec::new();
    record::StoredVote(vote).encode(&mut stored).unwrap();
    let file = only_file(dir.path());
    let mut bytes = std::fs::read(&file).unwrap();
    let offset = bytes.windows(stored.len()).position(|window| window == stored).expect("the vote's record");
    stored[0] += 1;
    let crc = crc32c::crc32c(&stored[..18]);
    stored[18..22].copy_from_slice(&crc.to_le_bytes());
    bytes[offset..offset + stored.len()].copy_from_slice(&stored);
    std::fs::write(&file, &bytes).unwrap();
    let opened = LogStore::open(dir.path(), PurgeGate::closed());
    assert!(matches!(&opened, Err(LogError::Newer { .. })), "{:?}", opened.err());
    assert_eq!(std::fs::read(&file).unwrap(), bytes);
}

#[test]
fn flipped_bit_in_final_vote_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        let mut log = open(dir.path());
        fill(&mut log, 2).await;
        log.save_vote(&Vote::new(2, 3)).await.unwrap();
    });
    let file = only_file(dir.path());
    let original = std::fs::read(&file).unwrap();
    for offset in original.len() - 44..original.len() {
        for bit in 0..8 {
            let mut bytes = original.clone();
            bytes[offset] ^= 1 << bit;
            std::fs::write(&file, &bytes).unwrap();
            let opened = LogStore::open(dir.path(), PurgeGate::closed());
            assert!(matches!(opened, Err(LogError::Damaged { .. })), "byte {offset} bit {bit}");
        }
    }
}

#[test]
fn damage_error_explains_node_replacement() {
    let dir = tempfile::tempdir().unwrap();
    write_and_measure(dir.path(), 4);
    let file = only_file(dir.path());
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x40;
    std::fs::write(&file, &bytes).unwrap();
    let Err(error) = LogStore::open(dir.path(), PurgeGate::closed()) else { panic!("opened") };
    let message = error.to_string();
    assert!(message.contains("must not vote") && message.contains("--join"), "{message}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn truncated_log_keeps_a_prefix(entries in 1u64..12, cut in 0.0f64..1.0) {
        let dir = tempfile::tempdir().unwrap();
        write_and_measure(dir.path(), entries);
        let file = only_file(dir.path());
        let original = std::fs::read(&file).unwrap();
        let keep = (original.len() as f64 * cut) as usize;
        std::fs::write(&file, &original[..keep]).unwrap();
        let log = open(dir.path());
        let last = log.last().map(|id| id.index());
        prop_assert!(last.is_none_or(|last| last < entries));
        // A vote is written before the first entry, so a prefix with entries has it.
        prop_assert!(last.is_none() || log.vote().is_some());
    }

    #[test]
    fn arbitrary_log_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 1..400)) {
        let dir = tempfile::tempdir().unwrap();
        write_and_measure(dir.path(), 2);
        std::fs::write(only_file(dir.path()), &bytes).unwrap();
        // A few random bytes can look like a torn first record. Anything else is rejected.
        if let Ok(log) = LogStore::open(dir.path(), PurgeGate::closed()) {
            prop_assert!(log.is_blank());
        }
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn open(dir: &Path) -> LogStore {
    LogStore::open(dir, PurgeGate::closed()).unwrap()
}

fn entry(index: u64) -> Entry {
    let payload = if index == 0 {
        EntryPayload::Blank
    } else {
        let command = bytes::Bytes::from(vec![index as u8; 5]);
        EntryPayload::Normal(Payload::commands(index, &[command]).unwrap())
    };
    Entry { log_id: log_id(1, index), payload }
}

async fn append(log: &mut LogStore, entries: Vec<Entry>) {
    log.blocking_append(entries).await.unwrap();
}

async fn fill(log: &mut LogStore, entries: u64) {
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    append(log, (0..entries).map(entry).collect()).await;
}

/// Writes `entries` entries to one log file and returns the offset of each.
fn write_and_measure(dir: &Path, entries: u64) -> Vec<u64> {
    runtime().block_on(async {
        let mut log = open(dir);
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        let mut offsets = Vec::new();
        for index in 0..entries {
            offsets.push(std::fs::metadata(only_file(dir)).unwrap().len());
            append(&mut log, vec![entry(index)]).await;
        }
        offsets
    })
}

fn only_file(dir: &Path) -> PathBuf {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|item| item.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .collect();
    assert_eq!(files.len(), 1, "{files:?}");
    files.remove(0)
}

/// Later releases must be able to read these records.
#[test]
fn record_encoding_is_stable() {
    use super::record::{StoredPayload, StoredVote};
    fn encode(record: impl Encode) -> Vec<u8> {
        let mut bytes = Vec::new();
        record.encode(&mut bytes).unwrap();
        bytes
    }
    let payload = EntryPayload::Normal(Payload::from_slice(b"body").unwrap());
    let records = [
        encode(StoredPayload(payload)),
        encode(StoredPayload(EntryPayload::Blank)),
        encode(StoredVote(Vote::new_committed(3, 2))),
        encode(Watermark { generation: 4, position: Some(log_id(3, 9)) }),
        encode(Watermark { generation: 4, position: None }),
    ];
    let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let expected = [
        "010104000000cc4929fb626f6479",
        "01000000000093171ab8",
        "0103000000000000000200000000000000018cf29b3900000000000000000000",
        "0104000000000000000103000000000000000900000000000000bcb6f002",
        "0104000000000000000000000000000000000000000000000000ed73eb45",
    ];
    assert_eq!(records.map(hex), expected);
}
