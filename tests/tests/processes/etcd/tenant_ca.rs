//! Clients that a tenant admits by itself: with a certificate from its own CA, or without a certificate.

use skerry_client::Dialer;
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_proto::etcdpb::etcd_client::EtcdClient;
use skerry_proto::etcdpb::{Command, ExecuteRequest, command};
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on, next_response};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::wait::until;
use tonic::Code;

use super::tenants::json;

/// Creates an authority with a certificate for each role of a cluster, and one that claims the tenant `bank`.
fn new_authority(env: &TestEnv, name: &str) -> CertDirectory {
    let directory = CertDirectory::new(&env.path(name));
    let authority = Authority::open_or_create(&directory).expect("the directory is writable");
    authority.issue_roles(&[], 1).expect("the directory is writable");
    authority
        .issue("bank", &CertSubject::client("etcd:bank:1", 1))
        .expect("the directory is writable");
    directory
}

#[test]
fn an_admin_certificate_from_a_tenants_ca_gets_nothing_outside_the_tenant() {
    let env = TestEnv::new();
    let [certs, own, unknown] = ["certs", "own", "unknown"].map(|name| new_authority(&env, name));
    let cluster = env.playground().flag("--certs", certs.path()).start();
    let ports = cluster.addresses();
    let admin =
        |words: &str| ctl(ports.scheduler, &format!("--certs {} {words}", certs.path().display()));
    let trust = |words: &str, issuer: &CertDirectory| {
        admin(&format!("etcd {words} --trusted-ca-file {}", issuer.ca().display()))
    };
    let dialer = |issuer: &CertDirectory, holder: &str| {
        Dialer::with_files(certs.ca(), issuer.cert(holder), issuer.key(holder)).unwrap()
    };
    let etcd = |dialer| EtcdTestClient::with_dialer(cluster.etcd_address(), dialer);

    admin("etcd create bank").assert_success();
    trust("create shop", &own).assert_success();
    trust("set bank", &own).assert_failed(&["belongs to one tenant"]);
    trust("set bank", &certs).assert_failed(&["the cluster itself trusts"]);
    for name in ["bank", "shop", "default"] {
        etcd(dialer(&certs, "admin")).tenant(name).put("owner", name).unwrap();
    }
    assert!(etcd(dialer(&unknown, "admin")).get("owner").is_err());

    for holder in ["admin", "node", "bank"] {
        for name in ["bank", "shop", "default"] {
            let owner = etcd(dialer(&own, holder)).tenant(name).get("owner").unwrap();
            assert_eq!(owner.as_deref(), Some("shop"), "{holder} at {name}");
        }
    }

    for holder in ["admin", "node"] {
        for (issuer, is_admitted) in [(&certs, true), (&own, false)] {
            let dialer = dialer(issuer, holder);
            for port in [ports.scheduler, ports.status] {
                let responds =
                    block_on(HttpConnection::open(&dialer, port)).is_ok_and(|mut connection| {
                        block_on(connection.request("GET /metrics", b"")).is_ok()
                    });
                assert_eq!(responds, is_admitted, "{holder} at {port}");
            }
            let mut store =
                EtcdClient::new(EtcdTestClient::with_dialer(ports.store, dialer).channel());
            let command = Command { request: Some(command::Request::Range(all_keys_request())) };
            let request = ExecuteRequest { tenant_id: 1, command: Some(command) };
            assert_eq!(block_on(store.execute(request)).is_ok(), is_admitted, "{holder}");
        }
    }

    // The CA outlives a restore in place. Removing it closes open connections.
    let client = etcd(dialer(&own, "client"));
    let backups = env.path("backups").display().to_string();
    admin(&format!("backup create {backups}")).assert_success();
    admin(&format!("backup restore {backups} --etcd-tenant shop --replace")).assert_success();
    let mut watch = client.watch("owner").unwrap();
    admin("etcd set shop --no-trusted-ca").assert_success();
    assert!(next_response(&mut watch).is_err());
    assert!(client.get("owner").is_err());
}

#[test]
fn a_client_without_a_certificate_or_a_password_reads_nothing() {
    let env = TestEnv::new();
    let certs = new_authority(&env, "certs");
    let cluster = env.playground().flag("--certs", certs.path()).start();
    for words in ["bank", "shop --client-cert-auth false"] {
        let command = format!("--certs {} etcd create {words}", certs.path().display());
        json(cluster.addresses().scheduler, &command);
    }

    let dialer = Dialer::with_authority(certs.ca()).unwrap();
    let stranger = EtcdTestClient::with_dialer(cluster.etcd_address(), dialer);
    for name in ["bank", "default", "missing"] {
        let refusal = || stranger.tenant(name).get("key").unwrap_err();
        until("the handshake passes", || {
            (refusal().code() == Code::PermissionDenied).then_some(())
        });
    }
    // The tenant has no users, so nobody can log in.
    assert!(stranger.tenant("shop").get("key").is_err());
    assert!(stranger.tenant("shop").put("key", "value").is_err());
}
