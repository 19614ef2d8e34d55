//! The standing test of isolation. The threat model in `docs/operate/security.md` says what it shows.
//!
//! Two victims run checked workloads throughout: a user of an etcd tenant, and a limited client in its keyspace. Beside
//! them are three hostile tenants, a hostile user of the victim's tenant, a hostile limited client, and strangers.
//!
//! 1. The attackers hand in files, and present certificates and tokens that claim to be the victim's.
//! 2. They exhaust one resource after another, all of them together. Each flood must run into its limit, and goes on
//!    until both victims have then made every kind of call. Finally they exhaust all resources at once.
//! 3. They ask for the victims' data.
//! 4. The continuous backup, which ran all the time, is restored into a second cluster.
//!
//! Nothing here depends on speed, except that a call must succeed within a minute.

mod floods;
mod party;
mod site;
mod trespasses;
mod victims;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use skerry_net::authority::CertSubject;
use skerry_proto::etcdserverpb::*;
use skerry_proto::types::Ts;
use skerry_tests::process::Process;
use skerry_tests::wait::{Stopwatch, sleep_for_async};
use skerry_tests::workload::numbered_value;
use tokio::time::timeout;
use tonic::Result;

use self::floods::Flood;
use self::party::{Connection, PASSWORD, Party, is_disconnection, next, prefix_range, tls_config};
use self::site::{Site, connect_when_served, host_of};
use self::victims::{Progress, ROUNDS_OF_ALL_KINDS, TxnClient, key_in, value_of};
use super::*;

const HOSTILE_TENANTS: usize = 3;
/// The ids of the victim's keyspace and of the hostile one.
const BANK: u8 = 1;
const SHOP: u8 = 2;
/// The lengths of the attackers' values and requests.
const SMALL: usize = 200_000;
const LARGE: usize = 1_000_000;
const DISCONNECTED: &str = "disconnected";

/// Prints a line of the table of attacks.
fn report(attack: &str, outcome: &str) {
    println!("{attack:<58} {outcome:.160}");
}

