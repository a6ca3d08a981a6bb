//! Tests sending and installing snapshots.

use super::*;
use std::assert_matches;
use std::time::Duration;

/// Far longer than any test takes.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(3_600);

fn copy_chunks(from: &DiskHandle, staging: &mut StagingDir) -> Vec<u8> {
    let mut reader = from.snapshot(LONG_TIMEOUT).unwrap();
    while let Some(chunk) = reader.next_chunk().unwrap() {
        assert!(chunk.len() <= SNAPSHOT_CHUNK_BYTES);
        staging.write_chunk(&chunk).unwrap();
    }
    reader.manifest().encode()
}

#[test]
fn installed_snapshot_survives_restart() {
    let (source_temp, target_temp) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut source = DiskBed::new(&source_temp);
    source.put_devices(0..50_000, 1);
    source.checkpoint(b"applied 7");
    let mut target = DiskBed::new(&target_temp);
    target.put_devices(0..10, 9);
    let before = target.checkpoint(b"applied 2").generation;
    let disk = target.checkpointer.disk();
    let old_root = Arc::clone(target.pages.root());

    let mut staging = StagingDir::create(&target.dir, before).unwrap();
    let manifest = copy_chunks(&source.checkpointer.disk(), &mut staging);
    assert!(staging.bytes_written() > SNAPSHOT_CHUNK_BYTES as u64, "more than one chunk");
    let staged = staging.finish(&manifest, row_hash).unwrap();
    assert_eq!(staged.manifest().meta, b"applied 7");
    let DiskBed { dir, mut pages, checkpointer, .. } = target;
    let opened = staged.adopt(Some(checkpointer), None).unwrap();
    let installed = opened.generation;
    assert!(installed > before);
    pages.adopt(opened.contents, opened.meta);
    assert_eq!(old_root.row_count(TableId::Devices), 10, "a held root is unchanged");
    assert_eq!(disk.stats().generation, installed, "existing handles follow the install");
    let mut target = DiskBed { dir, pages, checkpointer: opened.checkpointer, model: source.model.clone() };
    target.assert_matches_model();

    target.put_devices([7], 3);
    let after = target.checkpoint(b"applied 8");
    assert_eq!(
        (after.rewritten, after.new_fallback),
        (true, Some(installed)),
        "the snapshot becomes the fallback"
    );
    drop(disk);
    let (opened, dir, model) = target.reopen(&expecting(after.generation));
    DiskBed::from_opened(&dir, opened.unwrap(), model);
}

#[test]
fn reader_pins_its_generation_across_checkpoints() {
    let (source_temp, target_temp) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut source = DiskBed::new(&source_temp);
    source.put_devices(0..30_000, 1);
    source.checkpoint(b"then");
    let pinned_model = source.model.clone();
    let disk = source.checkpointer.disk();
    let mut reader = disk.snapshot(LONG_TIMEOUT).unwrap();
    let target = DiskBed::new(&target_temp);
    let mut staging = StagingDir::create(&target.dir, 0).unwrap();
    let mut round = 2;
    while let Some(chunk) = reader.next_chunk().unwrap() {
        staging.write_chunk(&chunk).unwrap();
        source.put_devices(0..30_000, round);
        source.checkpoint(&[round]);
        round += 1;
    }
    assert!(round > 3, "the snapshot took more than one chunk");
    let staged = staging.finish(&reader.manifest().encode(), row_hash).unwrap();
    let opened = staged.adopt(Some(target.checkpointer), None).unwrap();
    assert_eq!(opened.meta, b"then");
    DiskBed::from_opened(&target.dir, opened, pinned_model);
    drop(reader);
    assert_eq!(disk.stats().snapshots, 0);
    source.checkpoint(b"now");
    drop(disk);
    let (opened, dir, model) = source.reopen(&options());
    DiskBed::from_opened(&dir, opened.unwrap(), model);
}

