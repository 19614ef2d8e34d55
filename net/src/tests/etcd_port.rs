//! Handshakes on a port of etcd's API.

use skerry_proto::etcdpb::Tenant;
use tonic::transport::server::Connected as _;

use super::*;
use crate::etcd_clients::{EtcdPort, TenantTrust};

/// Opens a port whose default tenant `shop` trusts the authority of `own`.
async fn etcd_port(cluster: &TlsSetup, own: &TlsSetup) -> Port {
    let trusted_ca = std::fs::read_to_string(own.certs.ca()).unwrap();
    let record = Tenant { id: 1, name: "shop".into(), trusted_ca, ..Tenant::default() };
    let trust = Arc::new(TenantTrust::default());
    trust.update([("shop".to_string(), Some(Arc::new(record)))]);
    let port = EtcdPort {
        trust,
        declared: TenantChoice::Default("shop".into()),
        own_hosts: vec!["db.etcd.localhost".into()],
        refresh: Box::new(|| async {}.boxed()),
    };

    let security = cluster.open().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    Port { incoming: Box::pin(security.accept_etcd(listener, Arc::new(port))), security, address }
}

#[tokio::test]
async fn a_certificate_that_the_cluster_refuses_gets_no_second_opinion() {
    let setup = TlsSetup::new();
    setup.authority.issue("roleless", &CertSubject::client("roleless", 1)).unwrap();
    setup.authority.revoke(&setup.certs.cert("client")).unwrap();

    // The scheduler would refuse this file, but not one with another key that validates the same signatures.
    let mut port = etcd_port(&setup, &setup).await;
    port.assert_refuses(&setup.dialer("client")).await;
    port.assert_refuses(&setup.dialer("roleless")).await;
    port.pair(&setup.dialer("admin")).await;
}

#[tokio::test]
async fn the_stores_own_host_names_no_tenant() {
    let setup = TlsSetup::new();
    let mut port = etcd_port(&setup, &TlsSetup::new()).await;
    let address = port.address.clone();

    for (label, expected) in [("db", "shop"), ("bank", "bank")] {
        port.address = address.replace("127.0.0.1", &format!("{label}.etcd.localhost"));
        let (_client, server) = port.pair(&setup.dialer("admin")).await;
        assert_eq!(server.connect_info().etcd_choice().tenant(), Some(expected));
    }
}

#[tokio::test]
async fn a_common_name_beside_a_spiffe_id_is_the_user_only_if_the_tenant_vouches_for_it() {
    let mut cluster = TlsSetup::new();
    cluster.config.client_names = vec!["spiffe://x/app".into()];
    let own = TlsSetup::new();
    let mut port = etcd_port(&cluster, &own).await;

    for (issuer, common_name, expected) in [
        (&cluster, "root", Some("spiffe://x/app")),
        (&own, "root", Some("root")),
        (&own, "spiffe://x/other", None),
    ] {
        let subject = CertSubject {
            uri: Some("spiffe://x/app".into()),
            ..CertSubject::client(common_name, 1)
        };
        issuer.authority.issue("app", &subject).unwrap();
        let dialer = Dialer::with_files(
            cluster.certs.ca(),
            issuer.certs.cert("app"),
            issuer.certs.key("app"),
        );

        let (_client, server) = port.pair(&dialer.unwrap()).await;
        assert_eq!(server.connect_info().etcd_user(), expected);
    }
}
