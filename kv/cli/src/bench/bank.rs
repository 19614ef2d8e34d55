//! The bank workload: transactions move money between accounts, and the total must never change.
//!
//! 1. Accounts are spread evenly over the key space, and so over the regions. Each starts with the same balance, or
//!    keeps its balance with `--no-load`.
//! 2. A transfer reads two accounts at one timestamp and writes both with two-phase commit. It restarts on a conflict.
//! 3. An audit reads all accounts at one timestamp. Their sum must equal the initial total. Clients audit occasionally
//!    while others transfer, and a final audit follows the run.
//!
//! **Invariant.** A wrong sum ends the run with an error: the measured rates are those of a broken store. Checked by
//! `a_bank_from_which_money_is_stolen_is_found_out`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde_json::{Value, json};
use skerry_client::{CommitMode, Options, Transaction};
use skerry_proto::types::Ts;

use super::keys::{Rng, key_at};
use crate::cluster::Cluster;
use crate::error::{Error, Result};

const FIRST_BALANCE: u64 = 1_000;
/// Largest amount of a transfer.
const AMOUNT_MAX: u64 = 10;

#[derive(Debug)]
pub struct Bank {
    accounts: u64,
    /// The expected sum of all balances.
    total: u64,
    /// Audits so far.
    audits: AtomicU64,
    /// Describes the first failed audit.
    broken: OnceLock<String>,
}

impl Bank {
    /// Rejects fewer than two accounts, before anything is started.
    pub(super) fn check(accounts: u64) -> Result<()> {
        match accounts < 2 {
            false => Ok(()),
            true => Err(Error(format!(
                "bank: money moves between two accounts, --accounts {accounts} are too few"
            ))),
        }
    }

    /// Opens the accounts, or sums the existing ones.
    pub(super) async fn open(cluster: &Cluster, accounts: u64, is_new: bool) -> Result<Bank> {
        let (audits, broken) = (AtomicU64::new(0), OnceLock::new());
        let mut bank = Bank { accounts, total: accounts * FIRST_BALANCE, audits, broken };
        match is_new {
            true => bank.fill(cluster).await?,
            false => bank.total = bank.sum(cluster).await?.1,
        }
        eprintln!("bank: {accounts} accounts hold {}", bank.total);
        Ok(bank)
    }

    async fn fill(&self, cluster: &Cluster) -> Result<()> {
        let open = |account: Bytes| (account.into(), FIRST_BALANCE.to_string().into());
        cluster.write(self.keys().into_iter().map(open).collect()).await
    }

    fn keys(&self) -> Vec<Bytes> {
        (0..self.accounts).map(|account| self.key(account)).collect()
    }

    fn key(&self, account: u64) -> Bytes {
        key_at((account as f64 + 0.5) / self.accounts as f64).into()
    }

    /// Moves some money from one account to another.
    pub(super) async fn transfer(&self, cluster: &Cluster, rng: &mut Rng) -> Result<()> {
        let from = rng.draw() % self.accounts;
        let to = (from + 1 + rng.draw() % (self.accounts - 1)) % self.accounts;
        let (from, to) = (self.key(from), self.key(to));
        let wanted = 1 + rng.draw() % AMOUNT_MAX;
        let client =
            cluster.with_options(Options { commit: CommitMode::TwoPhase, ..cluster.options() });
        let transfer = async move |txn: &mut Transaction| {
            let found = balances(txn, vec![from.clone(), to.clone()]).await?;
            let amount = wanted.min(found[0]);
            txn.put(&from, (found[0] - amount).to_string())?;
            Ok(txn.put(&to, (found[1] + amount).to_string())?)
        };
        client.transaction(transfer).await
    }

    /// Checks the sum of all accounts at one timestamp.
    pub(super) async fn audit(&self, cluster: &Cluster) -> Result<()> {
        let (at, sum) = self.sum(cluster).await?;
        self.judge(at, sum);
        Ok(())
    }

