//! Small disks, to be filled: file systems in memory or in a file, which only root may mount.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use skerry_raftstore::engine::disk::DiskStats;

/// The size of each write of [`SmallDisk::fill`].
const CHUNK_BYTES: usize = 64 << 10;

/// A mounted file system, unmounted when dropped.
pub struct SmallDisk {
    path: PathBuf,
}

impl SmallDisk {
    /// Creates `path` and mounts a disk of a size such as `24m` there. Returns `None` if mounting is not allowed.
    pub fn mount(path: PathBuf, size: &str) -> Option<SmallDisk> {
        std::fs::create_dir(&path).expect("a directory below the temporary one can be made");
        let options = format!("size={size}");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "skerry-test"])
            .arg(&path)
            .output();
        let mounted = mounted.is_ok_and(|output| output.status.success());
        mounted.then_some(SmallDisk { path })
    }

    /// Like [`SmallDisk::mount`], with ext4 in a sparse file beside `path`. It cannot be resized.
    pub fn mount_ext4(path: PathBuf, size: &str) -> Option<SmallDisk> {
        // With direct I/O, the page cache does not hold the file as well.
        let script = r#"mkdir "$0" && truncate -s "$1" "$0.ext4" && mkfs.ext4 -q -m 0 "$0.ext4" &&
            mount -o loop,discard,noatime "$0.ext4" "$0" && losetup --direct-io=on "$(findmnt -no SOURCE "$0")""#;
        let status = Command::new("sh").args(["-c", script]).arg(&path).arg(size).status();
        status.is_ok_and(|status| status.success()).then_some(SmallDisk { path })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Resizes the disk, keeping its contents.
    pub fn resize(&self, size: &str) {
        let options = format!("remount,size={size}");
        // In a user namespace, the present options name a user that does not exist there.
        let status = Command::new("mount")
            .args(["--options-mode", "ignore", "-o", &options])
            .arg(&self.path)
            .status();
        assert!(status.is_ok_and(|status| status.success()), "a mounted disk can be resized");
    }

    /// Like [`SmallDisk::fill`], but leaves `percent` of the disk free.
    pub fn fill_leaving(&self, percent: u64) -> PathBuf {
        let path = self.path.join("filler");
        let DiskStats { capacity, free } = DiskStats::for_path(&self.path).expect("it is mounted");
        let bytes = free - capacity * percent / 100;
        std::fs::write(&path, vec![7; bytes as usize]).expect("it fits");
        path
    }

    /// Fills all free space with one file, as another program's log might, and returns its path.
    pub fn fill(&self) -> PathBuf {
        let path = self.path.join("filler");
        let mut file = File::create(&path).expect("a file");
        for size in [CHUNK_BYTES, 1] {
            while file.write_all(&vec![7; size]).is_ok() {}
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: a process that a failing test left behind may still hold a file.
        let _ = Command::new("umount").arg("--lazy").arg(&self.path).status();
    }
}
