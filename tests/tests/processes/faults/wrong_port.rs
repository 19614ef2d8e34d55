//! An etcd client uses its default port, which is the scheduler's.

use skerry_client_core::blocking::block_on;
use skerry_proto::etcdserverpb::DeleteRangeRequest;
use skerry_tests::etcd::{EtcdTestClient, all_keys_request};

use super::{builder, start_paused};

#[test]
fn an_etcd_client_at_the_schedulers_port_is_refused_and_changes_nothing() {
    let cluster = builder(1).build();
    cluster.store(0).set_flag("--api-version", "2");
    let cluster = start_paused(cluster);
    let location = cluster.env().path("backups").display().to_string();
    cluster.ctl_ok(&format!("backup every 1h {location}"));
    cluster.ctl_ok("quota set keyspace/DEFAULT 7GiB");
    cluster.ctl_ok("config set server.slow-request-threshold 777ms");

    let etcd = EtcdTestClient::new(cluster.address());
    let delete_all = DeleteRangeRequest { key: "/".into(), range_end: "0".into(), prev_kv: false };
    let refusals = [
        etcd.put("/config/a", "1").unwrap_err(),
        etcd.put("/skerry/backup/schedule", "null").unwrap_err(),
        etcd.get("/config/a").unwrap_err(),
        etcd.range(all_keys_request()).unwrap_err(),
        block_on(etcd.kv().delete_range(delete_all)).unwrap_err(),
    ];
    let advice = format!("etcd's API is at {}", cluster.store(0).etcd_address());
    for refusal in refusals {
        assert!(refusal.message().contains(&advice), "{refusal}");
    }
    assert_eq!(etcd.get("health").unwrap(), None);

    assert!(cluster.ctl_ok("backup status").contains(&location));
    assert_eq!(cluster.ctl_json("quota list")[0]["quota_bytes"], 7_u64 << 30);
    assert!(cluster.ctl_ok("config show").contains("777"));
}

#[test]
fn a_refusal_by_role_names_the_etcd_port() {
    let cluster = builder(1).tls().start();
    let advice = format!("etcd's API is at {}", cluster.store(0).etcd_address());

    for (holder, reason) in [("client", "lacks the role admin"), ("admin", "only the keys of TiKV")]
    {
        let etcd = EtcdTestClient::with_dialer(cluster.address(), cluster.dialer(holder));
        let refusal = etcd.put("/config/a", "1").unwrap_err();
        assert!(refusal.message().contains(reason), "{refusal}");
        assert!(refusal.message().contains(&advice), "{refusal}");
    }
}
