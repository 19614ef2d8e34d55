//! One writer of a [`Workload`](super::Workload), and the requests with which it writes and reads back.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_base::time::splitmix64;
use skerry_client::blocking::Client;

use super::{AttemptedWrite, KeyPattern, Ledger, Shared};
use crate::client::Router;
use crate::wait::{Stopwatch, sleep_for};

/// The pause after a failed write.
const BACKOFF: Duration = Duration::from_millis(20);

/// The client for each [`RequestMode`](super::RequestMode).
pub(super) enum Connection {
    Raw(Client),
    Transactions(Client),
    Mixed(Client),
    WithoutRetries(Router),
}

/// Returns a new number on each call, which keeps the keys of several workloads on one cluster apart.
fn unique_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Writes until the workload stops, and at least once.
pub(super) fn run(shared: &Shared, writer: usize, mut connection: Connection) -> Connection {
    let options = &shared.options;
    let seed = splitmix64(unique_number());

    for number in 0_u64.. {
        let keys = match options.keys {
            KeyPattern::PerWriter(count) => {
                let position = splitmix64(seed ^ (number % count));
                vec![format!("{}{position:016x}", options.prefix).into()]
            }
            KeyPattern::Custom(keys) => keys(writer, unique_number()),
        };
        let write = options.ledger.begin_put(keys, options.value_size);

        let watch = Stopwatch::start();
        let result = connection.send(&write);
        shared.statistics.lock().latencies_us.saturating_record(watch.elapsed().as_micros() as u64);

        if let Err(error) = result {
            *shared.statistics.lock().failures.entry(error.to_string()).or_default() += 1;
            sleep_for(BACKOFF);
        } else {
            options.ledger.acknowledge(&write);
            let mut statistics = shared.statistics.lock();
            let pause = statistics.since_acknowledged.elapsed();
            statistics.longest_pause = statistics.longest_pause.max(pause);
            statistics.since_acknowledged = Stopwatch::start();
            statistics.acknowledged += 1;
        }

        sleep_for(options.pause);
        if shared.is_stopping.load(Ordering::Relaxed) {
            break;
        }
    }
    connection
}

impl Connection {
    fn send(&mut self, write: &AttemptedWrite) -> Result<(), Box<dyn Error>> {
        let value = write.value.as_deref().expect("writers do not delete");
        let pairs = || write.keys.iter().map(|key| (key, value));

        match self {
            Connection::WithoutRetries(router) => write.send(router)?,
            Connection::Raw(client) => {
                pairs().try_for_each(|(key, value)| client.raw().put(key, value))?
            }
            Connection::Transactions(client) => client.transaction(|txn| txn.put_many(pairs()))?,
            Connection::Mixed(client) => {
                for (key, value) in pairs() {
                    client.raw().put(key, value)?;
                    if client.raw().get(key)?.as_deref() != Some(value) {
                        return Err("a get has missed the put before it".into());
                    }
                }
                let mut txn = client.begin()?;
                txn.put_many(pairs())?;
                txn.commit()?;
            }
        }

        Ok(())
    }

    #[track_caller]
    pub(super) fn read_back(&mut self, ledger: &Ledger) {
        match self {
            Connection::WithoutRetries(router) => ledger.assert_no_lost_writes_via(router),
            Connection::Raw(client) => check(ledger, &|keys| client.raw().get_many(keys)),
            Connection::Transactions(client) => {
                check(ledger, &|keys| client.begin()?.get_many(keys))
            }
            Connection::Mixed(client) => {
                check(ledger, &|keys| client.raw().get_many(keys));
                check(ledger, &|keys| client.begin()?.get_many(keys));
            }
        }
    }
}

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

#[track_caller]
fn check(ledger: &Ledger, read: &dyn Fn(&[Bytes]) -> skerry_client::Result<Pairs>) {
    let mut found = BTreeMap::new();
    for keys in ledger.batches() {
        let pairs = read(&keys).expect("the written keys can be read");
        found.extend(pairs.into_iter().map(|(key, value)| (key.into(), value.into())));
    }
    ledger.assert_matches(&found);
}
