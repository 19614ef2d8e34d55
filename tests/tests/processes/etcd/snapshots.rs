//! Snapshot files, out of a tenant and into another. `tests/clients/etcd/migration_test.go` tries them on a real etcd.

use skerry_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use skerry_proto::etcdserverpb::{RangeRequest, SnapshotRequest};
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on};
use skerry_tests::process::{TestEnv, ctl};
use tonic::Code;

use super::tenants::{json, listed};

/// Returns the snapshot file of a tenant.
pub(super) fn save(etcd: &EtcdTestClient) -> Vec<u8> {
    let call = block_on(MaintenanceClient::new(etcd.channel()).snapshot(SnapshotRequest {}));
    let mut responses = call.expect("the tenant responds").into_inner();

    let mut file = Vec::new();
    let mut announced_bytes = None;
    while let Some(response) = block_on(responses.message()).expect("the snapshot succeeds") {
        file.extend_from_slice(&response.blob);
        announced_bytes.get_or_insert(file.len() + response.remaining_bytes as usize);
    }
    assert_eq!(announced_bytes, Some(file.len() - 32), "only the checksum is not announced");
    file
}

#[test]
fn a_saved_tenant_is_imported_with_its_history_unless_the_file_is_damaged() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let scheduler = cluster.addresses().scheduler;
    let source = EtcdTestClient::new(cluster.etcd_address());
    let mut revision = 0;
    for number in 0..8 {
        revision = source
            .put(&format!("key-{}", number % 3), &number.to_string().repeat(600_000))
            .unwrap();
    }

    let path = env.path("snapshot.db");
    let import = |arguments: &str, content: &[u8]| {
        std::fs::write(&path, content).unwrap();
        format!("etcd import {arguments} {}", path.display())
    };
    let file = save(&source);
    let unchecked = &file[..file.len() - 32];
    let mut damaged = file.clone();
    damaged[file.len() / 2] ^= 1;

    ctl(scheduler, &import("copy", &damaged)).assert_failed(&["snapshot.db", "is damaged"]);
    ctl(scheduler, &import("copy", &file[..file.len() / 2])).assert_failed(&["is incomplete"]);
    ctl(scheduler, &import("copy", unchecked)).assert_failed(&["--skip-hash-check"]);
    ctl(scheduler, "etcd import copy missing.db").assert_failed(&["No such file"]);
    assert_eq!(listed(scheduler), ["default:1"]);

    assert_eq!(json(scheduler, &import("copy", &file))["import"]["source_revision"], revision);
    let copy = source.tenant("copy");
    let past = RangeRequest { revision: 4, ..all_keys_request() };
    assert!(copy.range(past.clone()).unwrap().kvs == source.range(past.clone()).unwrap().kvs);
    assert!(save(&copy) == file);
    assert_eq!(copy.put("next", "").unwrap(), revision + 1);

    let small = json(scheduler, &import("small --quota 1MiB", &file));
    assert!(small["stored_bytes"].as_u64().unwrap() > 8 * 600_000, "{small}");

    json(scheduler, &import("bumped --bump-revision --skip-hash-check", unchecked));
    let bumped = source.tenant("bumped");
    assert!(bumped.get("key-1").unwrap() == source.get("key-1").unwrap());
    assert_eq!(bumped.range(past).unwrap_err().code(), Code::OutOfRange);
    assert!(bumped.put("next", "").unwrap() > revision + 1_000_000);
}
