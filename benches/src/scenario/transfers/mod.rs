//! Measures what a commit costs the servers, with TiKV's Go client and with ours, beside etcd.
//!
//! 1. The same accounts are opened in Skerry and in etcd.
//! 2. Each trial runs every load ([`loads`]) for one window. etcd's window comes right before those of Skerry that are
//!    compared with it, because the speed of a shared machine drifts.
//! 3. The balances of both systems must add up to the opening total. Only then are the [`costs`] reported.
//!
//! A window follows its warm-up at once. So it pays for the background commits of the warm-up, in place of its own last
//! ones.

use std::sync::Arc;
use std::time::Duration;

use skerry_cli::bench::keys::Rng;
use skerry_cli::bench::target::System;
use skerry_cli::error::{Error, Result};

use self::costs::{RaftCounts, Tally, Window};
use self::go_load::GoLoad;
use self::loads::{Accounts, Generator, Key, Load, Shape, Step};
use self::rust_load::RustLoad;
use super::scene::{Report, Scene};
use crate::etcd;

mod costs;
mod go_load;
mod loads;
mod rust_load;

const WARM_UP: Duration = Duration::from_millis(500);
const OPENING_BALANCE: i64 = 1_000;

/// A cluster, with the process that puts the Go client's loads on it.
struct Side<'a, 'b> {
    scene: &'a mut Scene<'b>,
    go: GoLoad,
}

pub(super) async fn play(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let arguments = scene.arguments;
    let loads = loads::select(arguments)?;
    let accounts = Accounts::new(arguments.accounts, arguments.regions);
    let has_transfers = loads.iter().any(|load| load.shape != Shape::Put);
    let keys = if has_transfers { accounts.keys() } else { Vec::new() };

    let mut etcd_scene;
    let mut etcd = None;
    if arguments.compare_etcd {
        etcd_scene = scene.start_another(etcd::FOR_LOAD, "").await?;
        etcd = Some(Side::open(&mut etcd_scene, &keys).await?);
    }
    let mut skerry = Side::open(scene, &keys).await?;

    let mut rng = Rng::new(1);
    let mut measured: Vec<(Load, Vec<Window>)> =
        loads.into_iter().map(|load| (load, Vec::new())).collect();
    for _ in 0..arguments.trials {
        for (load, windows) in &mut measured {
            let steps = accounts.draw(load.shape, skerry.scene.target.as_skerry()?, &mut rng);
            let window = match &mut etcd {
                Some(etcd) if load.generator == Generator::Etcd => {
                    etcd.measure(load, steps).await?
                }
                _ => skerry.measure(load, steps).await?,
            };
            windows.push(window);
        }
    }

    skerry.audit(&keys).await?;
    if let Some(etcd) = &mut etcd {
        etcd.audit(&keys).await?;
    }
    if has_transfers {
        report.add("accounts whose balances add up", keys.len() as f64, "");
    }

    for (load, windows) in &measured {
        let is_baseline = |other: &Load| {
            other.generator == Generator::Etcd && other.shape == load.shape && other != load
        };
        let baseline = measured.iter().find(|(other, _)| is_baseline(other));
        let etcd_windows = baseline.map_or(&[][..], |(_, windows)| windows);
        let regions = (load.generator != Generator::Etcd).then_some(arguments.regions);
        report.loads.push(costs::summarize(load.name(), regions, windows, etcd_windows)?);
    }
    Ok(())
}

/// Fails if an account is missing, or if money was lost or created.
fn check_total(system: &str, balances: &[i64], accounts: usize) -> Result<()> {
    let total: i64 = balances.iter().sum();
    let expected = OPENING_BALANCE * accounts as i64;
    if balances.len() != accounts || total != expected {
        return Err(Error(format!(
            "wrong total in {system}: {} accounts hold {total}, but {accounts} were opened with {expected}",
            balances.len()
        )));
    }
    Ok(())
}

impl<'a, 'b> Side<'a, 'b> {
    /// Connects the Go client, and opens the accounts.
    async fn open(scene: &'a mut Scene<'b>, keys: &[Key]) -> Result<Side<'a, 'b>> {
        let system = scene.spec.system;
        let addresses = scene.servers.addresses();
        let index = match system {
            System::Skerry => 0,
            // Skerry's clients talk to leaders too.
            System::Other(other) => other.leader(&addresses).await?,
        };

        let mut go = GoLoad::start(system.name(), &addresses[index])?;
        go.open_accounts(keys, OPENING_BALANCE).await?;
        Ok(Side { scene, go })
    }

    async fn audit(&mut self, keys: &[Key]) -> Result<()> {
        let balances = self.go.read_balances(keys).await?;
        check_total(self.scene.spec.system.name(), &balances, keys.len())
    }

    /// Warms a load up, and measures one window of it.
    async fn measure(&mut self, load: &Load, steps: Vec<Step>) -> Result<Window> {
        eprintln!("measuring {}", load.name());
        let clients = load.shape.clients(self.scene.arguments.clients.into());
        let length = self.scene.watched();

        let mut rust = None;
        if load.generator == Generator::Rust {
            let client = self.scene.target.as_skerry()?;
            rust = Some(Arc::new(RustLoad::new(client, steps, load.mode, clients)));
        } else {
            self.go.prepare(&steps, load.mode, clients).await?;
        }
        self.run(rust.as_ref(), WARM_UP).await?;

        // Serving the metrics takes CPU time, which must stay outside the window.
        let raft_before = self.raft_counts().await?;
        let usage_before = self.scene.servers.resource_usage();
        let tallies = self.run(rust.as_ref(), length).await?;
        let cpu_seconds = self.scene.servers.resource_usage().since(&usage_before).cpu_seconds;
        self.scene.servers.check_running()?;
        let raft_after = self.raft_counts().await?;

        let raft = raft_after.zip(raft_before).map(|(after, before)| after.since(before));
        Ok(Window { length, tallies, cpu_seconds, raft })
    }

    /// Runs our client's load if there is one, or else the one that was prepared in Go.
    async fn run(&mut self, rust: Option<&Arc<RustLoad>>, length: Duration) -> Result<Vec<Tally>> {
        match rust {
            Some(load) => Ok(load.run(length).await),
            None => self.go.run(length).await,
        }
    }

    /// Returns `None` for etcd.
    async fn raft_counts(&self) -> Result<Option<RaftCounts>> {
        if let System::Other(_) = self.scene.spec.system {
            return Ok(None);
        }
        Ok(Some(RaftCounts {
            // A leader times each entry that it has proposed.
            entries: self.scene.metric("skerry_raft_commit_seconds_count").await?,
            messages: self.scene.metric("skerry_raft_sent_messages_total").await?,
        }))
    }
}

#[cfg(test)]
mod tests;
