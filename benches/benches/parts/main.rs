//! Microbenchmarks of the hot paths of puts, gets and transactions, without sockets, replication or disk syncs.
//!
//! | group | part |
//! | --- | --- |
//! | `codec` | the memcomparable codec of keys, records of transactions |
//! | `write path` | a raft worker that checks and proposes, an apply worker that applies |
//! | `mvcc` | gets and scans over versions |
//! | `latches` | per-key serialisation of read-modify-writes |
//! | `routing` | the leader's read registry, the scheduler's regions by key |
//!
//! `make bench ARGS="mvcc"` measures. `make test-all SUBJECT=parts` runs each once, to catch those that no longer work.

use std::time::Duration;

use criterion::{Criterion, criterion_group, criterion_main};

mod codec;
mod latches;
mod mvcc;
mod routing;
mod write_path;

/// The same allocator as in the binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(20).measurement_time(Duration::from_secs(2));
    targets = codec::benches, write_path::benches, mvcc::benches, latches::benches, routing::benches
}
criterion_main!(benches);
