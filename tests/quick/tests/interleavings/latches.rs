//! Latches: one holder for each key, and no request waits for ever.

use bytes::Bytes;
use shuttle::future::block_on;
use shuttle::sync::atomic::{AtomicBool, Ordering};
use shuttle::thread;

use crate::kv::storage::latches::Latches;
use crate::{in_any_order, poll_once};

#[test]
fn a_latch_has_one_holder_and_every_request_gets_it() {
    in_any_order(|| {
        let latches = Latches::new();
        let is_held = [const { AtomicBool::new(false) }; 3];

        let acquire =
            |keys: [usize; 2]| latches.acquire(keys.map(|key| Bytes::from(key.to_string())));
        let hold = |keys: [usize; 2]| {
            for key in keys {
                assert!(!is_held[key].swap(true, Ordering::SeqCst), "{key} has two holders");
            }
            for key in keys {
                is_held[key].store(false, Ordering::SeqCst);
            }
        };

        thread::scope(|scope| {
            for keys in [[0, 1], [1, 2], [2, 0]] {
                let acquire = &acquire;
                let hold = &hold;
                scope.spawn(move || {
                    let latch = block_on(acquire(keys));
                    hold(keys);
                    drop(latch);
                });
            }

            // This request is cancelled, possibly just as it gets the latch.
            if let Some(_latch) = poll_once(acquire([0, 2])) {
                hold([0, 2]);
            }
        });

        assert_eq!(latches.key_count(), 0);
    });
}
