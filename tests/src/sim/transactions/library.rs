//! Workloads on the shipped client (`kv/client`), whose requests pass through the stores' real gRPC handlers.
//!
//! In a library run every other client is of this kind. They share keys with the simulator's own clients, so each
//! resolves the other's locks. Besides snapshot isolation, the run checks what each commit returned: `Ok` must be
//! committed, and any error but `Unknown` must not be.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skerry_client::{CommitMode, Error, Options, Result, Scan, Transaction};
use skerry_proto::types::Ts;
use tokio_stream::StreamExt;

use super::carrier::SimCarrier;
use super::client::Client;
use super::percolator::user;
use super::workloads::{Profile, amount};
use crate::checker::isolation::{self, Read, Write};
use crate::sim::trace::{MILLISECOND, SECOND};

/// The percentage of its transactions before which the client that makes backups makes one.
const BACKUPS: u64 = 30;

/// Runs one life of a client.
pub(super) async fn live(mut actor: Client, profile: Profile, backs_up: bool) {
    let (driver, outbox, shared) =
        (Arc::new(SimCarrier::default()), actor.outbox.clone(), actor.shared.clone());
    let (carrier, client) = (driver.clone(), skerry_client::Client::new(driver.clone(), None));
    let main = async move {
        loop {
            actor.outbox.pause(actor.chance.between(MILLISECOND, 100 * MILLISECOND)).await;
            if backs_up && actor.shared.is_busy.get() && actor.chance.percent(BACKUPS) {
                super::backups::back_up(&mut actor, &client, &profile).await;
            }
            let (client, began) =
                (client.with_options(options(&mut actor)), actor.shared.now.get());
            if actor.shared.is_busy.get()
                && let Ok(txn) = client.begin().await
            {
                Run::new(&mut actor, &carrier, began, txn.start_ts()).finish(txn, &profile).await;
            }
        }
    };
    driver.drive(Box::pin(main), outbox, shared).await
}

/// Short timeouts make the client give up while its requests are still on their way.
fn options(actor: &mut Client) -> Options {
    let modes = [CommitMode::TwoPhase, CommitMode::OnePhase, CommitMode::Async];
    Options {
        commit: actor.chance.pick(&modes).expect("there are several"),
        timeout: Duration::from_millis(
            actor.chance.pick(&[150, 800, 4_000]).expect("there are several"),
        ),
        attempt_timeout: Duration::from_millis(actor.chance.between(100, 1_500)),
        ..Options::default()
    }
}

/// One transaction, and its entry in the history.
struct Run<'a> {
    actor: &'a mut Client,
    carrier: &'a SimCarrier,
    place: usize,
}

