//! Small tmpfs mounts for disk-full tests.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output};

use tempfile::TempDir;

/// Decreasing sizes fill the file system quickly and exactly.
const WRITE_SIZES: [usize; 3] = [1 << 20, 64 << 10, 4 << 10];

/// A size-limited tmpfs, unmounted on drop.
pub struct Tmpfs {
    dir: TempDir,
}

impl Tmpfs {
    /// Returns `None` if mounting fails, so that the test is skipped. Panics instead if `BERTH_MOUNTS` is
    /// set, because a skip would go unnoticed in CI.
    pub fn mount(mib: u32) -> Option<Self> {
        let dir = TempDir::with_prefix("berth-small-").expect("a temporary directory");
        let size = format!("size={mib}m");
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(dir.path()).output();
        match mounted {
            Ok(Output { status, .. }) if status.success() => Some(Self { dir }),
            failure => {
                let required = std::env::var_os("BERTH_MOUNTS").is_some_and(|set| !set.is_empty());
                assert!(!required, "BERTH_MOUNTS is set, but mounting a tmpfs failed: {failure:?}");
                println!("SKIPPED: cannot mount a tmpfs: {failure:?}");
                None
            }
        }
    }

    /// Returns a path for a data directory, without creating it.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn make_read_only(&self) {
        let done = Command::new("mount").args(["-o", "remount,ro"]).arg(self.dir.path()).status();
        assert!(done.expect("mount runs").success());
    }

    /// Fills the file system until `left_bytes` are free, without overshooting. Space that a node frees meanwhile
    /// stays free.
    pub fn fill(&self, left_bytes: u64) {
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.filler_path())
            .expect("cannot open the filler file");
        let mut usable_bytes = self.free_bytes();
        for size in WRITE_SIZES {
            let zeros = vec![0; size];
            // To fill it completely, write until an error occurs.
            while left_bytes == 0 || usable_bytes.min(self.free_bytes()) >= left_bytes + size as u64 {
                if file.write_all(&zeros).is_err() {
                    break;
                }
                usable_bytes = usable_bytes.saturating_sub(size as u64);
            }
        }
    }

    fn free_bytes(&self) -> u64 {
        let space = rustix::fs::statvfs(self.dir.path()).expect("statvfs failed");
        space.f_bavail * space.f_frsize
    }

    /// Frees the space that `fill` used.
    pub fn empty(&self) {
        File::create(self.filler_path()).expect("cannot open the filler file");
    }

    fn filler_path(&self) -> PathBuf {
        self.dir.path().join("filling")
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // A lazy unmount does not wait for processes left by a failed test.
        let _ = Command::new("umount").arg("-l").arg(self.dir.path()).status();
    }
}
