//! Backups and restores of etcd tenants, and imports from a real etcd.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use prost::Message as _;
use skerry_proto::etcdpb::backup_client::BackupClient;
use skerry_proto::etcdpb::{ExportRequest, Load};
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::*;
use skerry_tests::client::http_with_body;
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on, next_response};
use skerry_tests::process::{TestEnv, binary, ctl, free_port};
use skerry_tests::report_skipped;
use skerry_tests::wait::until;
use tonic::Code;

use super::forwarding;
use super::tenants::{json, listed, until_shown};

const LEASE: i64 = 7;

/// A process that is killed when it is dropped.
struct Running(Child);

impl Running {
    fn start(command: &mut Command, words: &str) -> std::io::Result<Running> {
        command
            .args(words.split(' '))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(Running)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// Writes `count` values of 100 kB, and a key with two versions and a lease. Returns all.
fn fill(etcd: &EtcdTestClient, count: usize) -> RangeResponse {
    for number in 0..count {
        etcd.put(&format!("key-{number}"), &format!("{number:04}").repeat(25_000))
            .expect("the tenant responds");
    }

    etcd.put("leased", "1").expect("the tenant responds");
    block_on(
        LeaseClient::new(etcd.channel()).lease_grant(LeaseGrantRequest { id: LEASE, ttl: 900 }),
    )
    .expect("the tenant responds");
    block_on(etcd.kv().put(PutRequest {
        key: "leased".into(),
        lease: LEASE,
        ..Default::default()
    }))
    .expect("the tenant responds");

    etcd.range(all_keys_request()).expect("the tenant responds")
}

#[track_caller]
fn assert_copy(copy: &EtcdTestClient, original: &RangeResponse) {
    let found = copy.range(all_keys_request()).expect("the tenant responds");
    assert!(found.kvs == original.kvs, "{} keys differ from {}", found.count, original.count);

    let new = found.header.expect("the tenant responds");
    let old = original.header.expect("the tenant responds");
    assert!(new.revision > old.revision + 1_000_000_000);
    assert_ne!(new.cluster_id, old.cluster_id);

    let past = copy.range(RangeRequest { revision: old.revision, ..all_keys_request() });
    assert!(past.expect_err("the past is compacted").message().contains("compacted"));

    let request = LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease = block_on(LeaseClient::new(copy.channel()).lease_time_to_live(request))
        .expect("the tenant responds")
        .into_inner();
    assert!(lease.granted_ttl == 900 && lease.ttl > 300 && lease.keys == ["leased"], "{lease:?}");
}

#[test]
fn tenants_are_backed_up_by_their_changes_and_restored_with_their_cluster() {
    let env = TestEnv::new();
    let old = env.playground().start();
    let at = old.addresses().scheduler;
    let shop = EtcdTestClient::new(old.etcd_address()).tenant("shop");
    let [location, key] = ["backups", "key"].map(|name| env.path(name).display().to_string());
    let backup = |at: SocketAddr, words: &str| {
        json(at, &format!("backup {words} {location} --key-file {key}"))
    };
    let files = || std::fs::read_dir(env.path("backups/data")).unwrap().count();
    json(at, &format!("backup keygen {key}"));
    for words in ["create gone", "create shop --quota 1GiB", "create empty"] {
        json(at, &format!("etcd {words}"));
    }
    let first = fill(&shop, 40);
    assert_eq!(backup(at, "create")["etcd_keys"], 41);
    let count = files();
    assert!(count > 3, "{count}");
    assert_eq!(backup(at, "create")["read_bytes"], 0);
    json(at, "etcd delete gone");
    shop.put("key-17", &"x".repeat(100_000)).unwrap();
    let third = backup(at, "create")["ts"].as_u64().unwrap();
    assert_eq!(files(), count + 1);

    backup(at, &format!("restore --etcd-tenant shop --into-etcd-tenant before --at {}", third - 1));
    assert_copy(&shop.tenant("before"), &first);
    assert_eq!(backup(at, "expire --keep 0s")["deleted_files"], 1);
    assert_eq!(backup(at, "verify")["files"], count);

    // Its stores take less at once than a part has.
    let small = env.write_file("small.toml", "[storage]\nentry-size-max = \"1MiB\"\n");
    let new = env.playground().flag("--data-dir", env.path("new")).flag("--config", small).start();
    let at = new.addresses().scheduler;
    assert_eq!(backup(at, "restore")["pairs"], 41);
    assert_eq!(listed(at), ["shop:2", "empty:3"]);
    assert_eq!(json(at, "etcd show shop")["quota_bytes"], 1 << 30);
    assert_copy(
        &EtcdTestClient::new(new.etcd_address()).tenant("shop"),
        &shop.range(all_keys_request()).unwrap(),
    );
}

mod slow {
    use super::*;

    #[test]
    fn a_restore_overwrites_no_tenant_and_serves_no_partial_one() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let at = cluster.addresses().scheduler;
        let etcd = EtcdTestClient::new(cluster.etcd_address());
        let original = fill(&etcd, 60);
        let location = env.path("backups").display().to_string();
        json(at, &format!("backup every 1h {location}"));
        until_shown(at, "backup status", "backup 1, taken");
        ctl(at, &format!("backup restore {location}")).assert_failed(&["default exists already"]);

        let restore =
            format!("backup restore {location} --etcd-tenant default --into-etcd-tenant copy");
        let slow = format!("ctl --scheduler-addr {at} {restore} --rate 1");
        let running = Running::start(&mut Command::new(binary()), &slow).unwrap();
        until_shown(at, "etcd list", "loading");
        drop(running);
        assert_eq!(etcd.tenant("copy").get("key-0").unwrap_err().code(), Code::Unavailable);
        ctl(at, &restore).assert_failed(&["has not ended"]);

        let file = std::fs::read_dir(env.path("backups/data")).unwrap().next().unwrap().unwrap();
        std::fs::remove_file(file.path()).unwrap();
        ctl(at, &format!("{restore} --restart"))
            .assert_failed(&["[corruption=backup-file]", "Nothing was written"]);
        ctl(at, &format!("backup restore {location} --etcd-tenant default --replace"))
            .assert_failed(&["[corruption=backup-file]", "Nothing was written"]);
        assert_eq!(etcd.range(all_keys_request()).unwrap().count, original.count);
        let repaired = json(at, &format!("backup create {location}"));
        assert_eq!(repaired["etcd_tenants"].as_array().unwrap().len(), 1);
        json(at, &format!("{restore} --restart"));
        assert_copy(&etcd.tenant("copy"), &original);

        // A client of the first copy must not take the second for its continuation.
        let revision = etcd.tenant("copy").put("a", "").unwrap();
        json(at, "etcd delete copy");
        json(at, &restore);
        let seen = etcd.tenant("copy").range(RangeRequest { revision, ..all_keys_request() });
        assert!(seen.unwrap_err().message().contains("compacted"));
    }

    #[test]
    fn a_resumed_restore_keeps_complete_tenants_and_restarts_the_others() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let at = cluster.addresses().scheduler;
        let etcd = EtcdTestClient::new(cluster.etcd_address());
        json(at, "etcd create first");
        json(at, "etcd create second");
        let original = fill(&etcd.tenant("second"), 60);
        let location = env.path("backups").display().to_string();
        json(at, &format!("backup create {location}"));
        json(at, "etcd delete first");
        json(at, "etcd delete second");

        let slow = format!("ctl --scheduler-addr {at} backup restore {location} --rate 1");
        let running = Running::start(&mut Command::new(binary()), &slow).unwrap();
        until("the second has begun", || (listed(at) == ["first:3", "second:4"]).then_some(()));
        drop(running);
        json(at, &format!("backup restore {location} --resume"));
        assert_eq!(listed(at), ["first:3", "second:5"]);
        assert_copy(&etcd.tenant("second"), &original);
    }

