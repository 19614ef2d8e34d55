//! Clients of TiKV's API can neither write into a tenant's range nor remove its rows.

use bytes::Bytes;
use skerry_proto::codec::decode_bytes;
use skerry_proto::etcd::TenantId;
use skerry_proto::kvrpcpb::*;
use skerry_tests::client::RawClient;
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::{EtcdTestClient, block_on};

#[test]
fn no_request_of_tikvs_api_reaches_a_tenant() {
    let cluster = Cluster::builder().separate_processes(1, 1).start();
    let etcd = EtcdTestClient::new(cluster.store(0).etcd_address());
    etcd.put("key", "value").unwrap();

    let mut regions = cluster.regions().unwrap().into_iter().filter_map(|route| route.region);
    let region = regions.find(|region| TenantId::from_region(region).is_some()).unwrap();
    let client = block_on(RawClient::for_key(cluster.address(), &region.start_key)).unwrap();

    macro_rules! send {
        ($method:ident, $request:ident { $($field:ident: $value:expr),* }) => {{
            #[allow(clippy::needless_update)]
            let request = $request { context: client.context(), $($field: $value.clone(),)* ..Default::default() };
            block_on(client.store().$method(request)).unwrap().into_inner()
        }};
    }

    let raw = region.start_key;
    let end = region.end_key;
    let user = Bytes::from([decode_bytes(&raw).unwrap().0, vec![1]].concat());
    let puts = vec![Mutation { key: user.clone(), value: "v".into(), ..Default::default() }];
    let prewrite = send!(
        kv_prewrite,
        PrewriteRequest { mutations: puts, primary_lock: user, start_version: 9 }
    );
    for error in [
        &send!(raw_put, RawPutRequest { key: raw, value: raw }).error,
        &send!(raw_compare_and_swap, RawCasRequest { key: raw, previous_not_exist: true }).error,
        &prewrite.errors[0].abort,
        &send!(split_region, SplitRegionRequest { split_key: user }).errors[0].abort,
    ] {
        assert!(error.contains("reserved for etcd tenants"), "{error}");
    }

    let rollback =
        send!(kv_batch_rollback, BatchRollbackRequest { keys: vec![user], start_version: 9 });
    let scan = send!(raw_scan, RawScanRequest { start_key: raw, limit: 9 });
    let deleted = send!(raw_delete_range, RawDeleteRangeRequest { start_key: raw, end_key: end });
    let destroyed =
        send!(unsafe_destroy_range, UnsafeDestroyRangeRequest { start_key: raw, end_key: end });
    assert_eq!((rollback, scan, deleted, destroyed), Default::default());

    assert_eq!(etcd.get("key").unwrap().as_deref(), Some("value"));
    cluster.stop();
}
