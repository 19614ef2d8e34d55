//! The conditions on names, calls and keys. Each has a case in which it alone refuses, beside one that is let in.

use std::convert::Infallible;

use axum::http::{Request, Response};
use serde::Deserialize as _;
use serde::de::value::{self, MapDeserializer};
use skerry_proto::method::{Method, StoreMethod};
use tonic::Code;
use tonic::body::Body;
use tonic::transport::server::Connected as _;
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::*;
use crate::calls::Access::*;

/// Other fields have the defaults of a configuration file.
pub(super) fn limit(name: &str, keyspace: Option<u32>, start: &str, end: &str) -> LimitedClient {
    let named = MapDeserializer::<_, value::Error>::new([("name", name)].into_iter());
    let named = LimitedClient::deserialize(named).unwrap();
    let keyspace = keyspace.map(KeyspaceRef::Id);
    LimitedClient { keyspace, start: start.into(), end: end.into(), ..named }
}

fn roles(config: &SecurityConfig, common: &str, alternative: &str) -> Option<Roles> {
    let names = CertNames { common: vec![common.into()], alternative: vec![alternative.into()] };
    Roles::from_names(&names, config)
}

/// Returns the client `shop`, as a server with these limits sees it.
async fn shop(limits: &[LimitedClient]) -> Peer {
    let mut setup = TlsSetup::new();
    setup.config.limited_clients = limits.to_vec();
    setup.authority.issue("shop", &CertSubject::client("shop", 1)).unwrap();
    setup.port().await.pair(&setup.dialer("shop")).await.1.connect_info()
}

#[track_caller]
fn assert_keys(peer: &Peer, own: &[&str], foreign: &[&str]) {
    let mut keys = [own, foreign].concat();
    keys.retain(|key| peer.scope().unwrap().contains_key(key.as_bytes()));
    assert_eq!(keys, own);
}

#[test]
fn each_role_has_exactly_its_access() {
    let limited_clients = vec![limit("shop", None, "b", "d"), limit("wide", Some(1 << 24), "", "")];
    let config = SecurityConfig { limited_clients, ..Default::default() };
    let all = [Any, Client, UnlimitedClient, Metrics, Admin, Node];
    let table: [(&str, &[Access]); 7] = [
        ("skerry-node", &all),
        ("skerry-admin", &[Any, Client, UnlimitedClient, Metrics, Admin]),
        ("skerry-client", &[Any, Client, UnlimitedClient]),
        ("skerry-metrics", &[Any, Metrics]),
        ("shop", &[Any, Client]),
        ("shop2", &[]),
        ("wide", &[]),
    ];

    for (name, expected) in table {
        for roles in [roles(&config, name, "x"), roles(&config, "x", name)] {
            let has = |access: &Access| roles.as_ref().is_some_and(|roles| roles.allows(*access));
            let granted: Vec<_> = all.into_iter().filter(has).collect();
            assert_eq!(granted, expected, "{name}");
        }
    }
}

#[test]
fn each_list_of_allowed_names_refuses_alone_and_reads_only_its_kind_of_name() {
    let list = vec!["listed".to_string()];
    let common = SecurityConfig { cert_allowed_cn: list.clone(), ..Default::default() };
    assert!(roles(&common, "listed", "skerry-client").is_some());
    assert!(roles(&common, "skerry-client", "listed").is_none());
    let alternative = SecurityConfig { cert_allowed_san: list, ..Default::default() };
    assert!(roles(&alternative, "skerry-client", "listed").is_some());
    assert!(roles(&alternative, "listed", "skerry-client").is_none());
}

#[tokio::test]
async fn each_bound_of_a_range_refuses_alone() {
    let limits = [("shop", "b", "d"), ("bank", "d", "f"), ("shop", "x", "")];
    let peer = shop(&limits.map(|(name, start, end)| limit(name, None, start, end))).await;
    assert_keys(&peer, &["b", "czz", "x", "zzz"], &["", "azz", "d", "e", "wzz"]);
    let has =
        |(from, to): (&str, &str)| peer.scope().unwrap().contains_range(from.as_ref(), to.as_ref());
    assert_eq!([("b", "d"), ("c", "cc"), ("x", "y"), ("x", "")].map(has), [true; 4]);
    let beyond = [("azz", "d"), ("", "d"), ("b", "d\0"), ("b", ""), ("b", "y"), ("w", "")];
    assert_eq!(beyond.map(has), [false; 6]);
}

