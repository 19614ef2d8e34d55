//! Limited clients that are granted a keyspace, when it is created, renamed, restored or copied to a standby.

use std::path::PathBuf;

use serde_json::Value;
use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::kvrpcpb::ScanLockRequest;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_tests::process::Process;

use super::roles::issue;
use super::*;

const BY_NAME: &str = "{ name = 'bank', keyspace = 'bank' }, { name = 'shop', keyspace = 'shop' }";
const BY_ID: &str = "{ name = 'bank', keyspace = 1 }, { name = 'shop', keyspace = 2 }";

/// A cluster of API version 2 whose store and scheduler are separate processes.
struct Site<'a> {
    certs: &'a Certs,
    config: PathBuf,
    scheduler: Process,
    store: Process,
}

fn create_certs(env: &TestEnv) -> Certs {
    let certs = Certs::create(env, "certs");
    issue(&certs, "bank");
    issue(&certs, "shop");
    certs
}

fn config_with(entries: &str) -> String {
    format!("storage.api-version = 2\nsecurity.limited-clients = [{entries}]")
}

impl<'a> Site<'a> {
    fn start(env: &TestEnv, certs: &'a Certs, name: &str, entries: &str) -> Site<'a> {
        let config = env.write_file(&format!("{name}.toml"), &config_with(entries));
        let start = |launch: Launcher| {
            launch.flag("--certs", certs.directory.path()).flag("--config", &config).start()
        };
        let scheduler = start(env.scheduler().flag("--data-dir", env.path(name)));
        let store =
            start(env.named_server(scheduler.addresses().scheduler, &format!("{name}-store")));
        Site { certs, config, scheduler, store }
    }

    /// Starts a cluster in which `bank` and `shop` have each written a key to their keyspace.
    async fn start_primary(env: &TestEnv, certs: &'a Certs, entries: &str) -> Site<'a> {
        let site = Site::start(env, certs, "primary", entries);
        for name in ["bank", "shop"] {
            site.ctl(&format!("keyspace create {name}")).assert_success();
            site.until_status(204, name, "PUT", name).await;
        }
        site
    }

    /// Starts a cluster in which the id of the primary's keyspace `bank` is taken.
    fn start_spare(env: &TestEnv, certs: &'a Certs, entries: &str) -> Site<'a> {
        let site = Site::start(env, certs, "spare", entries);
        site.ctl("keyspace create smoke-test").assert_success();
        site
    }

    fn address(&self) -> SocketAddr {
        self.scheduler.addresses().scheduler
    }

    fn ctl(&self, words: &str) -> ProcessOutput {
        self.certs.ctl(self.address(), words)
    }

    /// Repeats a request of `client` for a key in `keyspace` until it gets `status`.
    async fn until_status(&self, status: u16, client: &str, method: &str, keyspace: &str) {
        let request = format!("{method} /kv/txn/secret?keyspace={keyspace}");
        let dialer = self.certs.dialer(client);
        until_async(&format!("{client} gets {status} for {request}"), async || {
            ask(&dialer, self.address(), &request).await.ok().filter(|(found, _)| *found == status)
        })
        .await;
    }

    /// Changes `limited-clients`, and waits until the scheduler has reloaded it.
    async fn set_entries(&self, entries: &str) {
        let admin = self.certs.dialer("admin");
        let settings = async || {
            let (_, response) =
                ask(&admin, self.address(), "GET /pd/api/v1/backup/settings").await.ok()?;
            serde_json::from_str::<Value>(response.split_once("\r\n\r\n")?.1).ok()
        };
        let before = settings().await.expect("the settings");
        std::fs::write(&self.config, config_with(entries)).expect("the file is writable");
        until_async("the roles are reloaded", async || {
            settings().await.filter(|now| *now != before)
        })
        .await;
    }

    async fn until_health_says(&self, words: &str) {
        until_async(words, async || self.ctl("health").stdout.contains(words).then_some(())).await;
    }

    async fn assert_each_client_has_only_its_keyspace(&self) {
        for (client, other) in [("bank", "shop"), ("shop", "bank")] {
            self.until_status(200, client, "GET", client).await;
            let request = format!("GET /kv/txn/secret?keyspace={other}");
            let response = ask(&self.certs.dialer(client), self.address(), &request).await;
            assert_eq!(response.expect("a response").0, 403);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_gets_the_keyspace_that_has_the_granted_name_now() {
    let env = TestEnv::new();
    let certs = create_certs(&env);
    let site = Site::start(&env, &certs, "site", "{ name = 'bank', keyspace = 'bank' }");
    site.until_status(403, "bank", "PUT", "DEFAULT").await;
    site.until_health_says("the keyspace \"bank\", which does not exist").await;

    let creation = ask(&certs.dialer("bank"), site.address(), "POST /pd/api/v2/keyspaces").await;
    assert_eq!(creation.unwrap().0, 403);
    site.ctl("keyspace create bank").assert_success();
    site.until_status(204, "bank", "PUT", "bank").await;

    site.ctl("keyspace rename bank archive").assert_success();
    site.until_status(403, "bank", "GET", "archive").await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restore_gives_no_limited_client_new_keys() {
        let env = TestEnv::new();
        let certs = create_certs(&env);
        let primary = Site::start_primary(&env, &certs, BY_ID).await;
        let restore = format!("backup restore {}", env.path("backups").display());
        primary.ctl(&restore.replace("restore", "create")).assert_success();

        // Ids still work, with advice.
        primary.until_health_says("replace each id with the name").await;
        let check = Launcher::new("config").arg("check").arg(&primary.config);
        let check = check.flag("--certs", certs.directory.path()).run_to_end();
        assert!(check.status.success(), "{check:?}");
        assert!(check.stderr.contains("replace each id with the name"), "{}", check.stderr);

        // The keyspace `shop` would keep its id 2, and `bank` get the id 3.
        let spare = Site::start_spare(&env, &certs, "{ name = 'shop', keyspace = 3 }");
        spare.ctl(&restore).assert_failed(&["\"shop\" would get keys of keyspace bank", "by name"]);
        assert!(!spare.ctl("keyspace list").stdout.contains("bank"));

        spare.set_entries(BY_NAME).await;
        spare
            .ctl(&format!("{restore} --keyspace bank --into-keyspace shop"))
            .assert_failed(&["\"shop\" would get keys of keyspace bank"]);
        spare.ctl(&restore).assert_success();
        spare.assert_each_client_has_only_its_keyspace().await;
        let (_, shop) =
            ask(&certs.dialer("admin"), spare.address(), "GET /pd/api/v2/keyspaces/id/2")
                .await
                .unwrap();
        assert!(shop.contains("\"shop\""), "{shop}");

        // In the backup's own cluster, a right that is newer than the backup is no obstacle.
        primary.set_entries("{ name = 'shop', keyspace = 'bank' }").await;
        primary.ctl(&format!("{restore} --keyspace bank --overwrite")).assert_success();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_standby_gives_no_limited_client_new_keys() {
        let env = TestEnv::new();
        let certs = create_certs(&env);
        let primary = Site::start_primary(&env, &certs, BY_NAME).await;
        let location = env.path("backups").display().to_string();
        primary.ctl(&format!("backup every 1h {location} --log")).assert_success();
        until_async("there is a backup", async || {
            primary.ctl(&format!("backup describe {location}")).status.success().then_some(())
        })
        .await;

        let too_wide = "{ name = 'shop', keyspace = 'bank' }";
        let refusal = ["\"shop\" would get keys of keyspace bank"];
        let follow = format!("backup restore {location} --follow");
        let spare = Site::start_spare(&env, &certs, too_wide);
        spare.ctl(&follow).assert_failed(&refusal);

        spare.set_entries(BY_NAME).await;
        let _follower = Launcher::new("ctl")
            .flag("--scheduler-addr", spare.address().to_string())
            .flag("--certs", certs.directory.path())
            .args(&follow)
            .start_until_logged("is a standby");
        until_async("the standby has a copy", async || {
            let status: Value =
                serde_json::from_str(&spare.ctl("--json backup status").stdout).ok()?;
            (status["standby"]["ts"].as_u64()? > 0).then_some(())
        })
        .await;
        assert_shop_may_not_scan_locks(&spare).await;
        drop(primary);

        spare.set_entries(too_wide).await;
        spare.ctl("backup promote --force").assert_failed(&refusal);
        spare.ctl("backup promote --force --as-is").assert_failed(&refusal);

        spare.set_entries(BY_NAME).await;
        spare.ctl("backup promote --force").assert_success();
        spare.assert_each_client_has_only_its_keyspace().await;
    }

    /// Other clients may scan the locks of a standby, which show keys.
    async fn assert_shop_may_not_scan_locks(standby: &Site<'_>) {
        let shop = standby.certs.dialer("shop");
        let addresses = [standby.address().to_string()];
        let scheduler = SchedulerClient::connect_with(&addresses, shop.clone()).await;
        let keyspace =
            scheduler.expect("a scheduler").keyspace("shop").await.expect("it is copied");
        let prefix = [b'x', 0, 0, keyspace.id.expect("an id") as u8];

        until_async("the store refuses the scan as a standby", async || {
            let scan = ScanLockRequest {
                start_key: [&prefix[..], b"a"].concat().into(),
                end_key: [&prefix[..], b"z"].concat().into(),
                ..Default::default()
            };
            let mut store = TikvClient::new(channel(&shop, standby.store.addresses().store));
            store
                .kv_scan_lock(scan)
                .await
                .err()
                .filter(|status| status.message().contains("standby"))
        })
        .await;
    }
}
