//! Races between compare-and-swap, `for_cas` writes, and clients that disconnect midway. The writer is driven by hand,
//! so the state between any two steps can be inspected.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use super::*;
use crate::error::Refusal;
use crate::storage::local::ManualWriter;
use crate::storage::tests::deposed::Deposed;

fn world_with_manual_writer() -> (World, ManualWriter) {
    let version = ApiVersion::V1;
    let engine = Arc::new(MemoryEngine::new());
    let regions = World::regions(version);
    let (storage, writer) = LocalStorage::with_manual_writer(engine.clone(), regions, 4_096);
    (World::over(version, RawLimits::default(), engine, storage), writer)
}

fn poll<F: Future>(future: std::pin::Pin<&mut F>) -> Option<F::Output> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

fn cas(expected: Option<&'static str>, to: &'static str) -> CompareAndSwap {
    CompareAndSwap {
        key: "k".into(),
        expected: expected.map(Bytes::from),
        swap: Swap::Put { value: to.into(), ttl_seconds: 0 },
    }
}

fn put(value: &'static str) -> Vec<Put> {
    vec![Put { key: "k".into(), value: value.into(), ttl_seconds: 0 }]
}

#[test]
fn of_two_swaps_that_expect_the_same_value_one_fails_and_sees_the_other() {
    let (world, mut writer) = world_with_manual_writer();
    let context = world.context(2);
    let mut one = pin!(world.raw.compare_and_swap(&context, "", cas(None, "one"), world.permit()));
    let mut two = pin!(world.raw.compare_and_swap(&context, "", cas(None, "two"), world.permit()));
    assert!(poll(one.as_mut()).is_none(), "its write waits for the disk");
    assert!(poll(two.as_mut()).is_none(), "it waits for the latch");
    assert!(writer.flush());
    assert!(poll(one.as_mut()).expect("answered").expect("no error").succeeded);
    let two = poll(two.as_mut()).expect("the latch is free").expect("no error");
    assert_eq!(two, SwapResult { succeeded: false, previous: Some("one".into()) });
}

#[test]
fn a_client_that_hangs_up_does_not_let_the_next_swap_read_past_its_write() {
    let (world, mut writer) = world_with_manual_writer();
    let context = world.context(2);
    {
        let mut gone =
            pin!(world.raw.compare_and_swap(&context, "", cas(None, "gone"), world.permit()));
        assert!(poll(gone.as_mut()).is_none(), "its write waits for the disk");
    }

    let mut next =
        pin!(world.raw.compare_and_swap(&context, "", cas(None, "next"), world.permit()));
    assert!(poll(next.as_mut()).is_none(), "the abandoned write keeps its latch");

    assert!(writer.flush());
    let next = poll(next.as_mut()).expect("the latch is free").expect("no error");
    assert_eq!(next, SwapResult { succeeded: false, previous: Some("gone".into()) });
}

#[test]
fn a_for_cas_write_waits_for_a_swap_and_a_plain_one_does_not() {
    let (world, mut writer) = world_with_manual_writer();
    let context = world.context(2);

    let mut swap =
        pin!(world.raw.compare_and_swap(&context, "", cas(None, "swap"), world.permit()));
    assert!(poll(swap.as_mut()).is_none());
    let permit = world.permit();
    let mut for_cas =
        pin!(world.raw.put(&context, "", put("for_cas"), WriteOrdering::ForCas, permit));
    let permit = world.permit();
    let mut plain = pin!(world.raw.put(&context, "", put("plain"), WriteOrdering::Plain, permit));
    assert!(poll(for_cas.as_mut()).is_none() && poll(plain.as_mut()).is_none());

    assert!(writer.flush());
    assert_eq!(world.storage.write_count(), 2, "the swap and the plain one");
    assert!(poll(swap.as_mut()).expect("answered").expect("no error").succeeded);
    poll(plain.as_mut()).expect("answered").expect("no error");
    assert!(poll(for_cas.as_mut()).is_none(), "it has only now the latch");

    assert!(writer.flush());
    poll(for_cas.as_mut()).expect("answered").expect("no error");
    assert_eq!(
        block_on(world.raw.get(&context, "", b"k")).expect("read").as_deref(),
        Some(&b"for_cas"[..])
    );
}

#[test]
fn a_swap_that_writes_nothing_releases_its_latch_and_permit() {
    let (world, mut writer) = world_with_manual_writer();
    let context = world.context(2);
    let failed = world.raw.compare_and_swap(&context, "", cas(Some("x"), "y"), world.permit());
    let failed = poll(pin!(failed)).expect("it writes nothing").expect("no error");
    assert_eq!(failed, SwapResult { succeeded: false, previous: None });
    assert_eq!(world.raw.latches.key_count(), 0);
    assert!(!writer.flush());
}

#[test]
fn a_swap_that_read_before_a_leader_change_writes_nothing() {
    let (world, mut writer) = world_with_manual_writer();
    let context = world.context(2);
    let clock = Arc::new(world.clock.clone());
    let storage = Arc::new(Deposed(world.storage.clone()));
    let raw = RawStore::new(storage, world.version, clock, RawLimits::default());
    for swap in [cas(None, "new"), CompareAndSwap { swap: Swap::Delete, ..cas(None, "") }] {
        let mut swap = Box::pin(raw.compare_and_swap(&context, "", swap, world.permit()));
        let refused = poll(swap.as_mut()).expect("it is not on its way").expect_err("stale");
        assert!(matches!(refused, crate::Error::Refused(Refusal::StaleCommand)), "{refused}");
    }
    assert!(!writer.flush());
    raw.stop();
}

#[test]
fn swaps_of_many_threads_count_without_a_gap() {
    const THREADS: usize = 4;
    const SWAPS: usize = 100;
    let world = World::new(ApiVersion::V2, RawLimits::default());
    let context = world.context_for("k");

    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                let mut done = 0;
                let mut believed: Option<Bytes> = None;
                while done < SWAPS {
                    let text = believed.as_deref().map_or("0".into(), String::from_utf8_lossy);
                    let next = text.parse::<usize>().expect("a number") + 1;

                    let request = CompareAndSwap {
                        key: world.key("k"),
                        expected: believed,
                        swap: Swap::Put { value: next.to_string().into(), ttl_seconds: 0 },
                    };
                    let swap = world.raw.compare_and_swap(&context, "", request, world.permit());
                    let swapped = block_on(swap).expect("no error");

                    done += usize::from(swapped.succeeded);
                    believed = if swapped.succeeded {
                        Some(next.to_string().into())
                    } else {
                        swapped.previous
                    };
                }
            });
        }
    });

    let value = block_on(world.raw.get(&context, "", &world.key("k"))).expect("read");
    assert_eq!(value, Some((THREADS * SWAPS).to_string().into()));
}
