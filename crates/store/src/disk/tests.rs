//! Shared fixtures for the checkpoint, recovery and snapshot tests.

mod contents;
mod damage;
mod deadlock;
mod rules;
mod snapshots;

use super::*;
use crate::pages::{HashKey, PAGE_TARGET_BYTES, Pages, TableId, page_hash};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

/// The expected table contents.
type Model = BTreeMap<(TableId, Vec<u8>), Vec<u8>>;

const KEY: HashKey = HashKey([5; 16]);

fn row_hash(key: &HashKey, _table: TableId, row_key: &[u8]) -> u64 {
    page_hash(key, row_key)
}

fn options() -> OpenOptions {
    OpenOptions::new(row_hash)
}

fn expecting(newest: u64) -> OpenOptions {
    OpenOptions { expected: Some(newest), ..options() }
}

struct DiskBed {
    dir: Arc<DataDir>,
    pages: Pages<Vec<u8>>,
    checkpointer: Checkpointer,
    model: Model,
}

impl DiskBed {
    fn new(temp_dir: &TempDir) -> Self {
        let dir = Arc::new(DataDir::lock(temp_dir.path()).unwrap());
        let opened = open(&dir, &options()).unwrap();
        assert_eq!((opened.generation, &opened.source), (0, &GenerationSource::New));
        let mut node = Self::from_opened(&dir, opened, Model::new());
        node.pages.set_hash_key(KEY, Vec::new()).unwrap();
        node
    }

    /// Builds a node and asserts that it matches `model`. Its checkpoints are in place by default.
    fn from_opened(dir: &Arc<DataDir>, opened: OpenedStore, model: Model) -> Self {
        let OpenedStore { contents, meta, mut checkpointer, .. } = opened;
        checkpointer.force_in_place = true;
        let node =
            Self { dir: Arc::clone(dir), pages: Pages::from_contents(contents, meta), checkpointer, model };
        node.assert_matches_model();
        node
    }

    fn put(&mut self, table: TableId, key: &[u8], value: &[u8]) {
        self.change([(table, key.to_vec(), Some(value.to_vec()))]);
    }

    /// Writes numbered devices whose values repeat `fill_byte`.
    fn put_devices(&mut self, numbers: impl IntoIterator<Item = u32>, fill_byte: u8) {
        self.change(
            numbers
                .into_iter()
                .map(|n| (TableId::Devices, format!("device-{n}").into_bytes(), Some(vec![fill_byte; 28]))),
        );
    }

    fn change(&mut self, changes: impl IntoIterator<Item = (TableId, Vec<u8>, Option<Vec<u8>>)>) {
        let mut working = self.pages.working();
        for (table, key, value) in changes {
            let hash = working.hash_of(table, &key);
            match value {
                Some(value) => {
                    working.put(table, hash, &key, &value).unwrap();
                    self.model.insert((table, key), value);
                }
                None => {
                    working.remove(table, hash, &key);
                    self.model.remove(&(table, key));
                }
            }
        }
        working.publish(Vec::new());
    }

    fn checkpoint(&mut self, meta: &[u8]) -> CheckpointOutcome {
        let root = Arc::clone(self.pages.root());
        self.checkpointer.checkpoint(&root, meta).unwrap()
    }

    /// Simulates a crash: drops the node without a checkpoint and opens the directory again.
    fn reopen(self, options: &OpenOptions) -> (Result<OpenedStore, DiskError>, Arc<DataDir>, Model) {
        let Self { dir, pages, checkpointer, model } = self;
        drop((pages, checkpointer));
        (open(&dir, options), dir, model)
    }

    fn assert_matches_model(&self) {
        assert_holds(&self.pages, &self.model);
    }
}

fn assert_holds(pages: &Pages<Vec<u8>>, model: &Model) {
    let root = pages.root();
    let mut rows = Model::new();
    for table in TableId::ALL {
        for page in 0..root.page_count(table) {
            for (key, value) in root.rows_in_page(table, page).iter().flat_map(|page| page.rows()) {
                rows.insert((table, key.to_vec()), value.to_vec());
            }
        }
    }
    assert_eq!(&rows, model);
    assert_eq!(root.digest(), root.recompute_digest());
}

/// The only pages directory.
fn pages_dir(dir: &DataDir) -> std::path::PathBuf {
    let dirs = dir.pages_dirs().unwrap();
    assert_eq!(dirs.len(), 1, "{dirs:?}");
    dirs[0].clone()
}

/// Opens the sled tree directly, without verification.
fn raw_tree(dir: &Path) -> tree::PageTree {
    tree::PageTree::open(dir).unwrap()
}

/// The number of devices that fills a few pages.
const FEW_PAGES: u32 = (PAGE_TARGET_BYTES / 10) as u32;
