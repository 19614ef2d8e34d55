//! The `skerry` binary. All commands are in [`skerry_cli`].

use std::process::ExitCode;

/// A write makes a few dozen small allocations on one thread and frees most of them on another. With the system
/// allocator, that takes a fifth of the write's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    skerry_cli::main()
}
