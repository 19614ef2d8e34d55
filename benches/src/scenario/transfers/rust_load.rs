//! Transfers with our client, which retries as it does for any application. The accounts are those that Go has opened.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_cli::error::{Error, Result};
use skerry_client::{Client, CommitMode, Transaction};
use tokio::task::JoinSet;

use super::costs::Tally;
use super::loads::{Mode, Step};

/// Clients that take the steps in turn, again and again.
pub(super) struct RustLoad {
    client: Client,
    steps: Vec<Step>,
    taken: AtomicUsize,
    is_pessimistic: bool,
    clients: usize,
}

impl RustLoad {
    pub(super) fn new(client: &Client, steps: Vec<Step>, mode: Mode, clients: usize) -> RustLoad {
        let commit = if mode.is_async { CommitMode::Async } else { CommitMode::TwoPhase };
        // The Go client does not use causal consistency either.
        let options = client.options().with_commit(commit).with_causal_consistency(false);
        RustLoad {
            client: client.with_options(options),
            steps,
            taken: AtomicUsize::new(0),
            is_pessimistic: mode.is_pessimistic,
            clients,
        }
    }

    /// Runs one window, and returns the tally of each client.
    pub(super) async fn run(self: &Arc<Self>, length: Duration) -> Vec<Tally> {
        let end = SystemClock.monotonic() + length;
        let mut clients = JoinSet::new();
        for number in 0..self.clients {
            let load = Arc::clone(self);
            clients.spawn(async move { (number, load.run_client(end).await) });
        }

        let mut tallies = clients.join_all().await;
        tallies.sort_by_key(|(number, _)| *number);
        tallies.into_iter().map(|(_, tally)| tally).collect()
    }

    async fn run_client(&self, end: Duration) -> Tally {
        let mut tally = Tally::default();
        while SystemClock.monotonic() < end {
            let step = &self.steps[self.taken.fetch_add(1, Ordering::Relaxed) % self.steps.len()];
            let attempts = AtomicU64::new(0);
            let attempt = async |txn: &mut Transaction| -> Result<bool> {
                // A transaction that has written nothing ends the retries.
                if SystemClock.monotonic() >= end {
                    return Ok(false);
                }
                attempts.fetch_add(1, Ordering::Relaxed);
                self.transfer(txn, step).await?;
                Ok(true)
            };

            let began = SystemClock.monotonic();
            let result = self.client.transaction_with_error(attempt).await;
            let ended = SystemClock.monotonic();

            tally.retries += attempts.into_inner().saturating_sub(1);
            match result {
                Ok(true) => {
                    tally.latencies_us.push((ended - began).as_micros() as u64);
                    tally.in_time += u64::from(ended < end);
                }
                Ok(false) => {}
                Err(error) => {
                    if tally.failed == 0 {
                        eprintln!("a transfer has failed: {error}");
                    }
                    tally.failed += 1;
                }
            }
        }
        tally
    }

    async fn transfer(&self, txn: &mut Transaction, step: &Step) -> Result<()> {
        let from = step.from.as_ref().expect("only Go has a load of puts");
        let mut changes = [(&from.0, -step.amount), (&step.to.0, step.amount)];
        // Locking in key order avoids deadlocks.
        changes.sort();

        let mut values = BTreeMap::new();
        if self.is_pessimistic {
            for (key, _) in changes {
                values.extend(txn.get_for_update(key).await?.map(|value| (key.clone(), value)));
            }
        } else {
            values = txn.get_many([&from.0, &step.to.0]).await?;
        }

        for (key, amount) in changes {
            let mut value = values.remove(key).unwrap_or_default();
            let balance = value.first_chunk_mut();
            let balance = balance.ok_or_else(|| Error("an account is missing".to_string()))?;
            *balance = (i64::from_be_bytes(*balance) + amount).to_be_bytes();
            txn.put(key, value)?;
        }
        Ok(())
    }
}
