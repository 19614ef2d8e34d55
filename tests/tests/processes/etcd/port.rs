//! The etcd port: which tenant a caller reaches, what is refused, and how tenants share a store.

use std::net::SocketAddr;

use skerry_client::Dialer;
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_proto::etcdpb::etcd_client::EtcdClient;
use skerry_proto::etcdpb::{Command, ExecuteRequest, LocateRequest, command};
use skerry_proto::etcdserverpb::cluster_client::ClusterClient;
use skerry_proto::etcdserverpb::*;
use skerry_proto::health::health_client::HealthClient;
use skerry_tests::client::{http, http_with_body};
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on, next_response};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{TestEnv, free_ports};
use skerry_tests::wait::until;
use tonic::transport::Endpoint;
use tonic::{Code, Request};

fn create(scheduler: SocketAddr, name: &str) {
    let body = format!(r#"{{"name": "{name}"}}"#);
    assert_eq!(http_with_body(scheduler, "POST", "/pd/api/v1/etcd", &body).0, 200);
}

fn with_header<T>(message: T, name: &'static str, value: &[u8]) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(name, value.try_into().expect("a header may have it"));
    request
}

#[test]
fn a_certificate_reaches_only_its_tenant_on_any_store_and_port() {
    let env = TestEnv::new();
    let certs = CertDirectory::new(&env.path("certs"));
    let authority = Authority::open_or_create(&certs).unwrap();
    authority.issue_roles(&[], 1).unwrap();
    for (file, subject) in [
        ("shop", CertSubject::etcd_client("shop", 1, 1)),
        ("stranger", CertSubject::etcd_client("bank", 1, 1)),
        ("limited", CertSubject::client("limited", 1)),
    ] {
        authority.issue(file, &subject).unwrap();
    }
    let dialer = |name| Dialer::with_files(certs.ca(), certs.cert(name), certs.key(name)).unwrap();

    // So one of the two stores forwards.
    let config = "scheduler.max-replicas = 1\nscheduler.region-schedule-limit = 0\n\
                  security.limited-clients = [{ name = 'limited', start = 'a' }]";
    let ports = free_ports(2);
    let ports = [ports, ports + 1].map(|port| format!("127.0.0.1:{port}"));
    let launch = env.replicated_playground().flag("--stores", "2").flag("--etcd-addr", &ports[0]);
    let process = launch
        .flag("--certs", certs.path())
        .flag("--config", env.write_file("tls.toml", config))
        .start();

    let mut api =
        block_on(HttpConnection::open(&dialer("admin"), process.addresses().scheduler)).unwrap();
    assert_eq!(
        block_on(api.request("POST /pd/api/v1/etcd", br#"{"name": "shop"}"#)).unwrap().status,
        200
    );

    for port in &ports {
        let at = |holder| EtcdTestClient::with_dialer(port, dialer(holder));
        let mut watch = at("shop").watch("owner").unwrap();
        at("client").put("owner", "default").unwrap();
        at("shop").put("owner", "shop").unwrap();
        assert!(next_response(&mut watch).unwrap().events[0].ends_with(b"shop"));

        for (holder, expected) in [
            ("shop", [None, Some("shop")]),
            ("client", [Some("default"), None]),
            ("admin", [Some("default"), Some("shop")]),
            ("stranger", [None; 2]),
            ("limited", [None; 2]),
            ("metrics", [None; 2]),
        ] {
            let expected = expected.map(|owner| owner.map(|owner| Some(owner.to_string())));
            for select in [EtcdTestClient::tenant, EtcdTestClient::server_name] {
                let owners =
                    ["default", "shop"].map(|name| select(&at(holder), name).get("owner").ok());
                assert_eq!(owners, expected, "{holder} at {port}");
            }
        }

        let posing = with_header(all_keys_request(), "skerry-etcd-tenant", b"2");
        assert_eq!(block_on(at("shop").kv().range(posing)).unwrap().get_ref().kvs[0].value, "shop");
    }

    check_main_port(process.addresses().store, dialer);
}

/// Only nodes and admins may name a tenant by its id.
fn check_main_port(store: SocketAddr, dialer: impl Fn(&'static str) -> Dialer) {
    // A node gets past its role, but has not named the store that it means.
    let [denied, misdirected] = [Code::PermissionDenied, Code::Unavailable].map(Some);

    for (holder, executes, forwards) in [
        ("shop", denied, denied),
        ("client", denied, denied),
        ("admin", None, denied),
        ("node", None, misdirected),
    ] {
        let main = EtcdTestClient::with_dialer(store, dialer(holder));
        let mut stores = EtcdClient::new(main.channel());
        let command = Some(Command { request: Some(command::Request::Range(all_keys_request())) });

        let errors = [
            block_on(stores.execute(ExecuteRequest { tenant_id: 1, command })).err(),
            block_on(stores.forward(tokio_stream::empty())).err(),
            block_on(stores.locate(LocateRequest { tenant_id: 1 })).err(),
            block_on(main.kv().range(with_header(all_keys_request(), "skerry-etcd-tenant", b"1")))
                .err(),
        ];
        assert_eq!(
            errors.map(|error| Some(error?.code())),
            [executes, forwards, forwards, forwards],
            "{holder}"
        );
    }
}

mod slow {
    use super::*;

    #[test]
    fn refusals_use_etcds_messages_or_give_advice() {
        let env = TestEnv::new();
        let process = env.playground().start();
        let address = process.etcd_address();
        let others = process.addresses();
        let etcd = EtcdTestClient::new(address);

        let put = |bytes| {
            etcd.put("a", &"x".repeat(bytes))
                .map_err(|status| (status.code(), status.message().to_string()))
        };
        assert_eq!(put(1_500 << 10), Ok(2));
        assert_eq!(
            put(1_600 << 10),
            Err((Code::InvalidArgument, "etcdserver: request is too large".into()))
        );
        let too_long = "grpc: received message larger than max (2097160 vs. 2097152)";
        assert_eq!(put(2 << 20), Err((Code::ResourceExhausted, too_long.into())));

        let garbled = block_on(etcd.kv().range(with_header(
            all_keys_request(),
            "client-api-version",
            b"\xff",
        )));
        assert_eq!(garbled.unwrap_err().message(), "etcdserver: invalid client api version");

        let mut auth = auth_client::AuthClient::new(etcd.channel());
        let refusal = block_on(auth.authenticate(AuthenticateRequest::default())).unwrap_err();
        assert_eq!(refusal.message(), "etcdserver: authentication is not enabled");

        block_on(HealthClient::new(etcd.channel()).check(Request::new(Default::default())))
            .unwrap();

        let foreign = block_on(async {
            HttpConnection::open_plaintext(address)
                .await
                .request("POST /v3/kv/put\nOrigin: http://evil", b"{}")
                .await
        });
        assert_eq!(foreign.unwrap().status, 403);

        for wrong in [others.scheduler, others.store].map(EtcdTestClient::new) {
            for refusal in
                [wrong.watch("a").unwrap_err(), wrong.put("a", &"x".repeat(70_000)).unwrap_err()]
            {
                assert!(
                    refusal.message().contains(&format!("etcd's API is at {address}")),
                    "{refusal}"
                );
            }
        }

        create(others.scheduler, "shop");
        let shop = etcd.tenant("shop");
        let list =
            block_on(ClusterClient::new(shop.channel()).member_list(MemberListRequest::default()));
        assert_eq!(
            list.unwrap().get_ref().members[0].client_ur_ls,
            [format!("http://shop.localhost:{}", address.port())]
        );

        let mut watch = shop.watch("a").unwrap();
        let metrics = || http(others.status, "GET", "/metrics").1;
        for line in [
            r#"requests_total{tenant="shop"} 2"#,
            r#"streams{tenant="shop"} 1"#,
            r#"failures_total{tenant="default"} 1"#,
        ] {
            assert!(metrics().contains(&format!("skerry_etcd_{line}\n")), "{line}");
        }

        http(others.scheduler, "DELETE", "/pd/api/v1/etcd/shop");
        assert_eq!(next_response(&mut watch).unwrap_err().code(), Code::NotFound);
        assert!(!metrics().contains("shop"));
        process.stop().assert_success();
    }

    #[test]
    fn a_tenant_that_does_not_read_or_opens_many_streams_takes_only_its_share() {
        let env = TestEnv::new();
        let small = "server = { request-size-max = '16MiB', requests-in-flight-size-max = '16MiB' }\n\
                 security.etcd-connections-max = 100";
        let process =
            env.playground().flag("--config", env.write_file("small.toml", small)).start();
        create(process.addresses().scheduler, "quiet");
        let noisy = EtcdTestClient::new(process.etcd_address());
        let quiet = noisy.tenant("quiet");
        let large = "x".repeat(1 << 20);
        assert_eq!([&noisy, &quiet].map(|tenant| tenant.put("a", &large).unwrap()), [2, 2]);

        let streams: Vec<_> = (0..1_000).map_while(|_| noisy.watch("a").ok()).collect();
        assert_eq!(noisy.watch("a").unwrap_err().message(), "etcdserver: too many requests");
        assert!(streams.len() > 500 && noisy.get("b").is_ok() && quiet.watch("a").is_ok());

        // This connection accepts no byte of a response.
        let slow = Endpoint::from_shared(format!("http://{}", process.etcd_address())).unwrap();
        let slow = block_on(slow.initial_stream_window_size(0).connect()).unwrap();
        let mut unread = tokio::task::JoinSet::new();
        for _ in 0..30 {
            let mut kv = kv_client::KvClient::new(slow.clone());
            unread.spawn_on(
                async move { kv.range(all_keys_request()).await },
                skerry_client_core::blocking::runtime(),
            );
        }
        let refusal = until("its share is used up", || unread.try_join_next());
        assert_eq!(refusal.unwrap().unwrap_err().message(), "etcdserver: too many requests");
        assert!(quiet.get("a").unwrap() == Some(large));
        drop(unread);
        noisy.get("a").unwrap();
    }
}
