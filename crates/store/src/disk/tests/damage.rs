//! Opening damaged files must yield the newest generation, the previous generation or an error.

use super::keys::{ObjectKind, PartKey};
use super::snapshots::copy_dir;
use super::*;
use std::assert_matches;
use std::fs;

/// Number of bit flips and truncations to try.
const TRIES: u64 = 120;

/// A deterministic random number generator.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// A closed data directory with two intact generations, and the rows and number of each.
struct TwoGenerations {
    temp_dir: TempDir,
    first: (Model, u64),
    second: (Model, u64),
}

impl TwoGenerations {
    fn new() -> Self {
        let temp_dir = TempDir::new().unwrap();
        let mut node = DiskBed::new(&temp_dir);
        node.put_devices(0..FEW_PAGES, 1);
        let first = node.checkpoint(b"first").generation;
        let first_model = node.model.clone();
        node.put_devices(0..FEW_PAGES / 2, 2);
        let second = node.checkpoint(b"second").generation;
        Self { temp_dir, first: (first_model, first), second: (node.model.clone(), second) }
    }

    fn options(&self) -> OpenOptions {
        expecting(self.second.1)
    }

    /// Opens `temp_dir` and asserts that it holds one of the two generations. Returns `NoCheckpoint` if both were
    /// reported lost. A real node would then need a complete log.
    fn open(&self, temp_dir: &Path) -> Result<(DiskBed, GenerationSource), DiskError> {
        let dir = Arc::new(DataDir::lock(temp_dir).unwrap());
        let opened = open(&dir, &self.options())?;
        let (source, meta) = (opened.source.clone(), opened.meta.clone());
        if opened.generation == 0 {
            assert_matches!(&source, GenerationSource::FellBack { reason } if reason.contains("generation 2 was lost"));
            return Err(DiskError::NoCheckpoint);
        }
        let (model, generation) = match &meta[..] {
            b"second" => &self.second,
            b"first" => &self.first,
            other => panic!("meta {other:?}"),
        };
        assert_eq!(opened.generation, *generation);
        assert_eq!(source == GenerationSource::Newest, meta == b"second", "{source:?}");
        Ok((DiskBed::from_opened(&dir, opened, model.clone()), source))
    }
}

fn non_empty_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => files.extend(non_empty_files(&path)),
            false => files.push(path),
        }
    }
    files.retain(|path| fs::metadata(path).unwrap().len() > 0);
    files.sort();
    files
}

#[test]
fn bit_flip_or_truncation_never_yields_wrong_contents() {
    let fixture = TwoGenerations::new();
    let mut rng = XorShift(0x2545_F491_4F6C_DD1D);
    let (mut intact, mut fell_back, mut rejected) = (0, 0, 0);
    for number in 0..TRIES {
        let temp_dir = TempDir::new().unwrap();
        copy_dir(fixture.temp_dir.path(), temp_dir.path());
        let files = non_empty_files(temp_dir.path());
        // Pick files uniformly. One file holds most of the bytes, but the small ones matter too.
        let file = &files[rng.below(files.len() as u64) as usize];
        let mut bytes = fs::read(file).unwrap();
        let mutation = if number % 6 == 5 {
            bytes.truncate(rng.below(bytes.len() as u64) as usize);
            format!("{} truncated to {} bytes", file.display(), bytes.len())
        } else {
            // Nearly all data is in the first half megabyte of sled's file.
            let bit = rng.below(8 * bytes.len().min(700_000) as u64);
            bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
            format!("bit {bit} of {} flipped", file.display())
        };
        fs::write(file, bytes).unwrap();
        match fixture.open(temp_dir.path()) {
            Ok((mut node, source)) => {
                match source {
                    GenerationSource::Newest => intact += 1,
                    GenerationSource::FellBack { .. } => fell_back += 1,
                    GenerationSource::New => panic!("{mutation}: started empty"),
                }
                // The recovered store must accept another checkpoint.
                node.put_devices(0..3, 9);
                let newest = node.checkpoint(b"third");
                let (opened, dir, model) = node.reopen(&expecting(newest.generation));
                DiskBed::from_opened(&dir, opened.unwrap_or_else(|e| panic!("{mutation}: {e}")), model);
            }
            Err(error) => {
                assert!(error.is_damage() || matches!(error, DiskError::NoCheckpoint), "{mutation}: {error}");
                rejected += 1;
            }
        }
    }
    println!("{intact} intact, {fell_back} fell back, {rejected} rejected");
    assert!(intact > 0 && fell_back + rejected > 0, "{intact} {fell_back} {rejected}");
}

