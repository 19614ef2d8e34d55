//! The scenario that [`main`](super::main) runs, with checks at each step.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;

use super::{MEMBERS, Member, Network, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of polls after which a wait fails.
const POLLS_MAX: u32 = 3_000;
/// How many times a put is tried before the scenario fails.
const PUT_ATTEMPTS_MAX: u32 = 60;

/// The running members and their expected contents.
struct Scenario {
    directory: PathBuf,
    network: Arc<Network>,
    members: BTreeMap<u64, Member>,
    /// The expected contents of every map.
    expected: BTreeMap<String, String>,
}

impl Scenario {
    fn member_directory(&self, id: u64) -> PathBuf {
        self.directory.join(format!("member-{id}"))
    }

    fn start(&mut self, id: u64) {
        let member = Member::start(id, &self.member_directory(id), &self.network);
        self.members.insert(id, member);
    }

    fn kill(&mut self, id: u64) {
        self.network.inboxes.lock().remove(&id);
        self.members.remove(&id).expect("the member is running").kill();
    }

    /// Polls until `condition` holds for every member. Panics on a timeout or a member's error.
    fn wait_until(&self, description: &str, condition: impl Fn(&Member) -> bool) {
        for member in self.members.values() {
            let mut polls = 0;
            while !condition(member) {
                polls += 1;
                assert!(
                    polls < POLLS_MAX,
                    "member {}: timed out waiting until {description}",
                    member.id
                );
                let error = member.errors.recv_timeout(POLL_INTERVAL);
                assert!(matches!(error, Err(RecvTimeoutError::Timeout)), "{error:?}");
            }
        }
    }

    /// Waits until every running member follows a running leader.
    fn wait_for_leader(&self) -> u64 {
        let leader_of = |member: &Member| member.status.leader.load(Ordering::Relaxed);
        let has_running_leader = |member: &Member| self.members.contains_key(&leader_of(member));
        self.wait_until("it follows a running leader", has_running_leader);
        let leader = leader_of(self.members.values().next().expect("a member is running"));
        println!("member {leader} leads");
        leader
    }

    /// Puts through each member in turn. These puts are idempotent, so one with an unknown outcome is retried.
    fn put(&mut self, numbers: std::ops::Range<u64>) {
        for number in numbers.clone() {
            let key = format!("key-{number:03}");
            let value = format!("value-{number}");
            let index =
                usize::try_from(number).expect("the number fits a usize") % self.members.len();
            let member = self.members.values().nth(index).expect("the index is in range");

            let is_done = (0..PUT_ATTEMPTS_MAX).any(|_| member.store.put(&key, &value).is_ok());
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

/// Takes three members through a failover, a catch-up by snapshot, a full restart, and a start on a corrupted log.
pub(super) fn run() -> Result<()> {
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

    // The two remaining members are a majority, so they elect a leader and accept puts.
    scenario.kill(leader);
    println!("member {leader} is killed");
    let new_leader = scenario.wait_for_leader();
    assert_ne!(new_leader, leader);
    scenario.put(10..70);

    // By now the others have truncated the entries that the dead member lacks.
    scenario.start(leader);
    scenario.check_maps();
    let received = scenario.members[&leader].status.snapshots_received.load(Ordering::Relaxed);
    assert!(received > 0, "the old leader should have received a snapshot");
    println!("member {leader} is back and has caught up by a snapshot");

    // After a full restart, the data can only come from the disks.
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

    // A corrupted log must be reported, not treated as empty.
    scenario.kill(1);
    fs::write(scenario.member_directory(1).join("log"), "this was never a log")?;
    scenario.start(1);
    let error = scenario.members[&1].errors.recv_timeout(POLL_INTERVAL * POLLS_MAX)?;
    assert!(error.to_string().contains("corrupted"), "{error}");
    println!("member 1 refuses a corrupted log and says so on its error channel");

    for id in MEMBERS {
        scenario.kill(id);
    }
    println!("kvstore: every step was checked");
    Ok(())
}
