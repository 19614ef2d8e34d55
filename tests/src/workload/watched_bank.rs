//! Transfers between accounts in three regions, and a mirror of them that is made from `skerry ctl txn watch`.
//!
//! That consumer is killed again and again, and resumes from its last token. The mirror must have the bank's total
//! after every commit and at every checkpoint. Each teller numbers its transfers, so a lost or repeated one shows too.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::Value;
use skerry_base::random::Rng;
use skerry_base::time::spawn;
use skerry_client::{Client, CommitMode, Options, Result, Transaction};
use tokio::task::JoinSet;

use crate::client::split_at_keys;
use crate::process::Launcher;
use crate::wait::{sleep_for_async, until_async};

const ACCOUNTS: u64 = 90;
const INITIAL_BALANCE: i64 = 100;
const PAUSE: Duration = Duration::from_millis(50);
/// The most lines that one consumer process prints.
const CONSUMER_LINES_MAX: u64 = 120;
/// The last commit writes this key.
const CLOSED_KEY: &str = "the-bank/closed";

pub struct WatchedBank {
    client: Client,
    tellers: JoinSet<()>,
    mirror: JoinHandle<BankMirror>,
}

#[derive(Default)]
pub struct BankMirror {
    pairs: BTreeMap<String, i64>,
    ts: u64,
    commits: u64,
    checkpoints: u64,
    kills: u64,
}

fn account_key(number: u64) -> String {
    format!("the-bank/account/{number:02}")
}

fn parse_number(value: &[u8]) -> i64 {
    String::from_utf8_lossy(value).parse().expect("all values are numbers")
}

async fn add(txn: &mut Transaction, key: String, amount: i64) -> Result<()> {
    let old = txn.get(key.clone()).await?.map_or(0, |value| parse_number(&value));
    txn.put(key, (old + amount).to_string())
}

async fn transfer(client: &Client, rng: &mut Rng) -> Result<()> {
    let mut txn = client.begin().await?;
    let amount = rng.between(1, 50) as i64;
    add(&mut txn, account_key(rng.below(ACCOUNTS)), -amount).await?;
    add(&mut txn, account_key(rng.below(ACCOUNTS)), amount).await?;
    add(&mut txn, format!("the-bank/teller/{:?}", client.options().commit), 1).await?;
    txn.commit().await.map(drop)
}

impl WatchedBank {
    pub async fn start(scheduler: SocketAddr, seed: u64) -> WatchedBank {
        until_async("it splits", async || {
            split_at_keys(scheduler, &[&account_key(30), &account_key(60)]).await.ok()
        })
        .await;

        let client = Client::connect(&scheduler.to_string()).await.expect("a cluster");
        let accounts =
            || (0..ACCOUNTS).map(|account| (account_key(account), INITIAL_BALANCE.to_string()));
        client.transaction(async |txn| txn.put_many(accounts())).await.expect("a commit");

        let tellers =
            [CommitMode::TwoPhase, CommitMode::OnePhase, CommitMode::Async].map(|commit| {
                // A short timeout leaves locks behind.
                let client = client.with_options(
                    Options::default().with_commit(commit).with_timeout(Duration::from_secs(2)),
                );
                let mut rng = Rng::for_purpose(seed, &format!("{commit:?}"));
                async move {
                    loop {
                        let _any_outcome = transfer(&client, &mut rng).await;
                        sleep_for_async(PAUSE).await;
                    }
                }
            });

        let ctl = Launcher::new("ctl").flag("--scheduler-addr", scheduler.to_string());
        let mirror =
            spawn("mirror", move || BankMirror::follow(ctl, seed, CONSUMER_LINES_MAX, drop));

        WatchedBank { client, tellers: tellers.into_iter().collect(), mirror }
    }

