//! Shared timestamp requests to the scheduler: no caller gets a timestamp issued before its own call.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use shuttle::future::{block_on, yield_now};
use shuttle::sync::atomic::{AtomicU64, Ordering};
use shuttle::thread;
use skerry_proto::types::Ts;

use crate::kv::txn::timestamps::horizon::{TimestampSource, TsHorizon};
use crate::{in_any_order, poll_once};

/// The last timestamp that the scheduler has given.
#[derive(Default)]
struct Scheduler(AtomicU64);

impl Scheduler {
    fn give(&self) -> Ts {
        Ts::from(self.0.fetch_add(1, Ordering::SeqCst) + 1)
    }
}

impl TimestampSource for Scheduler {
    fn fetch_ts(&self) -> Pin<Box<dyn Future<Output = Ts> + Send + '_>> {
        Box::pin(async {
            let newest = self.give();
            yield_now().await;
            newest
        })
    }

    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }
}

#[test]
fn a_shared_timestamp_is_above_all_issued_before_its_request() {
    in_any_order(|| {
        let scheduler = Arc::new(Scheduler::default());
        let horizon = TsHorizon::new(scheduler.clone());

        thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    let before = scheduler.give();
                    let newest = block_on(horizon.fetch_ts());
                    assert!(newest > before, "{newest:?} is not above {before:?}");
                });
            }

            // This caller may be cancelled while its request is in flight.
            poll_once(horizon.fetch_ts());
        });
    });
}