/// Corrupts one value of `generation` through sled's API, so sled's own checksums still match.
fn corrupt_value(temp_dir: &Path, generation: u64, manifest: bool) {
    let tree = raw_tree(&temp_dir.join("pages-1"));
    let mut corrupted = 0;
    for item in tree.raw().iter() {
        let (bytes, value) = item.unwrap();
        let key = PartKey::decode(&bytes).unwrap();
        if key.generation == generation && (key.kind == ObjectKind::Manifest) == manifest && corrupted == 0 {
            let mut value = value.to_vec();
            let middle = value.len() / 2;
            value[middle] ^= 4;
            tree.raw().insert(bytes, value).unwrap();
            corrupted += 1;
        }
    }
    assert_eq!(corrupted, 1);
    tree.sync().unwrap();
}

#[test]
fn damaged_newest_generation_falls_back_and_continues() {
    for manifest in [false, true] {
        let fixture = TwoGenerations::new();
        corrupt_value(fixture.temp_dir.path(), fixture.second.1, manifest);
        let (mut node, source) = fixture.open(fixture.temp_dir.path()).unwrap();
        assert_matches!(&source, GenerationSource::FellBack { reason } if reason.contains("generation 2"));
        // Pages of the damaged generation must not reappear in a later one.
        let third = node.checkpoint(b"third");
        assert_eq!((third.generation, third.previous), (fixture.second.1 + 1, fixture.first.1));
        let (opened, dir, model) = node.reopen(&expecting(third.generation));
        let opened = opened.unwrap();
        assert_eq!((&opened.meta[..], &opened.source), (&b"third"[..], &GenerationSource::Newest));
        DiskBed::from_opened(&dir, opened, model);
    }
}

#[test]
fn two_damaged_generations_fail_open_until_quarantined() {
    let fixture = TwoGenerations::new();
    for (_, generation) in [&fixture.first, &fixture.second] {
        corrupt_value(fixture.temp_dir.path(), *generation, true);
    }
    let error = fixture.open(fixture.temp_dir.path()).err().unwrap();
    assert_matches!(&error, DiskError::Damaged { reason, .. } if reason.contains("generation 1"));
    let dir = Arc::new(DataDir::lock(fixture.temp_dir.path()).unwrap());
    assert!(open(&dir, &options()).is_err(), "must also fail without an expected generation");
    let quarantined = dir.quarantine().unwrap().dir.unwrap();
    assert!(quarantined.join("db").exists());
    // A new quarantine replaces the old one, because each is a full copy of the data.
    let (other, pages) = (TwoGenerations::new(), fixture.temp_dir.path().join("pages-1"));
    fs::rename(other.temp_dir.path().join("pages-1"), &pages).unwrap();
    let newer = dir.quarantine().unwrap().dir.unwrap();
    assert!(newer.join("db").exists() && newer != quarantined && !quarantined.exists());
    let empty = open(&dir, &fixture.options()).unwrap().source;
    assert_matches!(empty, GenerationSource::FellBack { reason } if reason.contains("was lost"), "the loss must be reported");
    drop(dir);
    let dir = Arc::new(DataDir::lock(fixture.temp_dir.path()).unwrap());
    assert_eq!(open(&dir, &options()).unwrap().source, GenerationSource::New);
}

#[test]
fn pages_of_incomplete_checkpoint_are_never_loaded() {
    let fixture = TwoGenerations::new();
    let tree = raw_tree(&fixture.temp_dir.path().join("pages-1"));
    let old = tree
        .raw()
        .iter()
        .map(|item| item.unwrap())
        .map(|(key, value)| (PartKey::decode(&key).unwrap(), value))
        .find(|(key, _)| key.generation == fixture.first.1 && matches!(key.kind, ObjectKind::Page(..)))
        .unwrap();
    let page = seal::join(old.0, &[old.1]).unwrap();
    let mut batch = sled::Batch::default();
    seal::seal(PartKey { generation: fixture.second.1 + 1, ..old.0 }, &page, |key, value| {
        batch.insert(&key.encode(), value);
    });
    tree.apply(batch, &[]).unwrap();
    tree.sync().unwrap();
    drop(tree);
    let (mut node, source) = fixture.open(fixture.temp_dir.path()).unwrap();
    assert_eq!(source, GenerationSource::Newest);
    let third = node.checkpoint(b"third").generation;
    assert_eq!(third, fixture.second.1 + 2, "the incomplete generation's number is skipped");
    let (opened, dir, model) = node.reopen(&expecting(third));
    DiskBed::from_opened(&dir, opened.unwrap(), model);
}

