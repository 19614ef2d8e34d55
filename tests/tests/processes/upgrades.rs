//! Data of earlier releases is read, and a cluster is upgraded and downgraded one process at a time.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use skerry_client::Dialer;
use skerry_kv::embedded::Db;
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_raftstore::engine::format;
use skerry_tests::cluster::{Cluster, Placement, split_evenly};
use skerry_tests::corruption::copy_directory;
use skerry_tests::etcd::{EtcdTestClient, block_on};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{Launcher, Process, TestEnv, binary, ctl};
use skerry_tests::wait;
use skerry_tests::workload::{KeyPattern, Workload};
use skerry_tests::{report_skipped, text_from_environment};

/// The archives were made by the scripts beside them.
fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}

fn unpack(name: &str) -> TestEnv {
    let env = TestEnv::new();
    let archive = releases().join(format!("{name}.tar.gz"));
    let tar = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(env.path("")).status();
    assert!(tar.is_ok_and(|status| status.success()), "no data of {name}");
    env
}

fn assert_has_the_pairs(process: &Process) {
    let stdout_of = |words| ctl(process.addresses().scheduler, words).stdout;
    assert_eq!(stdout_of("raw get in-a-table in-the-log"), "in-a-table\t1\nin-the-log\t2");
    assert_eq!(stdout_of("txn get in-a-table in-the-log"), "in-a-table\t3\nin-the-log\t4");
    for key in ["in-a-table", "in-the-log"] {
        let value =
            EtcdTestClient::new(process.etcd_address()).get(key).expect("the tenant serves");
        assert_eq!(value.as_deref(), Some("etcd"));
    }
}

/// Checks that the tenant `shop` has its own CA, and a user who may only read the key `a`.
fn assert_has_the_users_and_the_ca(process: &Process, release: &TestEnv) {
    let shown = ctl(process.addresses().scheduler, "--json etcd show shop").stdout;
    let tenant: Value = serde_json::from_str(&shown).expect("the tenant exists");
    let ca = fs::read_to_string(release.path("shop-ca.crt")).expect("it is in the archive");
    assert_eq!(tenant["trusted_ca"], ca);
    assert_eq!(tenant["allowed_names"], json!(["@issued", "@common-name"]));

    let error = EtcdTestClient::new(process.etcd_address())
        .tenant("shop")
        .get("a")
        .expect_err("it needs a user");
    assert_eq!(error.message(), "etcdserver: user name is empty");

    let mut http = block_on(HttpConnection::open_plaintext(process.etcd_address()));
    let mut post = |path: &str, headers: &str, body: Value| {
        let head = format!("POST /v3/{path}\nHost: shop.localhost{headers}");
        block_on(http.request(&head, body.to_string().as_bytes())).expect("the tenant serves")
    };
    let login =
        post("auth/authenticate", "", json!({"name": "reader", "password": "secret"})).json();
    let token =
        format!("\nAuthorization: {}", login["token"].as_str().expect("the password is right"));
    assert_eq!(post("kv/range", &token, json!({"key": "YQ=="})).json()["kvs"][0]["value"], "YQ==");
    assert_eq!(post("kv/put", &token, json!({"key": "YQ=="})).status, 403);
}

/// Restores the backup of an unpacked archive into a new cluster, whose data is in `target`.
fn restore(archive: &TestEnv, target: &TestEnv) -> Process {
    let process = target.playground().start();
    let command = format!("backup restore {}", archive.path("backups").display());
    ctl(process.addresses().scheduler, &command).assert_success();
    process
}

/// Returns the contents of every file below `directory`.
fn read_files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).expect("the directory exists") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(read_files(&path));
        } else {
            let contents = fs::read(&path).expect("the file is readable");
            files.insert(path, contents);
        }
    }
    files
}