    /// Runs the final audit. Being unable to read the accounts counts as a failure.
    pub(super) async fn close(&self, cluster: &Cluster) {
        if let Err(error) = self.audit(cluster).await {
            let reason = format!("the accounts cannot be summed at the end: {error}");
            let _ = self.broken.set(reason);
        }
    }

    async fn sum(&self, cluster: &Cluster) -> Result<(Ts, u64)> {
        let txn = cluster.begin().await?;
        Ok((txn.start_ts(), balances(&txn, self.keys()).await?.iter().sum()))
    }

    fn judge(&self, at: Ts, sum: u64) {
        self.audits.fetch_add(1, Ordering::Relaxed);
        if sum != self.total {
            // Only the first failure is kept.
            let _ = self.broken.set(format!(
                "the {} accounts hold {sum} at timestamp {at}, and not {}",
                self.accounts, self.total
            ));
        }
    }

    pub(super) fn is_broken(&self) -> bool {
        self.broken.get().is_some()
    }

    pub(super) fn verdict(&self) -> Verdict {
        Verdict {
            accounts: self.accounts,
            total: self.total,
            sums: self.audits.load(Ordering::Relaxed),
            broken: self.broken.get().cloned(),
        }
    }
}

/// The result of the audits.
#[derive(Clone, Debug)]
pub(super) struct Verdict {
    accounts: u64,
    total: u64,
    sums: u64,
    broken: Option<String>,
}

impl Verdict {
    /// Fails if money was lost or created.
    pub(super) fn check(&self) -> Result<()> {
        self.broken.as_ref().map_or(Ok(()), |reason| Err(Error(format!("bank: {reason}"))))
    }

    pub(super) fn summary(&self) -> String {
        let Verdict { accounts, total, sums, broken } = self;
        match broken {
            None => format!("bank: {accounts} accounts held {total} in each of {sums} sums"),
            Some(reason) => format!("bank: {reason}"),
        }
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "accounts": self.accounts,
            "total": self.total,
            "sums": self.sums,
            "broken": self.broken,
        })
    }
}

async fn balances(txn: &Transaction, accounts: Vec<Bytes>) -> Result<Vec<u64>> {
    let found = txn.get_many(accounts.clone()).await?;
    let balance = |account: &Bytes| {
        let text = String::from_utf8_lossy(found.get(&account[..]).ok_or_else(|| {
            let account = String::from_utf8_lossy(account);
            Error(format!(
                "bank: there is no account {account}: --no-load requires existing accounts"
            ))
        })?);
        text.parse().map_err(|_| Error(format!("bank: an account holds {text:?}")))
    };
    accounts.iter().map(balance).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bank() -> Bank {
        Bank { accounts: 4, total: 4_000, audits: AtomicU64::new(0), broken: OnceLock::new() }
    }

    #[test]
    fn a_sum_that_is_another_is_told_and_the_first_of_them() {
        let bank = bank();
        bank.judge(Ts::from(5), 4_000);
        assert!(!bank.is_broken() && bank.verdict().check().is_ok());
        bank.judge(Ts::from(6), 3_990);
        bank.judge(Ts::from(7), 4_000);
        bank.judge(Ts::from(8), 4_010);
        let message = bank.verdict().check().expect_err("money is lost").to_string();
        assert!(message.contains("hold 3990") && message.contains("not 4000"), "{message}");
        assert_eq!(bank.verdict().json()["sums"], 4);
    }

    #[test]
    fn accounts_lie_at_even_distances() {
        let keys = bank().keys();
        assert!(keys[0] < key_at(0.25) && keys[1] > key_at(0.25), "{keys:?}");
        assert!(keys[2] < key_at(0.75) && keys[3] > key_at(0.75), "{keys:?}");
    }

    #[test]
    fn one_account_is_no_bank() {
        let refused = Bank::check(1).expect_err("a transfer needs two accounts").to_string();
        assert!(refused.contains("--accounts 1 are too few"), "{refused}");
        assert!(Bank::check(2).is_ok());
    }
}