#[test]
fn damaged_current_is_repaired_only_if_unambiguous() {
    let fixture = TwoGenerations::new();
    let current = fixture.temp_dir.path().join("CURRENT");
    let text = fs::read_to_string(&current).unwrap();
    assert!(text.starts_with("berth pages 1\npages-1\ncrc32c "), "{text}");
    fs::write(&current, text.replace("pages-1", "pages-2")).unwrap();
    let (node, source) = fixture.open(fixture.temp_dir.path()).unwrap();
    assert_eq!(source, GenerationSource::Newest);
    assert_eq!(fs::read_to_string(&current).unwrap(), text);
    drop(node);
    fs::write(&current, "").unwrap();
    copy_dir(&fixture.temp_dir.path().join("pages-1"), &fixture.temp_dir.path().join("pages-2"));
    assert!(fixture.open(fixture.temp_dir.path()).err().unwrap().is_damage());
}

#[test]
fn slow_disk_is_never_damage() {
    let fixture = TwoGenerations::new();
    let dir = Arc::new(DataDir::lock(fixture.temp_dir.path()).unwrap());
    let zero_timeout = OpenOptions { open_timeout: std::time::Duration::ZERO, ..fixture.options() };
    // While this handle holds sled's lock, no read can finish before its timeout.
    let blocker = raw_tree(&fixture.temp_dir.path().join("pages-1"));
    for start in 1..=4 {
        let slow = open(&dir, &zero_timeout).err().unwrap();
        assert!(matches!(slow, DiskError::OpenTooSlow { .. }) && !slow.is_damage(), "{slow}");
        assert_eq!(dir.slow_opens(), start);
    }
    drop(blocker);
    assert_eq!(open(&dir, &fixture.options()).unwrap().source, GenerationSource::Newest);
    assert_eq!(dir.slow_opens(), 0);
}

#[test]
fn missing_current_or_missing_pages_is_damage() {
    let fixture = TwoGenerations::new();
    let (current, pages) = (fixture.temp_dir.path().join("CURRENT"), fixture.temp_dir.path().join("pages-1"));
    let text = fs::read(&current).unwrap();
    fs::remove_file(&current).unwrap();
    assert!(fixture.open(fixture.temp_dir.path()).err().unwrap().is_damage());
    let dir = Arc::new(DataDir::lock(fixture.temp_dir.path()).unwrap());
    assert!(
        open(&dir, &options()).err().unwrap().is_damage(),
        "must also fail without an expected generation"
    );
    drop(dir);
    fs::write(&current, text).unwrap();
    fs::remove_dir_all(pages).unwrap();
    assert!(fixture.open(fixture.temp_dir.path()).err().unwrap().is_damage());
}

#[test]
fn interrupted_creation_opens_as_new() {
    let temp_dir = TempDir::new().unwrap();
    drop(DiskBed::new(&temp_dir));
    fs::remove_file(temp_dir.path().join("CURRENT")).unwrap();
    drop(DiskBed::new(&temp_dir));
    assert!(temp_dir.path().join("CURRENT").exists());
}

#[test]
fn data_from_another_release_is_rejected_unmodified() {
    let assert_rejected = |temp_dir: &Path| {
        let dir = Arc::new(DataDir::lock(temp_dir).unwrap());
        let error = open(&dir, &options()).err().unwrap();
        assert!(matches!(error, DiskError::OtherRelease { .. }) && !error.is_damage(), "{error}");
        assert!(error.to_string().contains("start it with the release that wrote it"), "{error}");
        assert!(pages_dir(&dir).ends_with("pages-1"), "the pages must not be moved");
    };
    let fixture = TwoGenerations::new();
    let tree = raw_tree(&fixture.temp_dir.path().join("pages-1"));
    let newest = PartKey { kind: ObjectKind::Manifest, generation: fixture.second.1, part: 0 };
    let value = tree.raw().get(newest.encode()).unwrap().unwrap();
    let mut manifest = seal::join(newest, &[value]).unwrap();
    // Declare one more table than this release has, and fix the checksum.
    manifest[1] = TableId::COUNT as u8 + 1;
    let body_len = manifest.len() - 4;
    let crc = crc32c::crc32c(&manifest[..body_len]);
    manifest[body_len..].copy_from_slice(&crc.to_le_bytes());
    seal::seal(newest, &manifest, |key, value| drop(tree.raw().insert(key.encode(), value).unwrap()));
    tree.sync().unwrap();
    drop(tree);
    assert_rejected(fixture.temp_dir.path());

    let fixture = TwoGenerations::new();
    let text = "berth pages 2\npages-1\nand more\n";
    let crc = crc32c::crc32c(text.as_bytes());
    fs::write(fixture.temp_dir.path().join("CURRENT"), format!("{text}crc32c {crc:08x}\n")).unwrap();
    assert_rejected(fixture.temp_dir.path());
}
