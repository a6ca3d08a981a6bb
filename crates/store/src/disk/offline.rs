//! Checks, loads and stores the pages of a snapshot without a running node.

use std::path::PathBuf;
use std::sync::Arc;

use super::checkpoint::TreeIndex;
use super::snapshot::decode_chunk;
use super::{DataDir, DiskError, Manifest, StagingDir};
use crate::pages::{LoadedTables, Root, RowHash, TableId, page_digest};

/// Checks a snapshot's rows against its manifest in constant memory.
#[derive(Default)]
pub struct SnapshotCheck {
    pub(super) pages: u64,
    pub(super) rows: u64,
    digest: u128,
}

impl SnapshotCheck {
    pub fn add_chunk(&mut self, chunk: &[u8]) -> Result<(), String> {
        for (table, number, page) in decode_chunk(chunk).map_err(|e| e.to_string())? {
            let (rows, digest) =
                page_digest(table, page).map_err(|e| format!("page {number} of table {table:?}: {e}"))?;
            self.pages += 1;
            self.rows += rows;
            self.digest = self.digest.wrapping_add(digest);
        }
        Ok(())
    }

    pub fn finish(self, manifest: &Manifest) -> Result<(), String> {
        if self.rows != manifest.row_counts.iter().sum::<u64>() || self.digest != manifest.digest {
            return Err(format!("the rows of generation {} do not match its manifest", manifest.generation));
        }
        Ok(())
    }
}

/// Loads a snapshot's chunks into memory.
pub(crate) struct ChunkLoader {
    contents: LoadedTables,
    page_counts: [u32; TableId::COUNT],
}

impl ChunkLoader {
    pub(crate) fn new(manifest: &Manifest, row_hash: RowHash) -> Self {
        let contents = LoadedTables::with_page_counts(manifest.hash_key, row_hash, manifest.page_counts);
        Self { contents, page_counts: [0; TableId::COUNT] }
    }

    pub(crate) fn add_chunk(&mut self, chunk: &[u8]) -> Result<(), String> {
        for (table, number, page) in decode_chunk(chunk).map_err(|e| e.to_string())? {
            let next = &mut self.page_counts[table.index()];
            if number != *next {
                return Err(format!("expected page {next} of table {table:?}, found page {number}"));
            }
            *next += 1;
            let added = self.contents.add_page(table, number, page);
            added.map_err(|e| format!("page {number} of table {table:?}: {e}"))?;
        }
        Ok(())
    }

    pub(crate) fn finish(self, manifest: &Manifest) -> Result<LoadedTables, String> {
        super::generation::verify(&self.contents, &self.page_counts, manifest).map(|()| self.contents)
    }
}

/// Writes the first checkpoint of an empty data directory and returns its generation.
///
/// It also writes a fallback, because neither a log nor a peer can rebuild these pages.
pub(crate) fn write_initial<M: Send + Sync>(
    dir: &Arc<DataDir>,
    root: &Root<M>,
    meta: &[u8],
) -> Result<u64, DiskError> {
    const GENERATION: u64 = 2;
    let fallback = StagingDir::with_generation(dir, GENERATION - 1)?;
    let active = StagingDir::with_generation(dir, GENERATION)?;
    let (active, fallback) = std::thread::scope(|scope| {
        let fallback =
            scope.spawn(|| write_closed(fallback, root, &Manifest::from_root(GENERATION - 1, root, meta)));
        let active = write_closed(active, root, &Manifest::from_root(GENERATION, root, meta));
        (active, fallback.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    dir.write_current(&active?, Some(&fallback?))?;
    Ok(GENERATION)
}

fn write_closed<M>(
    mut staging: StagingDir,
    root: &Root<M>,
    manifest: &Manifest,
) -> Result<PathBuf, DiskError> {
    staging.put_pages(root.detached_pages(), &mut TreeIndex::default(), None)?;
    let (tree, _) = staging.persist(manifest)?;
    let path = tree.dir().to_path_buf();
    if !tree.close()? {
        return Err(DiskError::io("close", &path, std::io::ErrorKind::TimedOut.into()));
    }
    Ok(path)
}
