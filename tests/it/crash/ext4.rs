//! A real ext4 on a loop device, whose power a test can cut.
//!
//! Unlike `support::power`, it also loses directory changes and overwritten blocks. It does not
//! model a drive's write cache.

use std::ffi::{c_int, c_uint, c_ulong};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use kvs_runtime::clock::Clock;
use rand::RngExt;

use crate::support::netns::run;
use crate::support::{SOON, ensure, eventually};

const EXT4_IOC_SHUTDOWN: c_ulong = 0x8004_587D;
const EXT4_GOING_FLAGS_NOLOGFLUSH: u32 = 2;
const SYNC_FILE_RANGE_WRITE_AND_WAIT: c_uint = 7;
const PAGE_BYTES: i64 = 4096;

unsafe extern "C" {
    fn ioctl(descriptor: c_int, request: c_ulong, ...) -> c_int;
    safe fn sync_file_range(descriptor: c_int, offset: i64, bytes: i64, flags: c_uint) -> c_int;
}

/// Unmounted on drop.
pub struct Ext4 {
    image: PathBuf,
    pub root: PathBuf,
}

impl Ext4 {
    /// Creates and mounts a file system in `dir`, which requires root.
    pub fn new(dir: &Path) -> Result<Self, String> {
        let disk = Self { image: dir.join("image"), root: dir.join("disk") };
        run(Command::new("mkfs.ext4").arg("-q").arg(&disk.image).arg("8G"), "")?;
        disk.mount()?;
        Ok(disk)
    }

    /// Shuts the file system down without flushing its data or its journal, and mounts it again.
    pub async fn lose_power(&self) {
        let root = File::open(&self.root).expect("it is mounted");
        let outer = self.image.metadata().expect("the image").dev();
        assert_ne!(root.metadata().expect("its root").dev(), outer, "this is the machine's disk");
        let flags = EXT4_GOING_FLAGS_NOLOGFLUSH;
        // SAFETY: this request only reads one `u32` through the pointer.
        let status = unsafe { ioctl(root.as_raw_fd(), EXT4_IOC_SHUTDOWN, &raw const flags) };
        assert_eq!(status, 0, "{}", io::Error::last_os_error());
        drop(root);
        // A process that another test is spawning may briefly hold a copy of the descriptor.
        eventually(SOON, "it is unmounted", async || {
            run(Command::new("umount").arg(&self.root), "")
        })
        .await;
        // A mount namespace that another test has made meanwhile has a copy of the mount. While any
        // copy exists, `mount` reuses the dead file system. Removing the directory detaches them all.
        fs::remove_dir(&self.root).expect("it is no longer a mount point");
        eventually(SOON, "the loop device is released", async || {
            let devices = run(Command::new("losetup").arg("--associated").arg(&self.image), "")?;
            ensure(devices.is_empty(), || devices.clone())
        })
        .await;
        self.mount().expect("it is mounted again");
    }

    fn mount(&self) -> Result<(), String> {
        fs::create_dir(&self.root).expect("a directory");
        run(Command::new("mount").args(["-o", "loop"]).args([&self.image, &self.root]), "")
            .map(drop)
    }
}

impl Drop for Ext4 {
    fn drop(&mut self) {
        // It may never have been mounted.
        let _ = run(Command::new("umount").arg("-l").arg(&self.root), "");
    }
}

/// Writes a random half of a file's unsynced pages to the disk, as the kernel may at any time.
pub fn write_back_some_pages(path: &Path) {
    let file = File::open(path).expect("a file");
    let length = i64::try_from(file.metadata().expect("its length").len()).expect("it fits");
    let mut rng = Clock::system().rng();
    for page in 0..=length / PAGE_BYTES {
        if rng.random() {
            let flags = SYNC_FILE_RANGE_WRITE_AND_WAIT;
            assert_eq!(sync_file_range(file.as_raw_fd(), page * PAGE_BYTES, PAGE_BYTES, flags), 0);
        }
    }
}
