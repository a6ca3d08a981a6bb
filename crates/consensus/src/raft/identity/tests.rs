use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_64;

use super::file::{parse, render};
use super::*;

#[test]
fn identity_and_updates_survive_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let incarnation = Uuid::from_u128(7);
    let store = IdentityStore::open(dir.path(), "n1", incarnation).unwrap();
    store
        .update(|identity| {
            identity.node_id = Some(4);
            identity.cluster = Some(Uuid::from_u128(9));
            identity.peers.insert(2, "host:7001".into());
        })
        .unwrap();
    let reopened = IdentityStore::open(dir.path(), "n1", Uuid::from_u128(8)).unwrap();
    assert_eq!(reopened.identity(), store.identity());
    assert_eq!(reopened.identity().incarnation, incarnation, "the incarnation never changes");
}

#[test]
fn wrong_node_name_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    IdentityStore::open(dir.path(), "n1", Uuid::from_u128(7)).unwrap();
    let Err(error) = IdentityStore::open(dir.path(), "n2", Uuid::from_u128(8)) else { panic!("opened") };
    assert!(error.to_string().contains("\"n1\"") && error.to_string().contains("\"n2\""), "{error}");
}

#[test]
fn copied_directory_is_rejected_until_marked_moved() {
    let dir = tempfile::tempdir().unwrap();
    let (original, copy) = (dir.path().join("original"), dir.path().join("copy"));
    fs::create_dir(&original).unwrap();
    let open = |at: &Path| IdentityStore::open(at, "n1", Uuid::from_u128(7)).unwrap();
    // The check passes while the creation time is unknown, as in directories of earlier releases.
    open(&original).check_not_copied().unwrap();
    fs::write(original.join(LOCK_NAME), "").unwrap();
    if fs::metadata(original.join(LOCK_NAME)).unwrap().created().is_err() {
        return;
    }
    open(&original).check_not_copied().unwrap();
    open(&original).check_not_copied().unwrap();
    fs::create_dir(&copy).unwrap();
    fs::copy(original.join(FILE_NAME), copy.join(FILE_NAME)).unwrap();
    // File times have a resolution of a few milliseconds. Copy until the time differs.
    let created = |dir: &Path| fs::metadata(dir.join(LOCK_NAME)).and_then(|lock| lock.created()).ok();
    while created(&copy).is_none_or(|copied| Some(copied) == created(&original)) {
        let _ = fs::remove_file(copy.join(LOCK_NAME));
        fs::copy(original.join(LOCK_NAME), copy.join(LOCK_NAME)).unwrap();
    }
    let error = open(&copy).check_not_copied().unwrap_err().to_string();
    assert!(error.contains("is a copy") && error.contains("copy/MOVED"), "{error}");
    fs::write(copy.join(MOVED_NAME), "").unwrap();
    open(&copy).check_not_copied().unwrap();
    open(&copy).check_not_copied().unwrap();
    assert!(!copy.join(MOVED_NAME).exists(), "the marker is valid only once");
    fs::rename(&original, dir.path().join("renamed")).unwrap();
    open(&dir.path().join("renamed")).check_not_copied().unwrap();
}

#[test]
fn tie_of_two_restores_has_one_winner() {
    let cluster = Some(Uuid::from_u128(9));
    let survives = |ours: u128, theirs: Option<u128>| {
        let dir = tempfile::tempdir().unwrap();
        let store = IdentityStore::open(dir.path(), "n1", Uuid::from_u128(1)).unwrap();
        let founder = Some(Uuid::from_u128(ours));
        store
            .update(|identity| {
                (identity.cluster, identity.restore_epoch, identity.founder) = (cluster, 7, founder)
            })
            .unwrap();
        let _ = store.check_epoch(cluster, 7, theirs.map(Uuid::from_u128));
        check_identity(dir.path(), "n1").is_ok()
    };
    assert_eq!(
        [survives(1, Some(2)), survives(2, Some(1)), survives(1, Some(1)), survives(1, None)],
        [false, true, true, true]
    );
}

/// Later releases must be able to read this file.
#[test]
fn file_format_is_stable() {
    let identity = Identity {
        incarnation: Uuid::from_u128(1),
        name: "n1".into(),
        node_id: Some(3),
        cluster: Some(Uuid::from_u128(9)),
        has_participated: true,
        created: Some(5),
        peers: BTreeMap::from([(2, "a:1".to_owned())]),
        ..Identity::default()
    };
    let text = "berth identity 1
incarnation 00000000-0000-0000-0000-000000000001
name n1
node 3
cluster 00000000-0000-0000-0000-000000000009
settled yes
made 5
peer 2 a:1
check 8f130672e2fd967b
";
    assert_eq!(render(&identity), text);
}

proptest! {
    #[test]
    fn bit_flip_is_detected(at in 0usize..400, bit in 0u8..8) {
        let identity = Identity { incarnation: Uuid::from_u128(1), name: "n1".into(), node_id: Some(3), cluster: None, has_participated: true, created: Some(5), peers: BTreeMap::from([(2, "a:1".to_owned())]), restore_epoch: 7, superseded_by: Some(8), former_peers: ["b:1".to_owned()].into(), founder: Some(Uuid::from_u128(2)), newcomer_from: Some(6), yielded_to: Some("c:1".to_owned()) };
        let mut bytes = render(&identity).into_bytes();
        prop_assert_eq!(parse(&bytes), Ok(identity));
        let at = at % (bytes.len() - 1);
        bytes[at] ^= 1 << bit;
        prop_assert!(parse(&bytes).is_err());
    }

    #[test]
    fn arbitrary_text_never_panics(text in ".{0,200}") {
        let _ = parse(text.as_bytes());
        let signed = format!("{text}\ncheck {:016x}\n", xxh3_64(format!("{text}\n").as_bytes()));
        let _ = parse(signed.as_bytes());
    }
}