#[test]
fn a_certificate_of_0_2_0_works_until_the_advice_of_health_is_followed() {
    let env = unpack("0.2.0");
    let certs = CertDirectory::new(&env.path("certs"));
    let authority = Authority::open_or_create(&certs).unwrap();
    authority.issue_roles(&[], 1).unwrap();
    authority.issue("old", &CertSubject::client("etcd:default:1", 1)).unwrap();
    let process = env.playground().flag("--certs", certs.path()).start();
    let admin = |words: &str| {
        ctl(process.addresses().scheduler, &format!("--certs {} {words}", certs.path().display()))
    };
    let read = |holder: &str| {
        let dialer = Dialer::with_files(certs.ca(), certs.cert(holder), certs.key(holder)).unwrap();
        EtcdTestClient::with_dialer(process.etcd_address(), dialer).get("in-a-table")
    };

    wait::until("the old certificate works", || read("old").ok());
    let advice = "etcd set default --allowed-names '@issued'";
    wait::until("health warns", || admin("health").stdout.find(advice));

    admin("etcd cert default").assert_success();
    read("etcd/default/client").unwrap();
    for tenant in ["default", "shop"] {
        admin(&format!("etcd set {tenant} --allowed-names @issued")).assert_success();
    }
    wait::until("the old certificate is refused", || read("old").err());
    read("etcd/default/client").unwrap();
    wait::until("health is content", || {
        (!admin("health").stdout.contains("common name")).then_some(())
    });
}

/// The promise of `docs/reference/compatibility.md`.
#[test]
fn the_data_and_the_backup_of_every_release_are_read() {
    let files = fs::read_dir(releases()).unwrap().map(|entry| entry.unwrap().file_name());
    let names = files.filter_map(|name| Some(name.to_str()?.strip_suffix(".tar.gz")?.to_string()));
    let versions: Vec<_> = names.filter(|name| name.starts_with(char::is_numeric)).collect();
    assert!(versions.contains(&"0.2.0".to_string()), "{versions:?}");

    for version in versions {
        let env = unpack(&version);
        let target = TestEnv::new();
        for process in [env.playground().start(), restore(&env, &target)] {
            assert_has_the_pairs(&process);
            assert_has_the_users_and_the_ca(&process, &env);
        }
    }
}

/// Such data still has the encodings of the release that first wrote it.
#[test]
fn data_that_the_oldest_release_has_upgraded_is_read_and_backed_up() {
    let env = unpack("upgraded-0.2.0");
    let target = TestEnv::new();
    assert_has_the_pairs(&restore(&env, &target));

    let process = env.playground().start();
    assert_has_the_pairs(&process);

    // The archive was made in another directory, so the cluster may be a copy.
    let scheduler = process.addresses().scheduler;
    let location = env.path("backups").display().to_string();
    ctl(scheduler, &format!("backup create {location}")).assert_failed(&["confirm-move"]);
    ctl(scheduler, "backup confirm-move").assert_success();

    ctl(scheduler, &format!("backup create {location}")).assert_success();
    ctl(scheduler, &format!("backup verify {location}")).assert_success();
}

#[test]
fn data_of_an_unsupported_format_is_refused_with_advice_and_left_unchanged() {
    let env = unpack("format-5");
    let data = env.path("data");
    let files_before = read_files(&data);
    let advice = ["data format 5 is too old", "Skerry 0.2.0", "skerry ctl upgrade finish"];

    let scheduler = env.scheduler().flag("--data-dir", data.join("scheduler"));
    let store = env.named_server(scheduler.addresses().scheduler, "data/store-1");
    let larger_playground = env.playground().flag("--stores", "3");
    for launcher in [scheduler, store, env.playground(), larger_playground] {
        launcher.run_to_end().assert_refused(&advice);
    }

    let file = env.write_file("old.toml", &format!("storage.data-dir = '{}'", data.display()));
    let checked = Launcher::new("config").arg("check").arg(file).run_to_end();
    assert!(advice.iter().all(|words| checked.stdout.contains(words)), "{checked:?}");
    assert!(!checked.status.success(), "{checked:?}");

    let Err(error) = Db::open(&data) else { panic!("the embedded database has opened") };
    assert!(advice.iter().all(|words| error.to_string().contains(words)), "{error}");

    assert!(read_files(&data) == files_before, "a refused directory has changed");
}