    #[test]
    fn an_export_stays_at_its_revision_through_a_change_of_leader_and_a_compaction() {
        let cluster = forwarding::start();
        let etcd = forwarding::client(cluster.store(0));
        // More than the stream's buffers hold.
        let original = fill(&etcd, 150);

        let leader = forwarding::leader(&cluster, &etcd);
        let client = BackupClient::new(
            EtcdTestClient::new(cluster.store(leader).addresses().store).channel(),
        );
        let request = ExportRequest { tenant_id: 1, known: Vec::new() };
        let mut parts =
            block_on(client.max_decoding_message_size(usize::MAX).export(request)).unwrap();
        let mut response = next_response(parts.get_mut()).unwrap();
        let mut kvs = Vec::new();

        forwarding::move_leader(&cluster, leader);
        let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
        block_on(etcd.kv().delete_range(all)).unwrap();
        let revision = etcd.put("later", "").unwrap();
        block_on(etcd.kv().compact(CompactionRequest { revision, physical: true })).unwrap();

        while response.revision == 0 {
            kvs.extend(Load::decode(response.part).unwrap().kvs);
            response = next_response(parts.get_mut()).unwrap();
        }
        assert!(kvs == original.kvs && response.revision == revision - 2);
    }

    #[test]
    fn a_real_etcd_is_imported_with_its_leases() {
        let env = TestEnv::new();
        let address = format!("127.0.0.1:{}", free_port());
        let peers = free_port();
        let flags = format!(
            "--data-dir={} --listen-client-urls=http://{address} --advertise-client-urls=http://{address} \
         --listen-peer-urls=http://127.0.0.1:{peers} --max-request-bytes=3000000",
            env.path("etcd").display()
        );
        let Ok(_etcd) = Running::start(&mut Command::new("etcd"), &flags) else {
            return report_skipped("an import from etcd", "etcd is not installed");
        };
        let cluster = env.playground().start();
        let source = EtcdTestClient::new(&address);
        let at = cluster.addresses().scheduler;
        let ours = EtcdTestClient::new(cluster.etcd_address());
        until("etcd serves", || source.get("a").ok());
        let original = fill(&source, 30);
        let import =
            |name: &str| json(at, &format!("etcd import {name} http://{address}"))["import"].take();
        assert_eq!(import("quiet")["missed_revisions"], 0);
        assert_copy(&ours.tenant("quiet"), &original);

        let report = std::thread::scope(|scope| {
            let importing = scope.spawn(|| import("busy"));
            while !importing.is_finished() {
                source.put("written", "meanwhile").unwrap();
            }
            importing.join().unwrap()
        });
        assert_ne!(report["missed_revisions"], 0);
        let revision = report["source_revision"].as_i64().unwrap();
        let then = source.range(RangeRequest { revision, ..all_keys_request() }).unwrap();
        assert!(ours.tenant("busy").range(all_keys_request()).unwrap().kvs == then.kvs);

        ctl(at, &format!("etcd import none 127.0.0.1:{}", free_port()))
            .assert_failed(&["cannot be read"]);
        source.put("huge", &"x".repeat(2_900_000)).unwrap();
        ctl(at, &format!("etcd import none {address}"))
            .assert_failed(&[r#"the key "huge""#, "server.etcd-request-size-max"]);
        assert_eq!(listed(at), ["quiet:1", "busy:2"]);

        source.put("huge", "").unwrap();
        for (path, body) in [
            ("user/add", r#"{"name": "root", "password": "secret"}"#),
            ("user/grant", r#"{"user": "root", "role": "root"}"#),
            ("enable", "{}"),
        ] {
            let (status, response) =
                http_with_body(address.parse().unwrap(), "POST", &format!("/v3/auth/{path}"), body);
            assert_eq!(status, 200, "{response}");
        }
        assert_eq!(report["dropped_permissions"], false);
        assert_eq!(import("guarded --user root:secret")["dropped_permissions"], false);
        let guarded = ours.tenant("guarded");
        assert_eq!(guarded.get("leased").unwrap_err().message(), "etcdserver: user name is empty");
        crate::etcd::auth::log_in(&guarded, "root", "secret").unwrap();
    }

    #[test]
    fn an_interrupted_restore_in_place_leaves_the_tenant_serving() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let at = cluster.addresses().scheduler;
        let etcd = EtcdTestClient::new(cluster.etcd_address());
        let directory = env.path("backups").display().to_string();
        etcd.put("key", "saved").unwrap();
        // Enough data that a restore at 1 MiB/s can be interrupted.
        fill(&etcd, 100);
        json(at, &format!("backup create {directory}"));

        let replace = format!("backup restore {directory} --etcd-tenant default --replace");
        let slow = format!("ctl --scheduler-addr {at} {replace} --rate 1");
        let running = Running::start(&mut Command::new(binary()), &slow).unwrap();
        until_shown(at, "etcd list", "loading");
        drop(running);
        etcd.put("key", "a mistake").unwrap();

        json(at, &format!("{replace} --restart"));
        assert_eq!(etcd.get("key").unwrap().unwrap(), "saved");
        assert!(!ctl(at, "etcd list").stdout.contains("restoring"));
    }
}
