//! The locks of faulty and hostile clients: they decide no other transaction, and can always be resolved.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;

use super::collecting::{LocalStatusClient, free_up_to, part_of};
use super::*;
use crate::mvcc::tests::drawing::locks;
use crate::txn::commands::pessimistic_lock::LockMode;
use crate::txn::resolver::LockResolver;

const KEYS: [&str; 3] = ["a", "b", "c"];

fn resolve_for_collection(world: &mut World) {
    let here = LocalStatusClient(world.store.clone());
    free_up_to(world, 50, here).unwrap();
}

/// The first lock in a region must not decide the outcome of all locks with its start timestamp.
#[test]
fn collection_decides_each_lock_by_its_own_primary_key() {
    for (committed, abandoned) in [("a", "b"), ("b", "a")] {
        let mut world = World::new();
        for (primary, user) in [("p", "p"), ("p", committed), ("q", "q"), ("q", abandoned)] {
            world.write(part_of(primary, user, 10, CommitMode::TwoPhase)).unwrap();
        }
        world.write(commit("p", 10, 20)).unwrap();
        resolve_for_collection(&mut world);
        let found = [committed, abandoned].map(|user| world.get(user, 60).unwrap().is_some());
        assert_eq!(found, [true, false]);
    }
}

/// A lock that rejected every attempt to commit it would stop garbage collection in the whole cluster.
#[test]
fn a_lock_that_has_promised_more_than_its_primary_key_commits_as_promised() {
    let mut world = World::new();
    world.write(put("a", 10, CommitMode::TwoPhase)).unwrap();
    let secondary = part_of("a", "b", 10, CommitMode::TwoPhase);
    world.write(Prewrite { min_commit_ts: Ts::from(70), ..secondary }).unwrap();
    world.write(commit("a", 10, 20)).unwrap();
    resolve_for_collection(&mut world);
    assert_eq!([69, 70].map(|ts| world.get("b", ts).unwrap().is_some()), [false, true]);
}

#[test]
fn locks_whose_keys_are_too_long_for_one_log_entry_are_resolved_one_by_one() {
    let mut world = World::new();
    for number in 0..70 {
        let mutations =
            vec![Mutation::new(Key::from_user_key(&vec![number; 60_000]), MutationOp::Delete)];
        world.write(Prewrite { mutations, ..put("p", 10, CommitMode::TwoPhase) }).unwrap();
    }
    resolve_for_collection(&mut world);
}

/// A command of any kind. There are so few keys and timestamps that they collide all the time.
#[derive(Clone, Debug)]
struct Step {
    kind: u8,
    keys: [&'static str; 3],
    start_ts: u64,
    times: [u64; 2],
    flags: [bool; 4],
    change: MutationOp,
}

fn any_step() -> impl Strategy<Value = Step> {
    let keys = prop::array::uniform3(select(&KEYS[..]));
    let times = prop::array::uniform2(prop_oneof![1 => Just(0), 3 => 2..9_u64]);
    let long = MutationOp::Put(vec![0; 300].into());
    let changes = select(vec![long, MutationOp::Delete, MutationOp::Lock, MutationOp::SharedLock]);
    (0..18_u8, keys, 2..5_u64, times, any::<[bool; 4]>(), changes).prop_map(
        |(kind, keys, start_ts, times, flags, change)| Step {
            kind,
            keys,
            start_ts,
            times,
            flags,
            change,
        },
    )
}

impl Step {
    /// Runs the command, which may well be refused.
    fn run(&self, world: &mut World) {
        let [user, primary, other] = self.keys;
        let [one, two] = self.times.map(Ts::from);
        let keys = vec![key(user)];
        let start_ts = Ts::from(self.start_ts);
        let flags = self.flags;
        let commit_ts = if flags == [true; 4] { Ts::MAX } else { one };
        let prewrite = |way| without_output(world.begin(self.prewrite(way)));
        let going = match self.kind {
            0..2 => prewrite(CommitMode::TwoPhase),
            2..6 => {
                prewrite(CommitMode::Async(vec![other.into(), KEYS[usize::from(flags[2])].into()]))
            }
            6 => prewrite(CommitMode::OnePhase),
            7 => prewrite(CommitMode::Pipelined { generation: 1 + one.get() }),
            8..10 => without_output(world.begin(PessimisticLock {
                primary: primary.into(),
                min_commit_ts: two,
                force: flags[0],
                mode: if flags[1] { LockMode::SHARED } else { LockMode::Exclusive },
                ..lock(user, self.start_ts, one.get())
            })),
            10..14 => without_output(world.begin(Commit { keys, start_ts, commit_ts })),
            14 => world.begin(ResolveLockLite { keys, start_ts, commit_ts }),
            15 => without_output(world.begin(TxnHeartBeat {
                primary: key(user),
                start_ts,
                ..heart_beat(one)
            })),
            16 => without_output(world.begin(CheckSecondaryLocks { keys, start_ts })),
            _ => without_output(world.begin(CheckTxnStatus {
                caller_start_ts: one,
                current_ts: if two == Ts::ZERO { Ts::MAX } else { two },
                rollback_if_not_exist: flags[0],
                force_sync_commit: flags[1],
                resolving_pessimistic_lock: flags[2],
                verify_is_primary: flags[3],
                ..status_of(user, self.start_ts)
            })),
        };
        world.scheduler.answer(1);
        let _ = world.finish(going);
    }

    fn prewrite(&self, way: CommitMode) -> Prewrite {
        let [user, primary, _] = self.keys;
        let mut mutation = Mutation::new(key(user), self.change.clone());
        if self.flags[0] {
            mutation.pessimistic_action = PessimisticAction::DoPessimisticCheck;
        }
        Prewrite {
            mutations: vec![mutation],
            for_update_ts: Ts::from(if self.flags[1] { self.times[0] } else { 0 }),
            min_commit_ts: Ts::from(self.times[1]),
            ..part_of(primary, user, self.start_ts, way)
        }
    }
}

/// Resolves all locks as a client would have it done, long after they have expired.
fn resolve_for_a_client(world: &mut World) {
    let here = LocalStatusClient(world.store.clone());
    let going = begin(async move {
        LockResolver::new(&here.0, &here).resolve_region(&context(), |_| true).await
    });
    world.scheduler.answer(Ts::compose(60_000, 0).get());
    world.finish(going).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn no_commands_leave_a_lock_that_cannot_be_resolved(steps in vec(any_step(), 1..30), collects: bool) {
        let mut world = World::new();
        for step in &steps {
            step.run(&mut world);
        }
        if collects { resolve_for_collection(&mut world) } else { resolve_for_a_client(&mut world) }
        prop_assert_eq!(locks(&*world.engine), []);
        for user in KEYS {
            world.get(user, 60).unwrap();
        }
    }
}
