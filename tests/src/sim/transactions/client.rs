//! A transactional client: it finds regions, sends requests grouped by region, and handles responses.
//!
//! Like the client libraries it sends one request for all keys of a region, and to several regions in parallel. After a
//! region error or a timeout it retries with fresher routes. That is safe because every command may arrive twice.
//!
//! The transaction itself is in [`super::percolator`], lock resolution in [`super::resolve`], and the workloads in
//! [`super::workloads`].

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use skerry_backup::Repository;
use skerry_kv::mvcc::Key;
use skerry_kv::txn::Error;
use skerry_proto::types::Ts;
use skerry_raftstore::keys::region_key;
use skerry_raftstore::reply::Refusal;

use super::mailbox::{Address, Effect, Outbox, Response, Route, Slot};
use crate::checker::isolation::Transaction;
use crate::sim::chance::Chance;
use crate::sim::trace::{MILLISECOND, Moment};

/// State shared by all clients of a run.
#[derive(Default)]
pub(super) struct Shared {
    /// Everything they did.
    pub(super) history: RefCell<Vec<Transaction>>,
    /// Transactions whose clients died while running them.
    pub(super) dead: RefCell<BTreeSet<Ts>>,
    /// The history's logical clock.
    pub(super) now: Cell<u64>,
    /// The simulated time.
    pub(super) time: Cell<Moment>,
    /// Whether the shipped client reported each transaction as committed. Unknown outcomes are left out.
    pub(super) reported: RefCell<BTreeMap<Ts, bool>>,
    /// Whether new transactions begin.
    pub(super) is_busy: Cell<bool>,
    /// Versions below it may be gone.
    pub(super) safe_point: Cell<Ts>,
    /// The backups so far. They outlive the client that makes them.
    pub(super) repository: OnceCell<Repository>,
    /// The first violation that a client has seen.
    pub(super) wrong: RefCell<Option<String>>,
}

pub(super) struct Client {
    pub(super) number: usize,
    pub(super) chance: Chance,
    pub(super) outbox: Outbox,
    pub(super) shared: Rc<Shared>,
    /// The start timestamp of the running transaction. The world reads it when the client dies.
    pub(super) current: Rc<Cell<Ts>>,
    /// The number of transactions with a known outcome, across restarts.
    pub(super) ended: Rc<Cell<u64>>,
    /// Whether a transaction is between its first prewrite and its last commit.
    pub(super) is_committing: bool,
    /// A counter that makes values unique, across restarts.
    pub(super) values: Rc<Cell<u64>>,
    routes: BTreeMap<u64, Route>,
}

/// The outcome of a request for some keys.
pub(super) enum Outcome<T> {
    Answer(T),
    /// An error about keys.
    Error(Error),
    /// A region error, a timeout or no route: retry.
    Nothing,
}

impl Client {
    pub(super) fn new(
        number: usize,
        chance: Chance,
        outbox: Outbox,
        shared: Rc<Shared>,
        current: Rc<Cell<Ts>>,
        [ended, values]: [Rc<Cell<u64>>; 2],
    ) -> Client {
        let (is_committing, routes) = (false, BTreeMap::new());
        Client { number, chance, outbox, shared, current, ended, is_committing, values, routes }
    }

    pub(super) fn count(&self, what: &'static str) {
        self.outbox.push(Effect::Count(what));
    }

    pub(super) fn tell(&self, what: String) {
        self.outbox.push(Effect::Tell(what));
    }

    /// Reports a violation. Only the first is kept.
    pub(super) fn is_wrong(&self, what: String) {
        self.shared.wrong.borrow_mut().get_or_insert(what);
    }

    /// Whether a transaction's records may have been collected, so that responses about it cannot be checked.
    pub(super) fn may_be_forgotten(&self, start_ts: Ts) -> bool {
        start_ts <= self.shared.safe_point.get()
    }

    /// A short pause before something is tried again.
    pub(super) async fn back_off(&mut self) {
        let span = self.chance.between(3 * MILLISECOND, 60 * MILLISECOND);
        self.outbox.pause(span).await;
    }

