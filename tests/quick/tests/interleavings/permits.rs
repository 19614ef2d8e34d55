//! Request permits: the limits are never exceeded, and every permit is returned.

use shuttle::future::block_on;
use shuttle::thread;

use crate::kv::storage::permits::Permits;
use crate::sync::Mutex;
use crate::{in_any_order, poll_once};

const COMMANDS_MAX: usize = 2;
const BYTES_MAX: usize = 10;

/// The capacity used by running requests.
#[derive(Default)]
struct Taken(Mutex<(usize, usize)>);

impl Taken {
    fn serve(&self, size: usize) {
        let mut taken = self.0.lock();
        *taken = (taken.0 + 1, taken.1 + size);
        assert!(taken.0 <= COMMANDS_MAX && taken.1 <= BYTES_MAX, "{:?}", *taken);
        drop(taken);
        let mut taken = self.0.lock();
        *taken = (taken.0 - 1, taken.1 - size);
    }
}

#[test]
fn permits_never_exceed_their_capacity_and_no_request_starves() {
    in_any_order(|| {
        let permits = Permits::new(COMMANDS_MAX, BYTES_MAX);
        let taken = Taken::default();

        thread::scope(|scope| {
            for size in [2, 3, BYTES_MAX] {
                let permits = &permits;
                let taken = &taken;
                scope.spawn(move || {
                    let _permit = block_on(permits.acquire(size));
                    taken.serve(size);
                });
            }

            // This request is cancelled, possibly just as it gets its permit.
            if let Some(_permit) = poll_once(permits.acquire(4)) {
                taken.serve(4);
            }
        });

        assert!(poll_once(permits.acquire(BYTES_MAX)).is_some(), "capacity was lost");
    });
}
