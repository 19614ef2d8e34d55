//! The thread pool for long reads: every read is answered, even when the pool stops.

use shuttle::future::block_on;
use shuttle::thread;

use crate::in_any_order;
use crate::kv::error::{Error, Result};
use crate::kv::storage::read_pool::{ReadJob, ReadPool};

/// How many slices are left of a read.
struct Slices(usize);

impl ReadJob for Slices {
    type Output = ();

    fn run_slice(&mut self) -> Result<Option<()>> {
        self.0 -= 1;
        Ok((self.0 == 0).then_some(()))
    }
}

#[test]
fn every_read_is_done_or_refused_while_the_pool_stops() {
    in_any_order(|| {
        let pool = ReadPool::start(1, 1);

        thread::scope(|scope| {
            for slices in [1, 2] {
                let pool = &pool;
                scope.spawn(move || {
                    let done = block_on(pool.run(Slices(slices)));
                    assert!(matches!(done, Ok(()) | Err(Error::Stopping)), "{done:?}");
                });
            }

            pool.stop();
        });
    });
}

#[test]
fn every_read_is_done_by_some_thread() {
    in_any_order(|| {
        let pool = ReadPool::start(2, 2);
        thread::scope(|scope| {
            let other = scope.spawn(|| block_on(pool.run(Slices(2))));
            block_on(pool.run(Slices(1))).expect("the pool goes on");
            other.join().expect("it ends").expect("the pool goes on");
        });
        pool.stop();
    });
}