fn put_op(put: PutRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

/// The running workloads of the user and of the limited client.
struct Victims {
    progress: [Arc<Progress>; 2],
    tasks: JoinSet<()>,
}

impl Victims {
    fn start(site: &Site) -> Victims {
        let progress: [Arc<Progress>; 2] = Default::default();
        let [user, bank] = progress.clone();
        let ports = site.process.addresses();
        let client = site.party(&site.certs, "bank");

        let mut tasks = JoinSet::new();
        tasks.spawn(victims::run_user(site.stranger(), site.party(&site.victim_ca, "app"), user));
        tasks.spawn(victims::run_bank(client.at(ports.scheduler), client.at(ports.store), bank));
        Victims { progress, tasks }
    }

    fn assert_running(&mut self) {
        assert!(self.tasks.try_join_next().is_none(), "a victim has failed");
    }

    /// Waits until both victims have begun and finished rounds of all kinds. Their calls have timeouts.
    async fn wait_for_rounds(&mut self) {
        let target =
            |victim: Arc<Progress>| (victim.rounds.load(SeqCst) + ROUNDS_OF_ALL_KINDS, victim);
        for (last_round, victim) in self.progress.clone().map(target) {
            while victim.rounds.load(SeqCst) <= last_round {
                self.assert_running();
                sleep_for_async(Duration::from_millis(50)).await;
            }
        }
    }

    /// Returns the number of each victim's last round.
    async fn stop(self) -> [u64; 2] {
        for victim in &self.progress {
            victim.must_stop.store(true, SeqCst);
        }
        self.tasks.join_all().await;

        self.progress.map(|victim| {
            let rounds = victim.rounds.load(SeqCst);
            let repeated = victim.repeated_calls.load(SeqCst);
            report("victim", &format!("{rounds} rounds, {repeated} calls repeated"));
            rounds
        })
    }
}

/// Runs floods until each has run into its limit, and the victims and the operator were served after that.
async fn exhaust(site: &Site, victims: &mut Victims, resource: &str, floods: &[Flood]) {
    let stopwatch = Stopwatch::start();
    let mut tasks = JoinSet::new();
    let running: Vec<_> = floods.iter().map(|flood| (flood, flood.start(&mut tasks))).collect();

    for (flood, outcomes) in &running {
        while flood.limits_reached(outcomes).is_none() {
            victims.assert_running();
            let is_overdue = stopwatch.elapsed() > WAIT_TIMEOUT;
            assert!(!is_overdue, "{resource}: {} has met no limit: {outcomes:?}", flood.name);
            sleep_for_async(Duration::from_millis(50)).await;
        }
    }
    victims.wait_for_rounds().await;
    site.admin("etcd list");

    assert!(tasks.try_join_next().is_none(), "a flood has failed");
    for (flood, outcomes) in &running {
        let refusals = flood.limits_reached(outcomes).expect("it was reached");
        report(&format!("{resource}: {}", flood.name), &refusals);
    }
    tasks.shutdown().await;
}

/// Runs all floods at once. They take resources from each other, so not each of them reaches its own limit.
async fn exhaust_everything(victims: &mut Victims, floods: impl Iterator<Item = &Flood>) {
    let mut tasks = JoinSet::new();
    for flood in floods {
        flood.start(&mut tasks);
    }
    sleep_for_async(Duration::from_secs(2)).await;
    victims.wait_for_rounds().await;
    tasks.shutdown().await;
}

/// Checks that the cluster of `process` has the victims' last writes.
async fn assert_has_last_writes(site: &Site, process: &Process, [user, bank]: [u64; 2]) {
    let app = site.stranger().at(process.etcd_address());
    let etcd = until_async("the user logs in", async || {
        let connection = app.connect().await.ok()?;
        Some(Connection { token: connection.log_in("app", PASSWORD).await.ok()?, ..connection })
    });
    let found = etcd.await.get("app/").await.expect("a read");
    assert!(found == [("app/value".into(), value_of(user), 0)], "the user's keys differ");

    let client = site.txn_client(process, "bank").await;
    let now = client.timestamp().await.expect("a timestamp");
    for key in ["alice", "bob"].map(|key| key_in(BANK, key)) {
        let found = until_async("the bank reads", async || client.get(&key, now).await.ok()).await;
        assert!(found == value_of(bank), "{key:?} differs");
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn victims_lose_nothing_beside_hostile_neighbours() {
        if skerry_server::node::limits::raise_open_files_limit() < 4_096 {
            return skerry_tests::report_skipped("hostile neighbours", "too few files may be open");
        }
        let site = Site::start().await;
        let mut victims = Victims::start(&site);
        victims.wait_for_rounds().await;

        trespasses::claim_the_victims_identity(&site).await;
        trespasses::import_extreme_numbers(&site).await;
        trespasses::set_expensive_hashes(&site).await;
        trespasses::write_large_revisions(&site).await;

        let large_get = site.prepare_large_get().await.expect("the limited client is served");
        let floods = floods::floods(&site, large_get.clone());
        for (resource, floods) in &floods {
            exhaust(&site, &mut victims, resource, floods).await;
        }
        exhaust_everything(&mut victims, floods.values().flatten()).await;

        // The limited client could not see whether its unread responses had the value, or only a region error.
        let shop = site.txn_client(&site.process, "shop").await;
        let response = shop.store.tikv().kv_get(large_get).await.expect("a response");
        assert_eq!(response.get_ref().value.len(), LARGE);

        trespasses::trespass_as_user(&site).await;
        trespasses::trespass_as_limited_client(&site).await;
        victims.wait_for_rounds().await;
        let last_rounds = victims.stop().await;
        assert_has_last_writes(&site, &site.process, last_rounds).await;

        site.wait_for_backup().await;
        site.admin("backup stop");
        assert_has_last_writes(&site, &site.restore(), last_rounds).await;
    }
}
