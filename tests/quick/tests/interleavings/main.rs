//! Tests the state that threads share under thousands of interleavings.
//!
//! The locks, condition variables, atomics and threads here come from the crate `shuttle`: it runs one thread at a
//! time, and picks the next before each of these operations. `tests/quick/build.rs` rewrites production files to use
//! them, and each is included in a module that otherwise re-exports its crate.
//!
//! A test starts two to four threads and asserts an invariant. It runs under the same schedules every time: some
//! random, and some with few context switches, which is enough to expose most bugs. Deadlocks are detected
//! automatically. `docs/internals/testing.md` explains how to replay a failed schedule.
//!
//! What is not found here: bugs that need a memory ordering weaker than `SeqCst`, the only one `shuttle` models, and
//! races between operations that it does not intercept, such as those of a `DashMap`.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use shuttle::scheduler::{PctScheduler, RandomScheduler, ReplayScheduler};
use shuttle::{Config, Runner};
use skerry_tests::{number_from_environment, text_from_environment};

mod concurrency;
mod disk_space;
mod horizon;
mod inbox;
mod latches;
mod local_reader;
mod lock_waits;
mod permits;
mod read_pool;
mod safe_points;
mod sync;

/// The default number of schedules of each of the two kinds.
const ORDERS: u64 = 2_000;
/// Any seed would do.
const SEED: u64 = 1;
/// The bug depth for PCT scheduling: how many ordering constraints a bug may need.
const DEPTH: usize = 3;

/// Includes a rewritten production file.
macro_rules! production {
    ($path:literal) => {
        include!(concat!(env!("OUT_DIR"), "/", $path));
    };
}

/// The real crate, with some modules replaced.
#[allow(dead_code, unreachable_pub, reason = "production uses and shows more of them")]
mod raftstore {
    pub use skerry_raftstore::*;

    pub mod shared {
        pub use skerry_raftstore::shared::*;

        pub mod disk_space {
            production!("raftstore/src/shared/disk_space.rs");
        }
        pub mod local_reader {
            production!("raftstore/src/shared/local_reader.rs");
        }
    }

    pub mod store {
        pub mod inbox {
            production!("raftstore/src/store/inbox.rs");
        }
        pub mod run_queue {
            production!("raftstore/src/store/run_queue.rs");
        }
    }
}

/// The real module, with the threads of `shuttle`.
mod time {
    pub(crate) use skerry_base::time::*;

    /// A panic in any thread fails the test.
    pub(crate) fn spawn<F, T>(_name: &str, body: F) -> shuttle::thread::JoinHandle<T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        shuttle::thread::spawn(body)
    }
}

/// Production files, rewritten to use the primitives of `shuttle`.
#[allow(dead_code, unreachable_pub, reason = "production uses and shows more of them")]
mod kv {
    pub use skerry_storage::*;

    pub mod storage {
        pub use skerry_storage::storage::{fair_queue, stages};

        pub use self::latches::Latches;

        pub mod latches {
            production!("kv/storage/src/storage/latches.rs");
        }
        pub mod permits {
            production!("kv/storage/src/storage/permits.rs");
        }
        pub mod read_pool {
            production!("kv/storage/src/storage/read_pool.rs");
        }
        pub mod future {
            production!("kv/storage/src/storage/future.rs");
        }
    }

    pub mod txn {
        pub use skerry_storage::txn::*;

        pub mod timestamps {
            pub mod safe_points {
                production!("kv/storage/src/txn/timestamps/safe_points.rs");
            }
            pub mod concurrency {
                production!("kv/storage/src/txn/timestamps/concurrency.rs");
            }
            pub mod horizon {
                production!("kv/storage/src/txn/timestamps/horizon.rs");
            }
        }
        pub mod lock_waits {
            production!("kv/storage/src/txn/lock_waits.rs");
        }
    }
}

/// Runs a test under many schedules, or under the one that `SCHEDULE` names.
fn in_any_order(scenario: impl Fn() + Send + Sync + 'static) {
    let mut config = Config::new();
    // Otherwise `shuttle` warns that it treats all memory orderings as `SeqCst`.
    config.silence_warnings = true;

    if let Some(schedule) = text_from_environment("SCHEDULE") {
        Runner::new(ReplayScheduler::new_from_encoded(&schedule), config).run(scenario);
        return;
    }

    let orders = number_from_environment("SCHEDULES").unwrap_or(ORDERS);
    let orders = usize::try_from(orders).expect("they are counted one by one");
    let scenario = Arc::new(scenario);
    let same = scenario.clone();
    Runner::new(RandomScheduler::new_from_seed(SEED, orders), config.clone()).run(move || same());
    Runner::new(PctScheduler::new_from_seed(SEED, DEPTH, orders), config).run(move || scenario());
}

/// Polls a future once and returns its output if it is ready. It is then dropped while other threads run.
fn poll_once<F: Future>(wait: F) -> Option<F::Output> {
    let mut wait = pin!(wait);
    let polled = wait.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    shuttle::thread::yield_now();
    match polled {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
