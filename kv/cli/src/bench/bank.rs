//! The bank workload: transactions move money between accounts, and the total must never change.
//!
//! 1. Accounts are spread evenly over the key space, and so over the regions. Each starts with the same balance, or
//!    keeps its balance with `--no-load`.
//! 2. A transfer reads two accounts at one timestamp and writes both. It restarts on a conflict.
//! 3. An audit reads all accounts at one timestamp. Their sum must equal the initial total. Clients audit occasionally
//!    while others transfer, and a final audit follows the run.
//!
//! **Invariant.** A wrong sum ends the run with an error: the measured rates are those of a broken store. Checked by
//! `the_bank_workload_detects_a_wrong_total`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde_json::{Value, json};
use skerry_client::Transaction;
use skerry_proto::types::Ts;

use super::keys::{Rng, key_at};
use crate::error::{Error, Result};
use crate::load_client::LoadClient;

const INITIAL_BALANCE: u64 = 1_000;
/// Largest amount of a transfer.
const AMOUNT_MAX: u64 = 10;

/// The accounts of the workload and the results of their audits, shared by all clients.
#[derive(Debug)]
pub struct Bank {
    /// The number of accounts.
    accounts: u64,
    /// The expected sum of all balances.
    total: u64,
    /// The number of audits completed.
    audits: AtomicU64,
    /// Describes the first failed audit.
    violation: OnceLock<String>,
}

impl Bank {
    /// Rejects fewer than two accounts, before anything is started.
    pub(super) fn check_account_count(accounts: u64) -> Result<()> {
        if accounts < 2 {
            return Err(Error(format!("bank: --accounts must be at least 2, but is {accounts}")));
        }
        Ok(())
    }

    /// Creates the accounts if `is_new`. Otherwise takes the sum of the existing ones as the expected total.
    pub(super) async fn open(cluster: &LoadClient, accounts: u64, is_new: bool) -> Result<Bank> {
        let mut bank = Bank {
            accounts,
            total: accounts * INITIAL_BALANCE,
            audits: AtomicU64::new(0),
            violation: OnceLock::new(),
        };
        if is_new {
            let initial_pair =
                |account: Bytes| (account.into(), INITIAL_BALANCE.to_string().into());
            cluster.write(bank.keys().into_iter().map(initial_pair).collect()).await?;
        } else {
            let (_, total) = bank.sum(cluster).await?;
            bank.total = total;
        }

        eprintln!("bank: {accounts} accounts hold {}", bank.total);
        Ok(bank)
    }

    fn keys(&self) -> Vec<Bytes> {
        (0..self.accounts).map(|account| self.key(account)).collect()
    }

    /// Returns the key in the middle of the account's share of the key space.
    fn key(&self, account: u64) -> Bytes {
        key_at((account as f64 + 0.5) / self.accounts as f64).into()
    }

    /// Moves some money from one account to another.
    pub(super) async fn transfer(&self, cluster: &LoadClient, rng: &mut Rng) -> Result<()> {
        let from = rng.below(self.accounts);
        // A nonzero offset makes the two accounts differ.
        let to = (from + 1 + rng.below(self.accounts - 1)) % self.accounts;
        let from = self.key(from);
        let to = self.key(to);
        let amount_max = rng.between(1, AMOUNT_MAX);

        let transfer = async move |txn: &mut Transaction| {
            let old_balances = balances(txn, vec![from.clone(), to.clone()]).await?;
            let amount = amount_max.min(old_balances[0]);
            txn.put(&from, (old_balances[0] - amount).to_string())?;
            Ok(txn.put(&to, (old_balances[1] + amount).to_string())?)
        };
        cluster.transaction_with_error(transfer).await
    }

    /// Checks the sum of all accounts at one timestamp.
    pub(super) async fn audit(&self, cluster: &LoadClient) -> Result<()> {
        let (read_ts, sum) = self.sum(cluster).await?;
        self.record_audit(read_ts, sum);
        Ok(())
    }

