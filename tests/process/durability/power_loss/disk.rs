//! A disk that can lose power: ext4 on a loop device whose image is an anonymous memory file.
//!
//! Sealing the image rejects all later writes, even in the middle of a sync. Data that is only in ext4's page
//! cache is then lost. The disk has no volatile cache of its own, so it keeps every write that reached it.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use tempfile::TempDir;

const IMAGE_BYTES: u64 = 1 << 30;
/// `noauto_da_alloc` disables the flush on rename, which would hide a missing sync. `discard` keeps the image
/// small.
const MOUNT_OPTIONS: &str = "loop,errors=remount-ro,noauto_da_alloc,discard,noinit_itable";

/// Unmounted on drop, which also frees the loop device.
pub struct Disk {
    image: Image,
    mount_point: TempDir,
}

impl Disk {
    /// Fails if this machine or user cannot mount an image.
    pub fn create() -> Result<Self, String> {
        let disk = Self { image: Image::new(), mount_point: TempDir::with_prefix("berth-power-").unwrap() };
        disk.image.0.set_len(IMAGE_BYTES).unwrap();
        run(Command::new("mkfs.ext4").args(["-q", "-J", "size=4"]).arg(disk.image.path()))?;
        disk.mount()?;
        Ok(disk)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.mount_point.path().join(name)
    }

    pub fn power_off(&self) {
        fs::write(self.path("unsynced"), "data").unwrap();
        fcntl_add_seals(&self.image.0, SealFlags::WRITE).unwrap();
    }

    /// Mounts a writable copy of the sealed image. Stop all processes that use the disk first.
    pub fn power_on(&mut self) {
        self.unmount().unwrap();
        let copy = Image::new();
        run(Command::new("cp").arg("--sparse=always").arg(self.image.path()).arg(copy.path())).unwrap();
        self.image = copy;
        self.mount().unwrap();
        // The sync of another file can commit this file's name, but not its data.
        let unsynced = fs::read(self.path("unsynced")).unwrap_or_default();
        assert_ne!(unsynced, b"data", "the power cut did not discard an unsynced write");
    }

    fn mount(&self) -> Result<(), String> {
        let args = ["-t", "ext4", "-o", MOUNT_OPTIONS, &self.image.path()];
        run(Command::new("mount").args(args).arg(self.mount_point.path()))
    }

    fn unmount(&self) -> Result<(), String> {
        run(Command::new("umount").arg("-l").arg(self.mount_point.path()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Fails if the disk was never mounted.
        let _ = self.unmount();
    }
}

struct Image(File);

impl Image {
    fn new() -> Self {
        Self(memfd_create("berth-disk", MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC).unwrap().into())
    }

    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        failure => Err(format!("{command:?} failed: {failure:?}")),
    }
}
