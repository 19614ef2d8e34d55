//! The scenario that [`main`](super::main) runs, with checks at each step.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;

use super::{MEMBERS, Member, Network, Result};

/// The polling interval and, below, the number of polls before a wait fails.
const PAUSE: Duration = Duration::from_millis(20);
const POLLS_MAX: u32 = 3_000;

struct Scenario {
    directory: PathBuf,
    network: Arc<Network>,
    members: BTreeMap<u64, Member>,
    /// The expected contents of every map.
    expected: BTreeMap<String, String>,
}

impl Scenario {
    fn home(&self, id: u64) -> PathBuf {
        self.directory.join(format!("member-{id}"))
    }

    fn start(&mut self, id: u64) {
        let member = Member::start(id, &self.home(id), &self.network);
        self.members.insert(id, member);
    }

    fn kill(&mut self, id: u64) {
        self.network.inboxes.lock().remove(&id);
        self.members.remove(&id).expect("it runs").kill();
    }

    /// Polls until `holds` is true for every member. Panics on a timeout or a member's error.
    fn wait_until(&self, what: &str, holds: impl Fn(&Member) -> bool) {
        for member in self.members.values() {
            let mut polls = 0;
            while !holds(member) {
                polls += 1;
                assert!(polls < POLLS_MAX, "member {}: not true in time: {what}", member.id);
                let error = member.errors.recv_timeout(PAUSE);
                assert!(matches!(error, Err(RecvTimeoutError::Timeout)), "{error:?}");
            }
        }
    }

    /// Waits until every running member follows a running leader.
    fn wait_for_leader(&self) -> u64 {
        let leader_of = |member: &Member| member.status.leader.load(Ordering::Relaxed);
        let is_alive = |member: &Member| self.members.contains_key(&leader_of(member));
        self.wait_until("it follows a living leader", is_alive);
        let leader = leader_of(self.members.values().next().expect("some run"));
        println!("member {leader} leads");
        leader
    }

    /// Puts through each member in turn. These puts are idempotent, so one with an unknown outcome is retried.
    fn put(&mut self, numbers: std::ops::Range<u64>) {
        for number in numbers.clone() {
            let key = format!("key-{number:03}");
            let value = format!("value-{number}");
            let turn = usize::try_from(number).expect("a small number") % self.members.len();
            let member = self.members.values().nth(turn).expect("so many run");
            let is_done = (0..60).any(|_| member.store.put(&key, &value).is_ok());
            assert!(is_done, "{key} could not be put through member {}", member.id);
            assert_eq!(member.store.get(&key).as_ref(), Some(&value));
            self.expected.insert(key, value);
        }
        println!("put keys {numbers:?} through members {:?}", self.members.keys());
    }

    /// Waits until every running member has exactly the expected pairs.
    fn check_maps(&self) {
        self.wait_until("its map is complete", |member| {
            member.store.shared.lock().map == self.expected
        });
        println!("{} keys on members {:?}", self.expected.len(), self.members.keys());
    }
}

/// Elect, put, kill the leader, put, bring it back by a snapshot, stop all, start all, refuse a corrupted file.
pub(super) fn tell() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut scenario = Scenario {
        directory: directory.path().to_path_buf(),
        network: Arc::default(),
        members: BTreeMap::new(),
        expected: BTreeMap::new(),
    };
    for id in MEMBERS {
        scenario.start(id);
    }
    let leader = scenario.wait_for_leader();
    scenario.put(0..10);
    scenario.check_maps();
    scenario.kill(leader);
    println!("member {leader} is killed");
    let heir = scenario.wait_for_leader();
    assert_ne!(heir, leader);
    scenario.put(10..70);
    // By now the others have truncated the entries that the dead member lacks.
    scenario.start(leader);
    scenario.check_maps();
    let received = scenario.members[&leader].status.snapshots_received.load(Ordering::Relaxed);
    assert!(received > 0, "it could only catch up by a snapshot");
    println!("member {leader} is back and has caught up by a snapshot");
    for id in MEMBERS {
        scenario.kill(id);
    }
    println!("all members are stopped");
    for id in MEMBERS {
        scenario.start(id);
    }
    scenario.wait_for_leader();
    scenario.check_maps();
    println!("all members are started again, and nothing is lost");
    scenario.kill(1);
    fs::write(scenario.home(1).join("log"), "this was never a log")?;
    scenario.start(1);
    let error = scenario.members[&1].errors.recv_timeout(PAUSE * POLLS_MAX)?;
    assert!(error.to_string().contains("corrupted"), "{error}");
    println!("member 1 refuses a corrupted log and says so on its error channel");
    for id in MEMBERS {
        scenario.kill(id);
    }
    println!("kvstore: every step was checked");
    Ok(())
}