impl<'a> Run<'a> {
    fn new(actor: &'a mut Client, carrier: &'a SimCarrier, began: u64, start_ts: Ts) -> Run<'a> {
        actor.current.set(start_ts);
        let (client, reads, writes) = (actor.number, Vec::new(), Vec::new());
        let entry = isolation::Transaction {
            client,
            began,
            ended: u64::MAX,
            start_ts,
            reads,
            writes,
            commit_ts: None,
        };
        let place = actor.shared.history.borrow().len();
        actor.shared.history.borrow_mut().push(entry);
        Run { actor, carrier, place }
    }

    fn note(&self, change: impl FnOnce(&mut isolation::Transaction)) {
        change(&mut self.actor.shared.history.borrow_mut()[self.place]);
    }

    async fn finish(mut self, mut txn: Transaction, profile: &Profile) {
        let start_ts = txn.start_ts();
        let has_written = match self.actor.chance.below(5) {
            0 => self.scan(&txn, profile).await.map(|()| false),
            1 | 2 => self.transfer(&mut txn, profile).await,
            _ => self.overwrite(&mut txn, profile).await.map(|()| true),
        };
        if self.actor.chance.percent(3) {
            // Long enough for heartbeats.
            self.actor.outbox.pause(3 * SECOND / 2).await;
        }
        let is_committed = match has_written {
            Ok(true) => txn.commit().await.map(|()| true),
            other => other,
        };
        self.actor.tell(format!("{start_ts} of the library ends: {is_committed:?}"));
        let shared = &self.actor.shared;
        match &is_committed {
            Ok(true) => {
                self.note(|entry| entry.ended = shared.now.get());
                self.actor.count("library: committed");
            }
            Ok(false) => {}
            Err(Error::Unknown(_)) => self.actor.count("library: unknown"),
            Err(Error::Conflict(_)) => self.actor.count("library: conflict"),
            Err(Error::Busy(_)) => self.actor.count("library: busy"),
            Err(Error::TooOld(_)) => self.actor.count("library: too old"),
            Err(error) => self.actor.is_wrong(format!("{start_ts} fails: {error}")),
        }
        if !matches!(is_committed, Err(Error::Unknown(_))) {
            shared.reported.borrow_mut().insert(start_ts, is_committed == Ok(true));
            self.actor.ended.set(self.actor.ended.get() + 1);
        }
        self.actor.current.set(Ts::ZERO);
    }

    /// Reads or locks a key. Returns the value, and the timestamp since which the key must not change.
    async fn read(&mut self, txn: &mut Transaction, key: &Bytes) -> Result<(Option<Vec<u8>>, Ts)> {
        let (value, at) = match self.actor.chance.percent(35) {
            true => (txn.get_for_update(key).await?, self.carrier.for_update_ts()),
            false => (txn.get(key).await?, txn.start_ts()),
        };
        self.note(|entry| {
            entry.reads.push(Read { key: key.clone(), at, found: value.clone().map(Bytes::from) })
        });
        Ok((value, at))
    }

    fn write(&self, txn: &mut Transaction, key: Bytes, value: Bytes, since: Ts) -> Result<()> {
        txn.put(&key, value.clone())?;
        self.note(|entry| entry.writes.push(Write { key, value: Some(value), since }));
        Ok(())
    }

    /// Returns `false` if the bank is not open yet.
    async fn transfer(&mut self, txn: &mut Transaction, profile: &Profile) -> Result<bool> {
        let mut keys: Vec<Bytes> = profile.accounts.iter().map(user).collect();
        self.actor.chance.shuffle(&mut keys);
        let (Some(from), from_ts) = self.read(txn, &keys[0]).await? else { return Ok(false) };
        let (Some(to), to_ts) = self.read(txn, &keys[1]).await? else { return Ok(false) };
        let moved = self.actor.chance.below(20).min(amount(&from));
        for (key, (balance, since)) in
            keys.into_iter().zip([(amount(&from) - moved, from_ts), (amount(&to) + moved, to_ts)])
        {
            let value = self.actor.balance(balance);
            self.write(txn, key, value, since)?;
        }
        Ok(true)
    }

    async fn overwrite(&mut self, txn: &mut Transaction, profile: &Profile) -> Result<()> {
        for key in self.actor.some(&profile.lists, 4).iter().map(user) {
            let since = match self.actor.chance.percent(50) {
                true => self.read(txn, &key).await?.1,
                false => txn.start_ts(),
            };
            let value = self.actor.value("");
            self.write(txn, key, value.into(), since)?;
        }
        Ok(())
    }

    /// Scans everything. A key that the scan misses is recorded as read and absent.
    async fn scan(&mut self, txn: &Transaction, profile: &Profile) -> Result<()> {
        let reverse = self.actor.chance.percent(50);
        let pairs =
            txn.stream(&Scan { reverse, ..Scan::default() }).collect::<Result<Vec<_>>>().await?;
        if !pairs.is_sorted_by(|one, next| if reverse { one.0 > next.0 } else { one.0 < next.0 }) {
            self.actor.is_wrong(format!("a scan is out of order: {pairs:?}"));
        }
        let mut pairs = BTreeMap::from_iter(pairs);
        for key in profile.keys().iter().map(user) {
            let found = pairs.remove(&key[..]).map(Bytes::from);
            self.note(|entry| entry.reads.push(Read { key, at: txn.start_ts(), found }));
        }
        Ok(())
    }
}
