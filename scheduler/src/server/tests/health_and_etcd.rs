//! The health service and the etcd stand-in.

use skerry_proto::etcdserverpb::cluster_client::ClusterClient;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::{
    DeleteRangeRequest, MemberListRequest, PutRequest, RangeRequest, RangeResponse,
};
use skerry_proto::health::HealthCheckRequest;
use skerry_proto::health::health_check_response::ServingStatus;
use skerry_proto::health::health_client::HealthClient;
use skerry_proto::meta_storagepb::meta_storage_client::MetaStorageClient;
use skerry_proto::meta_storagepb::{GetRequest, WatchRequest};
use skerry_proto::pdpb::{GetGcStateRequest, GetMembersRequest};
use tonic::Code;

use super::harness::Served;

#[tokio::test(flavor = "multi_thread")]
async fn a_transactional_client_finds_the_member_and_an_etcd_without_keys() {
    let served = Served::start().await;
    let member = served.client().await.get_members(GetMembersRequest::default()).await;
    let member = member.expect("a member").into_inner().leader.expect("it leads");
    let mut etcd = ClusterClient::connect(served.url()).await.expect("connect");
    let listed = etcd.member_list(MemberListRequest { linearizable: true }).await.expect("a list");
    let listed = listed.into_inner();
    let [one] = &listed.members[..] else { panic!("{listed:?}") };
    assert_eq!((one.id, &one.name), (member.member_id, &member.name));
    assert_eq!(one.client_ur_ls, member.client_urls, "clients go there from now on");
    let header = listed.header.expect("always");
    assert_eq!((header.cluster_id, header.member_id), (served.cluster_id, member.member_id));

    let mut etcd = KvClient::connect(served.url()).await.expect("connect");
    let found = read(&mut etcd, SAVED_SAFE_POINT).await;
    assert_eq!((found.count, found.more), (0, false));
    assert_eq!(found.header.expect("always").cluster_id, served.cluster_id);
}

const SAVED_SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";

async fn read(etcd: &mut KvClient, key: &'static str) -> RangeResponse {
    let asked = RangeRequest { key: key.into(), ..RangeRequest::default() };
    etcd.range(asked).await.expect("a response").into_inner()
}

/// Older client libraries read the safe point from etcd, and abort reads that are too old themselves.
#[tokio::test(flavor = "multi_thread")]
async fn clients_read_and_write_the_safe_point_among_keys_of_their_own() {
    let served = Served::start().await;
    served.bootstrap().await;
    let mut etcd = KvClient::connect(served.url()).await.expect("connect");
    let put = |key: &'static str, value: &'static str| PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    };
    etcd.put(put(SAVED_SAFE_POINT, "77")).await.expect("it is raised");
    etcd.put(put("/tidb/note", "mine")).await.expect("it is kept");
    assert_eq!(read(&mut etcd, SAVED_SAFE_POINT).await.kvs[0].value, "77");
    assert_eq!(read(&mut etcd, "/tidb/note").await.kvs[0].value, "mine");
    let state = GetGcStateRequest { header: served.header(), ..GetGcStateRequest::default() };
    let state = served.client().await.get_gc_state(state).await.expect("a state").into_inner();
    assert_eq!(state.gc_state.expect("always").txn_safe_point, 77);
    let refused = etcd.put(put(SAVED_SAFE_POINT, "soon")).await.expect_err("that is no number");
    assert!(refused.message().contains("decimal"), "{refused:?}");

    let gone = DeleteRangeRequest { key: "/tidb/note".into(), ..DeleteRangeRequest::default() };
    assert_eq!(etcd.delete_range(gone).await.expect("it goes").into_inner().deleted, 1);
    let left = read(&mut etcd, "/tidb/note").await;
    assert_eq!((left.count, left.header.expect("always").revision), (0, 4));
}

#[tokio::test(flavor = "multi_thread")]
async fn service_discovery_reports_at_once_that_there_are_no_other_services() {
    let served = Served::start().await;
    let mut storage = MetaStorageClient::connect(served.url()).await.expect("connect");
    // The Go client's request at startup.
    let key = format!("/ms/{}/router/registry/", served.cluster_id);
    let range_end = format!("/ms/{}/router/registry0", served.cluster_id);
    let asked = GetRequest { key: key.clone().into(), range_end: range_end.into() };
    let found = storage.get(asked).await.expect("nothing").into_inner();
    assert_eq!((found.count, found.more), (0, false));
    let header = found.header.expect("always");
    assert_eq!(header.cluster_id, served.cluster_id);

    let start_revision = header.revision;
    let watch = WatchRequest { key: key.into(), start_revision, ..WatchRequest::default() };
    let mut watched = storage.watch(watch).await.expect("a stream").into_inner();
    served.stop().await;
    let end = watched.message().await.expect_err("it stops");
    assert_eq!(end.code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_serving_scheduler_passes_the_health_check() {
    let served = Served::start().await;
    let mut probe = HealthClient::connect(served.url()).await.expect("connect");
    for service in ["", "pdpb.PD"] {
        let service = service.to_string();
        let health = probe.check(HealthCheckRequest { service }).await.expect("a response");
        assert_eq!(health.into_inner().status(), ServingStatus::Serving);
    }
    let service = "no.such.Service".to_string();
    let unknown = probe.check(HealthCheckRequest { service }).await.expect_err("it is not here");
    assert_eq!(unknown.code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_of_a_scheduler_gets_the_current_status_at_once_and_the_stop_later() {
    let served = Served::start().await;
    let mut probe = HealthClient::connect(served.url()).await.expect("connect");
    let watch = HealthCheckRequest { service: "pdpb.PD".to_string() };
    let mut watched = probe.watch(watch).await.expect("a stream").into_inner();
    let now = watched.message().await.expect("it is open").expect("the present");
    assert_eq!(now.status(), ServingStatus::Serving);
    let watch = HealthCheckRequest { service: "no.such.Service".to_string() };
    let mut unknown = probe.watch(watch).await.expect("a stream").into_inner();
    let now = unknown.message().await.expect("it is open").expect("the present");
    assert_eq!(now.status(), ServingStatus::ServiceUnknown);

    served.stop().await;
    let then = watched.message().await.expect("it is open").expect("a change");
    assert_eq!(then.status(), ServingStatus::NotServing);
    assert_eq!(watched.message().await.expect("it ends well"), None);
    assert_eq!(unknown.message().await.expect("it ends well"), None, "that does not change");
}
