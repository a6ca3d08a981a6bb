//! Helpers to inspect, copy and corrupt data directories.

use std::fs;
use std::path::{Path, PathBuf};

/// Lists all regular files under `dir`, sorted.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display())) {
            let path = entry.expect("an entry of the directory").path();
            let meta = fs::symlink_metadata(&path).expect("cannot read file metadata");
            if meta.is_dir() {
                pending.push(path);
            } else if meta.is_file() {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

/// Replaces `to` with a recursive copy of `from`. Adds a `MOVED` marker to a data directory, so that a node
/// accepts the copy.
pub fn copy_dir(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("cannot remove the old copy");
    }
    fs::create_dir_all(to).expect("a directory for the copy");
    for entry in fs::read_dir(from).expect("a directory to copy") {
        let path = entry.expect("an entry of the directory").path();
        let target = to.join(path.file_name().expect("entries have names"));
        let meta = fs::symlink_metadata(&path).expect("cannot read file metadata");
        if meta.is_dir() {
            copy_dir(&path, &target);
        } else if meta.is_symlink() {
            let to = fs::read_link(&path).expect("a link");
            std::os::unix::fs::symlink(to, target).expect("the same link");
        } else {
            fs::copy(&path, target).expect("a copy");
        }
    }
    if to.join("IDENTITY").exists() {
        fs::write(to.join("MOVED"), "").expect("cannot write the marker");
    }
}

/// Flips the bit at offset `bit`.
pub fn flip_bit(path: &Path, bit: u64) {
    let mut bytes = fs::read(path).expect("a file to damage");
    let index = usize::try_from(bit / 8).expect("the offset fits in usize");
    bytes[index] ^= 1 << (bit % 8);
    fs::write(path, bytes).expect("the damaged file");
}

/// Returns the names of the page directories: first those listed in `CURRENT`, then the unfinished or
/// obsolete ones.
pub fn pages_dirs(data: &Path) -> (Vec<String>, Vec<String>) {
    // Read `CURRENT` last, so that a directory activated in between counts as listed.
    let mut names: Vec<String> = fs::read_dir(data)
        .map(|entries| entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect())
        .unwrap_or_default();
    names.retain(|name| name.starts_with("pages-"));
    names.sort();
    let current = fs::read_to_string(data.join("CURRENT")).unwrap_or_default();
    let referenced: Vec<&str> = current.lines().filter_map(|line| line.split(' ').next_back()).collect();
    names.into_iter().partition(|name| referenced.contains(&name.as_str()))
}