    /// Runs the final audit. Being unable to read the accounts counts as a failure.
    pub(super) async fn final_audit(&self, cluster: &LoadClient) {
        if let Err(error) = self.audit(cluster).await {
            let reason = format!("the accounts cannot be summed at the end: {error}");
            let _ = self.violation.set(reason);
        }
    }

    /// Reads all accounts in one transaction. Returns its timestamp and the sum of the balances.
    async fn sum(&self, cluster: &LoadClient) -> Result<(Ts, u64)> {
        let txn = cluster.begin().await?;
        Ok((txn.start_ts(), balances(&txn, self.keys()).await?.iter().sum()))
    }

    fn record_audit(&self, read_ts: Ts, sum: u64) {
        self.audits.fetch_add(1, Ordering::Relaxed);
        if sum != self.total {
            // Only the first failure is kept.
            let _ = self.violation.set(format!(
                "the {} accounts hold {sum} at timestamp {read_ts}, and not {}",
                self.accounts, self.total
            ));
        }
    }

    /// Whether an audit has failed.
    pub(super) fn has_violation(&self) -> bool {
        self.violation.get().is_some()
    }

    /// Fails if money was lost or created.
    pub(super) fn check(&self) -> Result<()> {
        match self.violation.get() {
            None => Ok(()),
            Some(reason) => Err(Error(format!("bank: {reason}"))),
        }
    }

    pub(super) fn summary(&self) -> String {
        let Bank { accounts, total, .. } = self;
        let audits = self.audits.load(Ordering::Relaxed);
        match self.violation.get() {
            None => format!("bank: {accounts} accounts held {total} in each of {audits} sums"),
            Some(reason) => format!("bank: {reason}"),
        }
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "accounts": self.accounts,
            "total": self.total,
            "sums": self.audits.load(Ordering::Relaxed),
            "broken": self.violation.get(),
        })
    }
}

/// Reads the balances of `accounts`, in the same order. Fails if an account is missing.
async fn balances(txn: &Transaction, accounts: Vec<Bytes>) -> Result<Vec<u64>> {
    let values = txn.get_many(accounts.clone()).await?;

    let mut balances = Vec::with_capacity(accounts.len());
    for account in &accounts {
        let Some(value) = values.get(&account[..]) else {
            let account = String::from_utf8_lossy(account);
            return Err(Error(format!(
                "bank: there is no account {account}: --no-load requires existing accounts"
            )));
        };
        let text = String::from_utf8_lossy(value);
        let balance = text.parse().map_err(|_| Error(format!("bank: invalid balance {text:?}")))?;
        balances.push(balance);
    }
    Ok(balances)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bank() -> Bank {
        Bank { accounts: 4, total: 4_000, audits: AtomicU64::new(0), violation: OnceLock::new() }
    }

    #[test]
    fn the_first_audit_with_a_wrong_sum_is_reported() {
        let bank = bank();
        bank.record_audit(Ts::from(5), 4_000);
        assert!(!bank.has_violation() && bank.check().is_ok());
        bank.record_audit(Ts::from(6), 3_990);
        bank.record_audit(Ts::from(7), 4_000);
        bank.record_audit(Ts::from(8), 4_010);
        let message = bank.check().expect_err("money is lost").to_string();
        assert!(message.contains("hold 3990") && message.contains("not 4000"), "{message}");
        assert_eq!(bank.json()["sums"], 4);
    }

    #[test]
    fn account_keys_are_evenly_spaced() {
        let keys = bank().keys();
        assert!(keys[0] < key_at(0.25) && keys[1] > key_at(0.25), "{keys:?}");
        assert!(keys[2] < key_at(0.75) && keys[3] > key_at(0.75), "{keys:?}");
    }

    #[test]
    fn a_bank_needs_at_least_two_accounts() {
        let refused =
            Bank::check_account_count(1).expect_err("a transfer needs two accounts").to_string();
        assert!(refused.contains("--accounts must be at least 2"), "{refused}");
        assert!(Bank::check_account_count(2).is_ok());
    }
}
