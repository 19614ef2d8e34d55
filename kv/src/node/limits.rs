//! Operating system settings for this process.
//!
//! * Open files: the limit is raised to the maximum, and the engine is capped below it. An engine that runs out of file
//!   descriptors during a compaction stops all writes.
//! * Transparent huge pages are disabled. The allocator requests them, so touching a few bytes commits 2 MiB, and a
//!   store has dozens of threads that each allocate from their own segment.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Files for everything but the data engine: connections, logs, the manifest, the other engine.
const RESERVED_FILES: u64 = 512;
/// The engine's minimum, however low the limit is.
const ENGINE_FILES_MIN: u64 = 64;

/// Raises the soft limit to the hard limit, and returns the limit now in effect. On failure the old limit stays and
/// caps the engine.
pub fn raise_open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // Setting it cannot make anything worse: on failure the old limit stays.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Disables transparent huge pages for this process and its children. Failure is ignored: it only costs memory.
pub fn use_small_pages() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Returns the engine's open file limit, given the process limit `allowed` and the configured limit `wanted`.
pub fn engine_files(allowed: u64, wanted: u32) -> u32 {
    let room = allowed.saturating_sub(RESERVED_FILES).max(ENGINE_FILES_MIN);
    wanted.min(u32::try_from(room).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_stays_below_what_is_allowed() {
        assert_eq!(engine_files(1_024, 10_000), 512);
        assert_eq!(engine_files(1_000_000, 10_000), 10_000);
        assert_eq!(engine_files(100, 10_000), 64);
        assert_eq!(engine_files(u64::MAX, u32::MAX), u32::MAX);
    }

    #[test]
    fn raising_the_limit_never_lowers_it() {
        let before = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        assert!(raise_open_files() >= before);
    }
}
