//! Which clients a tenant admits: with a certificate from its own CA or from the cluster's, or without a certificate.

use serde_json::Value;
use skerry_client::Dialer;
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_proto::etcdpb::etcd_client::EtcdClient;
use skerry_proto::etcdpb::{Command, ExecuteRequest, command};
use skerry_proto::etcdserverpb::MemberListRequest;
use skerry_proto::etcdserverpb::cluster_client::ClusterClient;
use skerry_proto::health::HealthCheckRequest;
use skerry_proto::health::health_client::HealthClient;
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on, next_response};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{Process, TestEnv, ctl, free_ports};
use skerry_tests::wait::until;
use tonic::Code;

use super::tenants::json;

/// Creates an authority with a certificate for each role of a cluster, and one that claims the tenant `bank`.
fn new_authority(env: &TestEnv, name: &str) -> CertDirectory {
    let directory = CertDirectory::new(&env.path(name));
    let authority = Authority::open_or_create(&directory).expect("the directory is writable");
    authority.issue_roles(&[], 1).expect("the directory is writable");
    authority
        .issue("bank", &CertSubject::etcd_client("bank", 1, 1))
        .expect("the directory is writable");
    directory
}

/// A playground with TLS.
struct Site {
    process: Process,
    certs: CertDirectory,
}

impl Site {
    fn admin(&self, words: &str) -> Value {
        let command = format!("--certs {} {words}", self.certs.path().display());
        json(self.process.addresses().scheduler, &command)
    }

    fn trust(&self, words: &str, issuer: &CertDirectory) -> Value {
        self.admin(&format!("etcd {words} --trusted-ca-file {}", issuer.ca().display()))
    }

    fn dialer(&self, issuer: &CertDirectory, holder: &str) -> Dialer {
        Dialer::with_files(self.certs.ca(), issuer.cert(holder), issuer.key(holder))
            .expect("the files exist")
    }

    fn etcd(&self, issuer: &CertDirectory, holder: &str) -> EtcdTestClient {
        EtcdTestClient::with_dialer(self.process.etcd_address(), self.dialer(issuer, holder))
    }

    /// Writes the name of each tenant to its key `owner`.
    fn mark(&self, tenants: &[&str]) {
        for name in tenants {
            self.etcd(&self.certs, "admin")
                .tenant(name)
                .put("owner", name)
                .expect("the tenant serves");
        }
    }
}

/// Returns the name of the tenant that `client` reaches, or `None` if it is refused.
fn reached(client: &EtcdTestClient) -> Option<String> {
    Some(client.get("owner").ok()?.expect("the tenant is marked"))
}

fn member_urls(client: &EtcdTestClient) -> Vec<String> {
    let mut cluster = ClusterClient::new(client.channel());
    let list =
        block_on(cluster.member_list(MemberListRequest::default())).expect("the tenant serves");
    list.into_inner().members.into_iter().flat_map(|member| member.client_ur_ls).collect()
}