    /// Compares the mirror with the bank, and returns a summary.
    pub async fn stop(mut self) -> String {
        self.tellers.shutdown().await;

        // It writes every account, so no transfer that is still under way commits between its read and its commit.
        let closing = self.client.transaction(async |txn| {
            txn.put(CLOSED_KEY, "1")?;
            let pairs = txn.scan("the-bank/".."the-bank0", 100).await?;
            txn.put_many(
                pairs.iter().filter(|(key, _)| key.starts_with(b"the-bank/account")).cloned(),
            )
            .map(|()| pairs)
        });
        let stored = closing.await.expect("a commit");

        until_async("the mirror has the last commit", async || {
            self.mirror.is_finished().then_some(())
        })
        .await;
        self.mirror.join().expect("the mirror is right").compare(stored)
    }
}

impl BankMirror {
    /// Compares the mirror with the pairs of the closed bank, and returns a summary.
    pub fn compare(self, stored: Vec<(Vec<u8>, Vec<u8>)>) -> String {
        let BankMirror { pairs, commits, checkpoints, kills, .. } = self;

        let stored = stored.into_iter();
        assert_eq!(
            pairs,
            stored
                .map(|(key, value)| (key.escape_ascii().to_string(), parse_number(&value)))
                .collect()
        );

        let summary = format!(
            "{commits} commits, {checkpoints} checkpoints and {kills} kills of its consumer"
        );
        assert!(commits > 1 && checkpoints > 0 && kills > 1, "only {summary}");
        summary
    }

    /// Returns once the bank is closed. A consumer prints up to `life_max` lines; `reached` gets each new timestamp.
    pub fn follow(ctl: Launcher, seed: u64, life_max: u64, reached: impl Fn(u64)) -> BankMirror {
        let mut mirror = BankMirror::default();
        let mut rng = Rng::for_purpose(seed, "mirror");
        let mut launch = ctl.args("txn watch the-bank/ --prefix --json --from snapshot");
        while !mirror.pairs.contains_key(CLOSED_KEY) {
            let mut consumer = launch.spawn();
            let mut pending = Vec::new();
            // It cannot begin while the scheduler is down. Once it has begun, it must not end.
            if consumer.try_next_line().is_none() {
                crate::wait::sleep_for(PAUSE);
                continue;
            }

            for _ in 0..rng.between(1, life_max.min(life_max / 12 * (mirror.kills + 1))) {
                let event: Value = serde_json::from_str(&consumer.next_line()).expect("JSON");
                pending.push(event.clone());
                if let Some(token) = event["token"].as_str() {
                    launch = launch.flag("--from", token);
                    let before = mirror.ts;
                    for event in pending.drain(..) {
                        mirror.apply(&event);
                    }
                    if mirror.ts > before {
                        reached(mirror.ts);
                    }
                }

                if mirror.pairs.contains_key(CLOSED_KEY) {
                    break;
                }
            }

            consumer.kill();
            mirror.kills += 1;
        }

        mirror
    }

    fn apply(&mut self, event: &Value) {
        let text = |value: &Value| value.as_str().expect("text").to_string();
        let pairs = |name| {
            event[name]
                .as_array()
                .into_iter()
                .flatten()
                .map(|pair| (text(&pair["key"]), parse_number(text(&pair["value"]).as_bytes())))
        };
        let ts = text(&event["ts"]).parse().expect("a timestamp");

        match event["type"].as_str() {
            Some("reload") if self.ts == 0 => return self.pairs.extend(pairs("pairs")),
            Some("commit") if ts > self.ts => self.commits += 1,
            Some("checkpoint") if ts >= self.ts => self.checkpoints += 1,
            _ => panic!("{event} after {}", self.ts),
        }

        self.ts = ts;
        for (key, value) in pairs("changes") {
            let old = self.pairs.insert(key.clone(), value).unwrap_or(0);
            assert!(!key.contains("teller") || value == old + 1, "{event} after transfer {old}");
        }

        let total: i64 = (0..ACCOUNTS).map(|account| self.pairs[&account_key(account)]).sum();
        assert_eq!(total, ACCOUNTS as i64 * INITIAL_BALANCE, "at {event}");
    }
}