    /// Sends one request for each region of the keys, and waits for all answers.
    pub(super) async fn round<T: 'static>(
        &mut self,
        keys: &[Key],
        send: impl Fn(&Outbox, &Address, Vec<Key>) -> Slot<Response<T>>,
    ) -> Vec<(Vec<Key>, Outcome<T>)> {
        let (groups, mut came) = self.groups(keys).await;
        let mut sent = Vec::new();
        for (to, keys) in groups {
            sent.push((to.region, keys.clone(), send(&self.outbox, &to, keys)));
        }
        for (region, keys, slot) in sent {
            let heard = match slot.take().await {
                Response::Answer(Ok(answer)) => Outcome::Answer(answer),
                Response::Answer(Err(Error::Other(error))) => {
                    self.learn(region, &error);
                    Outcome::Nothing
                }
                Response::Answer(Err(error)) => Outcome::Error(error),
                Response::Silence => {
                    self.routes.clear();
                    self.count("txn: no answer in time");
                    Outcome::Nothing
                }
            };
            came.push((keys, heard));
        }
        came
    }

    /// Sends one request for one key, and waits for its answer.
    pub(super) async fn one<T: 'static>(
        &mut self,
        key: &Key,
        send: impl Fn(&Outbox, &Address) -> Slot<Response<T>>,
    ) -> Outcome<T> {
        let came = self.round(std::slice::from_ref(key), |outbox, to, _| send(outbox, to)).await;
        came.into_iter().next().expect("there is an outcome for each key").1
    }

    /// Groups keys by region. Keys without a route are returned separately.
    pub(super) async fn groups<T>(
        &mut self,
        keys: &[Key],
    ) -> (Vec<(Address, Vec<Key>)>, Vec<(Vec<Key>, Outcome<T>)>) {
        let mut groups: BTreeMap<u64, (Address, Vec<Key>)> = BTreeMap::new();
        let mut lost = Vec::new();
        for key in keys {
            match self.address(key).await {
                Some(to) => {
                    groups.entry(to.region).or_insert((to, Vec::new())).1.push(key.clone());
                }
                None => lost.push(key.clone()),
            }
        }
        let unknown = if lost.is_empty() { Vec::new() } else { vec![(lost, Outcome::Nothing)] };
        let mut groups: Vec<_> = groups.into_values().collect();
        self.chance.shuffle(&mut groups);
        (groups, unknown)
    }

    /// Routes a key by the cache, or else the scheduler: to the leader if known, otherwise to any replica.
    async fn address(&mut self, key: &Key) -> Option<Address> {
        let boundary = region_key(key.as_bytes()).expect("keys of users have the data prefix");
        let known = self.routes.values().filter(|route| route.region.contains_key(boundary));
        let newest = known.max_by_key(|route| route.region.epoch().version).cloned();
        let route = match newest {
            Some(route) => route,
            None => {
                let slot = Slot::new();
                self.outbox.push(Effect::LookUp(boundary.to_vec(), slot.clone()));
                let route = slot.take().await?;
                self.routes.insert(route.region.id, route.clone());
                route
            }
        };
        let peer = match route.leader {
            Some(leader) => leader,
            None => self.chance.pick(&route.region.peers)?,
        };
        Some(Address::of(&route.region, peer))
    }

    /// Updates the route cache from a region error.
    fn learn(&mut self, region: u64, error: &skerry_kv::Error) {
        use skerry_kv::Error as Refused;
        self.count("txn: region error, asked again");
        match error {
            Refused::Refused(Refusal::NotLeader { region_id, leader }) => {
                if self.is_committing {
                    self.count("txn: leader changed in mid-commit");
                }
                if let Some(route) = self.routes.get_mut(&region_id.get()) {
                    route.leader = *leader;
                }
            }
            Refused::Refused(Refusal::EpochNotMatch(current)) => {
                if self.current.get() != Ts::ZERO {
                    self.count("txn: region split in mid-transaction");
                }
                self.routes.remove(&region);
                for region in current {
                    let route = Route { region: (**region).clone(), leader: None };
                    self.routes.insert(region.id, route);
                }
            }
            Refused::Refused(Refusal::StaleCommand) => {
                self.count("txn: leader changed before a write")
            }
            Refused::Refused(Refusal::Busy(_)) => {}
            _ => drop(self.routes.remove(&region)),
        }
        // The hint may itself be stale, so occasionally go back to the scheduler.
        if self.chance.percent(10) {
            self.routes.clear();
        }
    }
}