#[test]
fn an_admin_certificate_from_a_tenants_ca_gets_nothing_outside_the_tenant() {
    let env = TestEnv::new();
    let [certs, own, unknown] = ["certs", "own", "unknown"].map(|name| new_authority(&env, name));
    let site = Site { process: env.playground().flag("--certs", certs.path()).start(), certs };
    let Site { process, certs } = &site;
    let ports = process.addresses();

    site.admin("etcd create bank");
    let created = site.trust("create shop", &own);
    let endpoint = format!("https://shop.etcd.localhost:{}", process.etcd_address().port());
    assert_eq!(created["endpoints"][0], endpoint);
    assert!(!certs.cert("etcd/shop/client").exists());
    site.trust("create twin", &own);
    let words = format!(
        "--certs {} etcd set bank --trusted-ca-file {}",
        certs.path().display(),
        certs.ca().display()
    );
    ctl(ports.scheduler, &words).assert_failed(&["the cluster itself trusts"]);
    site.mark(&["bank", "shop", "twin", "default"]);

    assert_eq!(reached(&site.etcd(&unknown, "admin").server_name("shop")), None);
    assert_eq!(reached(&site.etcd(&own, "bank").server_name("shop")), None);
    for holder in ["admin", "node"] {
        let client = site.etcd(&own, holder);
        for name in ["shop", "twin"] {
            assert_eq!(reached(&client.server_name(name)).as_deref(), Some(name));
        }
        for name in ["bank", "default", "missing"] {
            assert_eq!(reached(&client.server_name(name)), None, "{holder} at {name}");
            assert_eq!(
                reached(&client.server_name("shop").tenant(name)),
                None,
                "{holder} at {name}"
            );
        }
        assert_eq!(reached(&client.tenant("shop")), None, "only the handshake can choose the CA");
    }
    assert_eq!(member_urls(&site.etcd(&own, "client").server_name("shop")), [endpoint]);
    until("health warns", || site.admin("health").to_string().find("name no tenant"));

    for holder in ["admin", "node"] {
        for (issuer, is_admitted) in [(certs, true), (&own, false)] {
            let dialer = site.dialer(issuer, holder);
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

    // The clients outlive a restore in place, and a copy does not get them.
    site.admin("etcd set shop --allowed-names spiffe://x/shop");
    let backups = env.path("backups").display().to_string();
    site.admin(&format!("backup create {backups}"));
    site.admin(&format!("backup restore {backups} --etcd-tenant shop --replace"));
    site.admin(&format!("backup restore {backups} --etcd-tenant shop --into-etcd-tenant copy"));
    assert_eq!(reached(&site.etcd(&own, "client").server_name("shop")).as_deref(), Some("shop"));
    assert_eq!(reached(&site.etcd(&own, "client").server_name("copy")), None);
    assert_eq!(site.admin("etcd show shop")["allowed_names"][0], "spiffe://x/shop");
    assert_eq!(site.admin("etcd show copy")["allowed_names"][0], "@issued");
}

#[test]
fn a_declared_port_chooses_the_tenant_of_clients_that_name_none() {
    let env = TestEnv::new();
    let [certs, own] = ["certs", "own"].map(|name| new_authority(&env, name));
    let first_port = free_ports(2);
    let [shared, dedicated] = [first_port, first_port + 1].map(|port| format!("127.0.0.1:{port}"));
    let config = format!("server.etcd-tenant-addrs = {{ twin = '{shared}' }}");
    let launch = env.playground().flag("--certs", certs.path()).flag("--etcd-addr", &shared);
    let launch = launch.flag("--etcd-tenant-addr", format!("shop={dedicated}"));
    let site = Site {
        process: launch.flag("--config", env.write_file("ports.toml", &config)).start(),
        certs,
    };
    let certs = &site.certs;

    site.admin("etcd create bank");
    assert_eq!(site.trust("create shop", &own)["endpoints"][0], format!("https://{dedicated}"));
    site.trust("create twin", &own);
    site.mark(&["bank", "shop", "twin", "default"]);

    for (issuer, holder, address, expected) in [
        (&own, "client", &dedicated, Some("shop")),
        (&own, "client", &shared, Some("twin")),
        (&own, "bank", &shared, None),
        (certs, "admin", &dedicated, Some("shop")),
        (certs, "admin", &shared, Some("twin")),
        (certs, "bank", &dedicated, None),
        (certs, "bank", &shared, Some("bank")),
        (certs, "client", &dedicated, None),
        (certs, "client", &shared, Some("default")),
    ] {
        let client = EtcdTestClient::with_dialer(address, site.dialer(issuer, holder));
        assert_eq!(reached(&client).as_deref(), expected, "{holder} at {address}");
        if expected.is_some() {
            assert_eq!(member_urls(&client), [format!("https://{address}")], "{holder}");
        }
    }

    let admin = EtcdTestClient::with_dialer(&dedicated, site.dialer(certs, "admin"));
    assert_eq!(reached(&admin.tenant("bank")), None);
}

#[test]
fn a_declared_port_applies_without_tls() {
    let env = TestEnv::new();
    let address = format!("127.0.0.1:{}", free_ports(1));
    let process = env.playground().flag("--etcd-tenant-addr", format!("shop={address}")).start();
    json(process.addresses().scheduler, "etcd create shop");

    let client = EtcdTestClient::new(&address);
    client.put("owner", "shop").unwrap();
    assert_eq!(
        reached(&EtcdTestClient::new(process.etcd_address()).tenant("shop")).as_deref(),
        Some("shop")
    );
    assert_eq!(client.tenant("default").get("owner").unwrap_err().code(), Code::PermissionDenied);
}

#[test]
fn tightening_admission_closes_the_connections_that_depended_on_it() {
    let env = TestEnv::new();
    let [certs, own, next] = ["certs", "own", "next"].map(|name| new_authority(&env, name));
    let workload =
        CertSubject { uri: Some("spiffe://x/shop/till".into()), ..CertSubject::client("x", 1) };
    Authority::open(&certs).unwrap().issue("workload", &workload).unwrap();
    let site = Site { process: env.playground().flag("--certs", certs.path()).start(), certs };
    let certs = &site.certs;

    site.admin("etcd create lobby --client-cert-auth false");
    site.trust("create shop --client-cert-auth false --allowed-names spiffe://x/shop/*", &own);
    site.admin("etcd cert shop");
    site.mark(&["lobby", "shop"]);

    // A health watch needs no user, so it ends only with its connection.
    let anonymous = || {
        let dialer = Dialer::with_authority(certs.ca()).unwrap();
        EtcdTestClient::with_dialer(site.process.etcd_address(), dialer)
    };
    let open = |client: EtcdTestClient| {
        let mut health = HealthClient::new(client.channel());
        let mut stream =
            until("it is admitted", || block_on(health.watch(HealthCheckRequest::default())).ok())
                .into_inner();
        next_response(&mut stream).unwrap();
        // This request is what ties a client without a server name to its tenant.
        let _ = client.get("owner");
        (stream, client)
    };
    let mut bystander = site.etcd(certs, "etcd/shop/client").watch("beat").unwrap();
    let replace_ca = format!("set shop --trusted-ca-file {}", next.ca().display());

    for (clients, change) in [
        (
            vec![anonymous().server_name("shop"), anonymous().tenant("shop")],
            "set shop --client-cert-auth true",
        ),
        (vec![anonymous()], "set lobby --client-cert-auth true"),
        (
            vec![site.etcd(certs, "workload").server_name("shop")],
            "set shop --allowed-names @issued",
        ),
        (vec![site.etcd(&own, "client").server_name("shop")], &replace_ca[..]),
        (vec![site.etcd(&next, "client").server_name("shop")], "set shop --no-trusted-ca"),
        (vec![site.etcd(certs, "etcd/lobby/client")], "delete lobby"),
    ] {
        let streams: Vec<_> = clients.into_iter().map(open).collect();
        site.admin(&format!("etcd {change}"));
        for (mut stream, client) in streams {
            assert!(next_response(&mut stream).is_err(), "{change}");
            assert!(client.get("owner").is_err(), "{change}");
        }

        site.etcd(certs, "admin").tenant("shop").put("beat", change).unwrap();
        next_response(&mut bystander).unwrap();
    }

    // The certificate of a deleted tenant gets no connection at all.
    let mut deleted = HealthClient::new(site.etcd(certs, "etcd/lobby/client").channel());
    assert!(block_on(deleted.check(HealthCheckRequest::default())).is_err());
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

    // With a server name, a tenant that needs certificates looks like one that does not exist.
    let check = |name| {
        block_on(
            HealthClient::new(stranger.server_name(name).channel())
                .check(HealthCheckRequest::default()),
        )
    };
    until("the tenant is known", || check("shop").ok());
    assert!(check("bank").is_err() && check("missing").is_err());

    // The tenant has no users, so nobody can log in.
    assert!(stranger.tenant("shop").get("key").is_err());
    assert!(stranger.tenant("shop").put("key", "value").is_err());
}
