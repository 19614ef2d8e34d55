//! Tests watches on real clusters. This file has the shared helpers; `security/watch.rs` covers roles and fair sharing.

mod history;
mod http;
mod timelines;
mod ways;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::Value;
use skerry_client::blocking::{Client, Watch};
use skerry_client::{Change, Error, Event, Options, Scan, Start, WatchOptions};
use skerry_client_core::blocking::block_on;
use skerry_tests::process::{Process, TestEnv, ctl};
use skerry_tests::wait::{Stopwatch, WAIT_TIMEOUT, until};

fn connect(scheduler: SocketAddr) -> Client {
    let client = until("the cluster is ready", || Client::connect(&scheduler.to_string()).ok());
    client.with_options(Options::default().with_timeout(WAIT_TIMEOUT).with_repeat_raw_writes(true))
}

/// Starts a playground of one store.
fn start(env: &TestEnv, config: &str) -> (Process, SocketAddr, Client) {
    let process = env.playground().flag("--config", env.write_file("skerry.toml", config)).start();
    let scheduler = process.addresses().scheduler;
    (process, scheduler, connect(scheduler))
}

/// Returns the output of a `ctl` command that must succeed.
#[track_caller]
fn run(scheduler: SocketAddr, words: &str) -> String {
    let output = ctl(scheduler, words);
    output.assert_success();
    output.stdout
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).expect(text)
}

/// Sets keys in one transaction, and the raw keys of the same names.
fn put(client: &Client, keys: &str, value: &str) {
    let pairs = || keys.split(' ').map(|key| (key, value));
    client.transaction(|txn| txn.put_many(pairs())).expect("a commit");
    client.raw().put_many(pairs()).expect("a put");
}

/// A copy of the keys that begin with `k`, made only of events.
struct Mirror {
    client: Client,
    options: WatchOptions,
    watch: Option<Watch>,
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Mirror {
    /// Returns one of transactional keys, and one of raw keys.
    fn both(client: &Client, from: Start) -> [Mirror; 2] {
        let options = WatchOptions::prefix("k").from(from);
        [options.clone(), options.raw()].map(|options| {
            let watch = Some(client.watch(options.clone()).expect("it opens"));
            Mirror { client: client.clone(), options, watch, pairs: BTreeMap::new() }
        })
    }

    /// Keeps only the token.
    fn close(&mut self) {
        self.options.from = Start::Token(
            self.watch.take().and_then(|watch| watch.token()).expect("it is at a checkpoint"),
        );
    }

    /// Applies all events up to now, and compares the copy with a scan. Returns them as `k1=a,k2=a; delete k1..k2`.
    #[track_caller]
    fn catch_up(&mut self) -> String {
        let Mirror { client, options, watch, pairs } = self;

        let watch = watch.get_or_insert_with(|| client.watch(options.clone()).expect("it resumes"));
        let txn = client.begin().expect("a timestamp");
        let time = Stopwatch::start();

        let mut seen = Vec::new();
        let shown = |change: &Change| {
            format!(
                "{}={}",
                change.key.escape_ascii(),
                change.value.as_deref().unwrap_or(b"-").escape_ascii()
            )
        };

        loop {
            let event =
                watch.next_timeout(WAIT_TIMEOUT.saturating_sub(time.elapsed())).expect("no error");
            let (text, gone, changes) =
                match event.unwrap_or_else(|| panic!("{options:?} stands after {seen:?}")) {
                    Event::Checkpoint(ts) if ts >= txn.start_ts() => break,
                    Event::Checkpoint(_) => continue,
                    Event::Commit { changes, .. } => (
                        changes.iter().map(shown).collect::<Vec<_>>().join(","),
                        vec![]..vec![],
                        changes,
                    ),
                    Event::DeleteRange { start, end, .. } => (
                        format!("delete {}..{}", start.escape_ascii(), end.escape_ascii()),
                        start..end,
                        vec![],
                    ),
                    Event::Reload { start, end, pairs, .. } => ("reload".into(), start..end, pairs),
                };

            seen.push(text);
            pairs.retain(|key, _| !gone.contains(key));
            for Change { key, value, .. } in changes {
                pairs.remove(&key);
                pairs.extend(value.map(|value| (key, value)));
            }
        }

        let all = Scan::prefix("k");
        let stored: Result<_, _> = if options.is_raw() {
            client.raw().iter(&all).collect()
        } else {
            txn.iter(&all).collect()
        };
        assert_eq!(Ok(&*pairs), stored.as_ref(), "{options:?} after {seen:?}");

        seen.join("; ")
    }
}
