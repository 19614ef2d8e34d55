//! Changes of the roles while connections are open.

use hyper::HeaderMap;
use tonic::transport::server::Connected as _;

use super::rights::limit;
use super::*;

/// Stands in for TOML. The text is the end of the range of the limited client `shop`, or empty for no such client.
fn parse(
    _name: &str,
    text: &str,
) -> Result<SecurityConfig, Box<dyn std::error::Error + Send + Sync>> {
    let mut config = SecurityConfig::default();
    match text {
        "" | "defaults" => {}
        "malformed" => return Err("it is malformed".into()),
        "no nodes" => config.node_names.clear(),
        "by name" => config.limited_clients.push(LimitedClient {
            keyspace: Some(KeyspaceRef::Name("sales".into())),
            ..limit("shop", None, "", "")
        }),
        end => config.limited_clients.push(limit("shop", None, "b", end)),
    }
    Ok(config)
}

async fn start() -> (TlsSetup, Port) {
    let setup = TlsSetup::new();
    setup.authority.issue("shop", &CertSubject::client("shop", 1)).unwrap();
    let port = setup.port().await;
    port.security.reload_roles_from(&setup.certs.path().join("roles"), parse);
    (setup, port)
}

/// Writes the file, and reloads until it is in use or its failure is reported.
fn set_roles(setup: &TlsSetup, port: &Port, text: &str) {
    std::fs::write(setup.certs.path().join("roles"), text).unwrap();
    for _ in 0..3 {
        reload(&port.security);
    }
}

async fn is_open(connection: &mut Connection) -> bool {
    connection.write_all(b"x").await.is_ok()
}

#[tokio::test]
async fn a_change_of_roles_cuts_the_connections_concerned_and_no_others() {
    let (setup, mut port) = start().await;
    let scopes = port.security.scopes();
    let shop = setup.dialer("shop");
    let (_admin, mut of_admin) = port.pair(&setup.dialer("admin")).await;
    port.assert_refuses(&shop).await;
    assert!(shop.recent_refusals()[&port.address].contains("no role"));

    set_roles(&setup, &port, "z");
    let (_wide, mut of_wide) = port.pair(&shop).await;
    assert_eq!(scopes.clients_for_key(b"x"), [0]);

    set_roles(&setup, &port, "d");
    assert!(!is_open(&mut of_wide).await);
    let (_narrow, mut of_narrow) = port.pair(&shop).await;
    assert!(!of_narrow.connect_info().scope().unwrap().contains_key(b"x"));

    set_roles(&setup, &port, "defaults");
    assert!(!is_open(&mut of_narrow).await);
    port.assert_refuses(&shop).await;
    assert!(scopes.current().is_empty());
    assert_eq!(scopes.count(), 1, "its locks may remain");
    assert!(is_open(&mut of_admin).await);
}

#[tokio::test]
async fn rights_follow_the_name_of_a_keyspace() {
    let (setup, mut port) = start().await;
    let security = port.security.clone();
    let look_up = async |result: Result<Option<u32>, ()>| {
        let updated = security.update_keyspace_ids(|_| std::future::ready(result)).await;
        assert_eq!(updated.is_ok(), result.is_ok());
    };
    let shop = setup.dialer("shop");
    set_roles(&setup, &port, "by name");

    // Before the first lookup the client has no keys, and is told to retry.
    let (_early, mut of_early) = port.pair(&shop).await;
    assert!(of_early.connect_info().scope().unwrap().ranges().is_empty());
    assert_eq!(of_early.connect_info().refuse_keys().code(), tonic::Code::Unavailable);
    assert_eq!(security.dialer().limited_client_warning(), None);

    look_up(Ok(None)).await;
    assert!(!is_open(&mut of_early).await);
    let (_unknown, mut of_unknown) = port.pair(&shop).await;
    assert!(of_unknown.connect_info().scope().unwrap().ranges().is_empty());
    assert_eq!(of_unknown.connect_info().refuse_keys().code(), tonic::Code::PermissionDenied);
    assert!(security.dialer().limited_client_warning().unwrap().contains("does not exist"));

    // The prefix of this id ends with the highest byte.
    look_up(Ok(Some(255))).await;
    assert!(!is_open(&mut of_unknown).await);
    let (_known, mut of_known) = port.pair(&shop).await;
    assert!(of_known.connect_info().scope().unwrap().contains_range(b"x\0\0\xff", b"x\0\x01\0"));
    assert_eq!(security.scopes().clients_for_key(b"x\0\0\xffkey"), [0]);

    // Neither an unreachable scheduler nor a reload of the file changes the ids.
    look_up(Err(())).await;
    reload(&security);
    assert!(is_open(&mut of_known).await);

    look_up(Ok(None)).await;
    assert!(!is_open(&mut of_known).await);
    assert!(security.scopes().current().is_empty());
}

#[tokio::test]
async fn a_forwarded_caller_does_not_keep_its_old_roles() {
    let (setup, mut port) = start().await;
    set_roles(&setup, &port, "z");
    let identity = port.pair(&setup.dialer("shop")).await.1.connect_info().identity();
    let (_forwarder, mut of_forwarder) = port.pair(&setup.dialer("node")).await;
    let (_other, mut of_other) = port.pair(&setup.dialer("node")).await;
    let forward = |connection: &Connection| {
        let mut headers = HeaderMap::new();
        headers.insert(CALLER_HEADER, identity.as_bytes().try_into().unwrap());
        port.security.impersonated_caller(&connection.connect_info(), &mut headers).is_ok()
    };
    assert!(forward(&of_forwarder));

    set_roles(&setup, &port, "defaults");
    assert!(!is_open(&mut of_forwarder).await);
    assert!(is_open(&mut of_other).await);
    assert!(!forward(&of_other));
}

#[tokio::test]
async fn a_half_written_file_changes_no_role() {
    let (setup, mut port) = start().await;
    set_roles(&setup, &port, "z");
    let (_shop, mut of_shop) = port.pair(&setup.dialer("shop")).await;

    std::fs::write(setup.certs.path().join("roles"), "").unwrap();
    reload(&port.security);
    set_roles(&setup, &port, "z");
    assert!(is_open(&mut of_shop).await);
}

#[tokio::test]
async fn bad_roles_and_bad_certificates_do_not_hold_each_other_up() {
    let (setup, mut port) = start().await;
    set_roles(&setup, &port, "z");
    let (_shop, mut of_shop) = port.pair(&setup.dialer("shop")).await;

    for (days, text, words) in
        [(20, "malformed", "malformed"), (30, "a", "not above"), (40, "no nodes", "node-names")]
    {
        set_roles(&setup, &port, text);
        let before = reading(&port.security, "own");
        setup.authority.issue_roles(&[], days).unwrap();
        reload(&port.security);
        assert!(reading(&port.security, "own") > before, "{text}");
        assert!(port.security.dialer().reload_error().unwrap().contains(words), "{text}");
        assert!(is_open(&mut of_shop).await);
    }

    std::fs::write(setup.certs.key("node"), "").unwrap();
    set_roles(&setup, &port, "defaults");
    assert!(!is_open(&mut of_shop).await);
}