#[tokio::test]
async fn each_bound_of_a_keyspace_refuses_alone() {
    let whole = shop(&[limit("shop", Some(7), "", "")]).await;
    let own = ["r\0\0\x07", "r\0\0\x07z", "x\0\0\x07", "x\0\0\x07z"];
    let foreign = ["r\0\0\x06z", "r\0\0\x08", "t\0\0\x07", "x\0\0\x06z", "x\0\0\x08"];
    assert_keys(&whole, &own, &foreign);
    let part = shop(&[limit("shop", Some(7), "b", "d")]).await;
    let foreign = ["c", "r\0\0\x07a", "r\0\0\x07d", "x\0\0\x07a", "x\0\0\x07d"];
    assert_keys(&part, &["r\0\0\x07b", "x\0\0\x07c"], &foreign);
}

#[tokio::test]
async fn commands_in_streams_and_raft_messages_need_their_roles() {
    let setup = TlsSetup::new();
    let mut port = setup.port().await;
    let (_, node) = port.pair(&setup.dialer("node")).await;
    let (_, admin) = port.pair(&setup.dialer("admin")).await;
    assert!(node.check_node().is_ok());
    assert!(admin.check_node().is_err());
    let refusal = |method| {
        admin.connect_info().check_call(Method::Store(method)).err().map(|status| status.code())
    };
    assert_eq!(refusal(StoreMethod::KvGc), None);
    assert_eq!(refusal(StoreMethod::CheckLeader), Some(Code::PermissionDenied));
}

#[tokio::test]
async fn the_guard_passes_on_only_what_the_table_allows() {
    let setup = TlsSetup::new();
    let mut port = setup.port().await;
    let peer = port.pair(&setup.dialer("metrics")).await.1.connect_info();

    let cases = [
        ("GET", "/page/activity", 200),
        ("POST", "/page/activity", 403),
        ("GET", "/page/activity?keys=show", 403),
        ("GET", "/pdpb.PD/Tso", 403),
        ("GET", "/pages", 404),
    ];

    for (method, target, status) in cases {
        let handler = service_fn(|_| async { Ok::<_, Infallible>(Response::new(Body::empty())) });
        let request = Request::builder().method(method).uri(target).extension(peer.clone());
        let guarded = port.security.auth_layer().layer(handler);
        let response = guarded.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), status, "{method} {target}");
    }
}

#[test]
fn a_restriction_that_would_not_hold_without_tls_is_refused() {
    let limited_clients = vec![limit("shop", None, "b", "d")];
    let plain = [
        SecurityConfig { limited_clients, ..Default::default() },
        SecurityConfig { crl_path: "revoked".into(), ..Default::default() },
        SecurityConfig { cert_allowed_san: vec!["a".into()], ..Default::default() },
    ];
    for config in plain {
        assert!(config.problems().concat().contains("security.cert-path is empty"), "{config:?}");
    }
}

#[test]
fn a_misleading_client_limit_is_refused() {
    let setup = TlsSetup::new();
    let problems = |limit| {
        SecurityConfig { limited_clients: vec![limit], ..setup.config.clone() }.problems().concat()
    };
    assert_eq!(problems(limit("shop", None, "b", "d")), "");
    for name in ["skerry-node", "skerry-admin", "skerry-client"] {
        assert!(problems(limit(name, None, "b", "d")).contains("without limits"), "{name}");
    }
    assert!(problems(limit("shop", None, "", "")).contains("no keyspace, start or end"));
    assert!(problems(limit("shop", Some(1 << 24), "", "")).contains("24 bits"));
    assert!(problems(limit("shop", None, "b", "b")).contains("not above its start"));
}
