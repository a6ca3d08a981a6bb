use super::*;

fn name(cluster: &str, revision: u64, created_ms: u64) -> BackupName {
    BackupName { cluster_id: cluster.to_owned(), restore_epoch: 0, revision, created_ms }
}

fn target() -> (tempfile::TempDir, Target) {
    let dir = tempfile::tempdir().unwrap();
    let target = Target(Box::new(folder::Folder(dir.path().join("new/folder"))));
    (dir, target)
}

fn store(target: &Target, name: &BackupName) {
    target.create(name).unwrap().finish().unwrap();
    target.commit(name, &checksum(io::empty()).unwrap()).unwrap();
}

#[test]
fn name_format_is_stable() {
    let text = "c_20231114T221320.007Z_e0_r5.berth";
    assert_eq!(name("c", 5, 1_700_000_000_007).to_string(), text);
    assert_eq!(BackupName::of_object(text), Some(name("c", 5, 1_700_000_000_007)));
    assert_eq!(BackupName::of_object(&format!("{text}.keep")), None);
}

#[test]
fn incomplete_backups_are_ignored_and_deleted() {
    let (_dir, target) = target();
    store(&target, &name("a", 1, 1));
    for unrelated in [name("0", 1, 1).to_string(), name("a", 9, 9).to_string(), "manual.berth".to_owned()] {
        target.0.create(&unrelated).unwrap().finish().unwrap();
    }
    let before = target.0.list().unwrap();
    let _unfinished = target.create(&name("a", 2, 2)).unwrap();
    target.create(&name("a", 3, 3)).unwrap().finish().unwrap();
    assert!(target.commit(&name("a", 3, 3), "another checksum").is_err());
    assert_eq!(target.backups().unwrap(), [name("a", 1, 1)]);
    target.delete_incomplete(&name("a", 4, 4)).unwrap();
    assert_eq!(target.0.list().unwrap(), before);
}

#[test]
fn retention_is_gradual_and_spares_newest_and_other_clusters() {
    let (_dir, target) = target();
    store(&target, &name("0", 0, 0));
    (1..=6).for_each(|no| store(&target, &name("a", no, no)));
    for (keep_ms, expected) in [(1, &[0, 4, 5, 6][..]), (1, &[0, 5, 6]), (0, &[0, 6])] {
        target.delete_expired(&name("a", 6, 6), keep_ms).unwrap();
        assert_eq!(target.backups().unwrap().iter().map(|name| name.revision).collect::<Vec<_>>(), expected);
    }
    assert!(target.newest().unwrap_err().to_string().contains("several clusters"));
}

#[test]
fn newest_backup_has_highest_revision_despite_wrong_clock() {
    let (_dir, target) = target();
    store(&target, &name("a", 9, 9_000));
    store(&target, &name("a", 10, 1_000));
    assert_eq!(target.newest().unwrap(), Some(name("a", 10, 1_000)));
}

#[test]
fn invalid_location_is_rejected_without_echo() {
    assert_eq!(Location::parse("az://a/c/p/").unwrap().to_string(), "az://a/c/p");
    for text in
        ["", "az://hunter2", "az://a/c?sig=hunter2", "az://a:hunter2@b/c", "s3://hunter2/b", "file://hunter2"]
    {
        assert!(!Location::parse(text).unwrap_err().contains("hunter2"));
    }
}