#[test]
fn a_copy_of_unsupported_data_in_the_data_directory_does_not_prevent_a_start() {
    let env = unpack("0.2.0");
    let old = unpack("format-5");
    copy_directory(&old.path("data"), &env.path("data/before-upgrade"));

    assert_has_the_pairs(&env.playground().start());
}

#[test]
fn the_data_of_the_oldest_format_is_read_and_upgraded() {
    let env = unpack("0.2.0");
    let launch = env.playground();
    let output = |words: &str| {
        let result = ctl(launch.addresses().scheduler, words);
        result.assert_success();
        result.stdout
    };

    for expected in [format::OLDEST, format::NEWEST] {
        let process = launch.start();
        assert!(output("upgrade status").contains(&format!("uses data format {expected}")));
        assert_has_the_pairs(&process);
        output("raw put new 5");
        output("upgrade finish");
        process.stop().assert_success();
    }
}

/// Restarts every process with `program`, and waits each time until the cluster is whole and the clients write.
fn roll(cluster: &Cluster, program: &Path, writers: &Workload) {
    for instance in cluster.instances() {
        instance.stop();
        instance.set_launch(instance.launch().program(program));
        instance.start();
        cluster.wait_until_replicated(3);
        writers.wait_for_writes(500);
    }
}

#[test]
#[ignore = "nightly"]
fn a_cluster_under_load_is_upgraded_and_goes_back_without_a_failed_operation() {
    let Some(before) = text_from_environment("SKERRY_BEFORE").map(PathBuf::from) else {
        return report_skipped("an upgrade", "SKERRY_BEFORE does not name an older binary");
    };
    let mut cluster = Cluster::builder().separate_processes(1, 3).program(&before).start();
    let scheduler = cluster.address();
    let status = ctl(scheduler, "upgrade status").stdout;
    let is_format_older = !status.contains(&format!("uses data format {}", format::NEWEST));
    let writers = Workload::builder(scheduler)
        .keys(KeyPattern::PerWriter(200))
        .value_size(200)
        .pause_ms(2)
        .start();
    roll(&cluster, &binary(), &writers);

    // A new store gets replicas only if there are several regions to balance.
    split_evenly(scheduler, 16);

    println!("a store of the old release joins, and gets snapshots from the new one");
    cluster.add_store().start();
    let old = cluster.store_id(3);
    wait::until("it has replicas", || {
        Placement::fetch(scheduler).replica_counts().contains_key(&old).then_some(())
    });
    if is_format_older {
        ctl(scheduler, "upgrade finish").assert_failed(&[&format!("store {old}")]);
    }

    println!("downgrade, then upgrade permanently");
    roll(&cluster, &before, &writers);
    roll(&cluster, &binary(), &writers);
    println!("{}", ctl(scheduler, "upgrade status").stdout);
    ctl(scheduler, "upgrade finish").assert_success();
    writers.finish();

    if is_format_older {
        cluster.store(0).stop();
        let refused = cluster.store(0).launch().program(&before).run_to_end();
        refused.assert_refused(&["format"]);
    }
    cluster.stop();
}

mod slow {
    use super::*;

    #[test]
    fn a_schedule_quota_and_setting_that_the_oldest_release_has_upgraded_stay_in_effect() {
        let env = unpack("records-upgraded-0.2.0");
        let s3 = skerry_tests::s3::FakeS3::start();
        let process =
            env.playground().flag("--api-version", "2").environment(s3.environment()).start();
        let output = |words| ctl(process.addresses().scheduler, words).stdout;

        assert!(output("--json quota list").contains(&(7_u64 << 30).to_string()));
        wait::until("the store has the setting", || {
            output("config show").contains("777").then_some(())
        });
        wait::until("the schedule makes a backup", || {
            output("backup status").contains("recovery point").then_some(())
        });
    }
}