#[test]
fn readers_are_bounded_in_number_and_time() {
    let temp_dir = TempDir::new().unwrap();
    let mut node = DiskBed::new(&temp_dir);
    let disk = node.checkpointer.disk();
    assert!(matches!(disk.snapshot(LONG_TIMEOUT), Err(DiskError::NoCheckpoint)));
    node.put_devices(0..100, 1);
    node.checkpoint(b"");
    let mut expired = disk.snapshot(Duration::ZERO).unwrap();
    assert_matches!(expired.next_chunk(), Err(DiskError::SnapshotExpired { generation: 1 }));
    let readers: Vec<_> = (0..SNAPSHOTS_MAX).map(|_| disk.snapshot(LONG_TIMEOUT).unwrap()).collect();
    assert!(matches!(disk.snapshot(LONG_TIMEOUT), Err(DiskError::TooManySnapshots)));
    drop(readers);
    assert!(disk.snapshot(LONG_TIMEOUT).is_ok());
}

#[test]
fn incomplete_or_corrupt_snapshot_is_rejected_and_removed() {
    let (source_temp, target_temp) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut source = DiskBed::new(&source_temp);
    source.put_devices(0..50_000, 1);
    source.checkpoint(b"");
    let target = DiskBed::new(&target_temp);
    let before = pages_dir(&target.dir);
    let mut reader = source.checkpointer.disk().snapshot(LONG_TIMEOUT).unwrap();
    let first = reader.next_chunk().unwrap().unwrap();

    let mut staging = StagingDir::create(&target.dir, 0).unwrap();
    let mut corrupted = first.clone();
    corrupted[100] ^= 1;
    assert_matches!(staging.write_chunk(&corrupted), Err(DiskError::Chunk(ChunkDamage::Checksum { .. })));
    staging.write_chunk(&first).unwrap();
    let missing = staging.finish(&reader.manifest().encode(), row_hash);
    assert!(matches!(missing, Err(DiskError::Unverified { .. })));
    assert_eq!(pages_dir(&target.dir), before);

    let mut staging = StagingDir::create(&target.dir, 0).unwrap();
    staging.write_chunk(&first).unwrap();
    while let Some(chunk) = reader.next_chunk().unwrap() {
        staging.write_chunk(&chunk).unwrap();
    }
    let mut manifest = reader.manifest().clone();
    manifest.digest ^= 1;
    assert!(matches!(staging.finish(&manifest.encode(), row_hash), Err(DiskError::Unverified { .. })));
    assert_eq!(pages_dir(&target.dir), before);
}

/// Reproduces each state that a crash during an install can leave.
#[test]
fn interrupted_install_leaves_old_or_new_pages() {
    let (source_temp, target_temp) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let mut source = DiskBed::new(&source_temp);
    source.put_devices(0..5_000, 1);
    source.checkpoint(b"new");
    let mut target = DiskBed::new(&target_temp);
    target.put_devices(0..10, 9);
    target.checkpoint(b"old");
    let old = pages_dir(&target.dir);

    // Crash before the rename, either during the transfer or after verification.
    for complete in [false, true] {
        let (opened, dir, model) = {
            let mut staging = StagingDir::create(&target.dir, 1).unwrap();
            let manifest = copy_chunks(&source.checkpointer.disk(), &mut staging);
            if complete {
                let staged = staging.finish(&manifest, row_hash).unwrap();
                std::mem::forget(staged);
            } else {
                std::mem::forget(staging);
            }
            assert_eq!(target.dir.pages_dirs().unwrap().len(), 2);
            target.reopen(&expecting(1))
        };
        let opened = opened.unwrap();
        assert_eq!(opened.meta, b"old");
        assert_eq!(pages_dir(&dir), old, "the unfinished directory is removed");
        target = DiskBed::from_opened(&dir, opened, model);
    }

    // Crash after the rename, before the old directory is removed.
    let mut staging = StagingDir::create(&target.dir, 1).unwrap();
    let manifest = copy_chunks(&source.checkpointer.disk(), &mut staging);
    let staged = staging.finish(&manifest, row_hash).unwrap();
    let new = staged.manifest().generation;
    let backup = target_temp.path().join("kept");
    drop(target.checkpointer);
    copy_dir(&old, &backup);
    drop(staged.adopt(None, None).unwrap());
    copy_dir(&backup, &old);
    let opened = open(&target.dir, &expecting(new)).unwrap();
    assert_eq!(opened.meta, b"new");
    assert_ne!(pages_dir(&target.dir), old);
    DiskBed::from_opened(&target.dir, opened, source.model.clone());
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
