//! Gives the simulator the allocator of the binary, which is much faster than that of the system.
//!
//! This needs a library of its own. Test crates are not optimised, and `skerry-sim` is also linked into benchmarks that
//! choose their allocator themselves.

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
