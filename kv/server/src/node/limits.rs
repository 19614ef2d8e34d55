//! Operating system settings for this process.
//!
//! * Open files: the limit is raised to the maximum, and the engine is capped below it. An engine that runs out of file
//!   descriptors during a compaction stops all writes.
//! * Transparent huge pages are disabled. The allocator requests them, so touching a few bytes commits 2 MiB, and a
//!   store has dozens of threads that each allocate from their own segment.

use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors for everything but the data engine: connections, logs, the manifest and the raft log engine.
const RESERVED_FILES: u64 = 512;
/// The data engine may open this many files, however low the process's limit is.
const ENGINE_FILES_MIN: u64 = 64;
/// The highest limit that every macOS accepts.
const MACOS_OPEN_MAX: u64 = 10_240;
/// The memory size that is assumed if the operating system does not report one.
const DEFAULT_MEMORY_BYTES: u64 = 2 << 30;

/// Raises the soft limit to the hard limit, and returns the limit now in effect. On failure the old limit stays and
/// caps the engine.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // Only macOS has no hard limit. It refuses an unlimited soft one, and its default is 256.
    let current = limit.maximum.or(limit.current.map(|files| files.max(MACOS_OPEN_MAX)));
    // Setting it cannot make anything worse: on failure the old limit stays.
    let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the lower of the machine's memory and the limit of this process's control group, or 2 GiB if neither is
/// known.
pub fn memory_limit() -> u64 {
    read_memory_limit(Path::new("/")).unwrap_or(DEFAULT_MEMORY_BYTES)
}

/// Returns the lowest memory limit in the `proc` and `sys` file systems below `root`.
fn read_memory_limit(root: &Path) -> Option<u64> {
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut limits = Vec::new();

    // The first line is `MemTotal: N kB`.
    let total_kib =
        read("proc/meminfo").split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok());
    if let Some(kib) = total_kib {
        limits.push(kib << 10);
    }

    // Each line is `id:controllers:path`. The list of controllers is empty for cgroup v2.
    for line in read("proc/self/cgroup").lines() {
        let fields: Vec<&str> = line.splitn(3, ':').collect();
        let (mount, group, files) = match fields[..] {
            [_, "", group] => ("sys/fs/cgroup", group, &["memory.max", "memory.high"][..]),
            [_, "memory", group] => ("sys/fs/cgroup/memory", group, &["memory.limit_in_bytes"][..]),
            _ => continue,
        };

        // The limit may be set on a parent group. In a container, the process's group is mounted as the root.
        for ancestor in Path::new(group).ancestors() {
            for file in files {
                let contents = read(&format!("{mount}{}/{file}", ancestor.display()));
                if let Ok(bytes) = contents.trim().parse::<u64>() {
                    limits.push(bytes);
                }
            }
        }
    }
    limits.into_iter().min()
}

/// Disables transparent huge pages for this process and its children. Failure is ignored: it only costs memory.
pub fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Returns the engine's open file limit: the configured one, lowered to fit within the process's limit.
pub fn engine_open_files_max(process_limit: u64, configured_limit: u32) -> u32 {
    let available = process_limit.saturating_sub(RESERVED_FILES).max(ENGINE_FILES_MIN);
    configured_limit.min(u32::try_from(available).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_memory_limit_counts() {
        let root = tempfile::tempdir().unwrap();

        for (path, text, expected) in [
            ("proc/self/cgroup", "0::/a/b\n4:memory:/docker/1\n", None),
            ("proc/meminfo", "MemTotal:   8 kB\nMemFree: 1 kB\n", Some(8_192)),
            ("sys/fs/cgroup/a/b/memory.max", "max\n", Some(8_192)),
            ("sys/fs/cgroup/a/memory.max", "5000\n", Some(5_000)),
            ("sys/fs/cgroup/a/b/memory.high", "4000\n", Some(4_000)),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "3000\n", Some(3_000)),
        ] {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            assert_eq!(read_memory_limit(root.path()), expected);
        }
    }

    #[test]
    fn the_engine_stays_below_the_open_file_limit() {
        assert_eq!(engine_open_files_max(1_024, 10_000), 512);
        assert_eq!(engine_open_files_max(1_000_000, 10_000), 10_000);
        assert_eq!(engine_open_files_max(100, 10_000), 64);
        assert_eq!(engine_open_files_max(u64::MAX, u32::MAX), u32::MAX);
    }

    #[test]
    fn raising_the_limit_never_lowers_it() {
        let before = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        assert!(raise_open_files_limit() >= before);
    }
}
