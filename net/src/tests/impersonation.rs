//! Calls that a node makes on behalf of its caller.

use std::convert::Infallible;

use axum::http::{HeaderMap, Request, Response, Uri};
use tonic::Code;
use tonic::body::Body;
use tonic::transport::server::Connected as _;
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::*;
use crate::admission::{Admission, ResourceGroup};
use crate::protocol::Protocol;

impl Port {
    async fn peer(&mut self, dialer: &Dialer) -> Peer {
        self.pair(dialer).await.1.connect_info()
    }

    fn caller(&self, sender: &Peer, identity: impl AsRef<[u8]>) -> Result<Peer, Code> {
        let mut headers = HeaderMap::new();
        headers.insert(CALLER_HEADER, identity.as_ref().try_into().unwrap());
        self.security
            .impersonated_caller(sender, &mut headers)
            .map(Option::unwrap)
            .map_err(|status| status.code())
    }
}

fn group(peer: &Peer) -> ResourceGroup {
    let call = Admission::new(0, 1 << 20, "").admit(
        peer.admission_client(),
        &Uri::default(),
        &HeaderMap::new(),
    );
    call.unwrap().response_memory().resource_group()
}

#[tokio::test]
async fn a_node_and_no_other_peer_may_call_with_the_rights_of_its_caller() {
    let mut setup = TlsSetup::new();
    setup.config.limited_clients = vec![rights::limit("a shop", None, "b", "d")];
    setup.authority.issue("shop", &CertSubject::client("a shop", 1)).unwrap();
    let mut port = setup.port().await;
    let node = port.peer(&setup.dialer("node")).await;
    let admin = port.peer(&setup.dialer("admin")).await;
    let shop = port.peer(&setup.dialer("shop")).await;

    let caller = port.caller(&node, shop.identity()).unwrap();
    assert_eq!([b"a", b"c"].map(|key| caller.scope().unwrap().contains_key(key)), [false, true]);
    assert_eq!((caller.limited_names(), group(&caller)), (shop.limited_names(), group(&shop)));
    assert_eq!(port.caller(&admin, shop.identity()).err(), Some(Code::PermissionDenied));
    for without_role in ["10.0.0.7:0 cn=78", "10.0.0.7:5000"] {
        assert_eq!(port.caller(&node, without_role).err(), Some(Code::PermissionDenied));
    }
    for malformed in ["", "shop", "10.0.0.7:0 cn=7", "10.0.0.7:0 o=78"] {
        assert_eq!(port.caller(&node, malformed).err(), Some(Code::InvalidArgument));
    }

    for (sender, caller, status) in
        [(&node, &admin, 200), (&node, &shop, 403), (&admin, &admin, 403)]
    {
        let handler = service_fn(|_| async { Ok::<_, Infallible>(Response::new(Body::empty())) });
        let request = Request::get("/metrics").header(CALLER_HEADER, caller.identity().as_bytes());
        let request = request.extension(sender.clone()).body(Body::empty()).unwrap();
        let response = port.security.auth_layer().layer(handler).oneshot(request).await.unwrap();
        assert_eq!(response.status(), status);
    }
}

#[tokio::test]
async fn without_tls_each_connection_of_a_caller_keeps_its_own_share() {
    let mut port = TlsSetup { config: SecurityConfig::default(), ..TlsSetup::new() }.port().await;
    let plain = Dialer::default();
    let node = port.peer(&plain).await;
    let first = port.pair(&plain).await;
    let second = port.pair(&plain).await;
    let share = |of: &Connection| group(&port.caller(&node, of.connect_info().identity()).unwrap());

    let before = share(&first.1);
    assert!(before != share(&second.1) && before != group(&node));

    for number in 0..1_000 {
        let _ = port.caller(&node, format!("10.0.0.7:{number}"));
    }
    assert!(node.0.callers.lock().len() < 100);
    assert_eq!(share(&first.1), before);
}

#[test]
fn servers_accept_the_protocol_name_that_the_previous_release_offers_for_a_caller() {
    let security = TlsSetup::new().open().unwrap();
    let tls = security.0.credentials.as_ref().unwrap().current();

    assert!(tls.server_config.alpn_protocols.contains(&b"skerry-caller".to_vec()));
    assert_eq!(Protocol::from_alpn(Some(b"skerry-caller")), Protocol::Http2);
}
