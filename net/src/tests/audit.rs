//! Which requests the audit log records.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use axum::http::{Request, Response};
use slog::{Drain, Never, OwnedKVList, Record};
use tonic::body::Body;
use tonic::transport::server::Connected as _;
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::*;

const BACKUP_PATH: &str = "/pd/api/v1/backup";

struct AuditDrain(SyncSender<String>);

impl Drain for AuditDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> std::result::Result<(), Never> {
        if let Some(message) = record.msg().to_string().strip_prefix("audit: ") {
            self.0.try_send(message.to_string()).unwrap();
        }
        Ok(())
    }
}

/// Returns a layer, and the messages of its audit log.
fn audited_layer(setup: &TlsSetup) -> (AuthLayer<()>, Receiver<String>) {
    let (sender, messages) = sync_channel(16);
    let logger = Logger::root(AuditDrain(sender), o!());
    (Security::open(&setup.config, &[], logger).unwrap().auth_layer(), messages)
}

fn post(peer: &Peer, path: &str) -> Request<Body> {
    Request::post(path).extension(peer.clone()).body(Body::empty()).unwrap()
}

#[tokio::test]
async fn only_routine_requests_of_nodes_are_not_audited() {
    let mut setup = TlsSetup::new();
    setup.config.mode = TlsMode::Prefer;
    let (layer, messages) = audited_layer(&setup);
    let mut port = setup.port().await;
    let node = port.pair(&setup.dialer("node")).await.1.connect_info();
    let admin = port.pair(&setup.dialer("admin")).await.1.connect_info();
    let plain = port.pair(&Dialer::default()).await.1.connect_info();

    let mut forwarded = post(&node, BACKUP_PATH);
    forwarded.headers_mut().insert(CALLER_HEADER, admin.identity().as_bytes().try_into().unwrap());

    let cases = [
        ("routine", post(&node, BACKUP_PATH), true, ""),
        ("not marked", post(&node, BACKUP_PATH), false, "asked answered"),
        ("another path", post(&node, "/pd/api/v1/operators"), true, "asked answered"),
        ("admin", post(&admin, BACKUP_PATH), true, "asked answered"),
        ("forwarded admin", forwarded, true, "asked answered"),
        ("plaintext", post(&plain, BACKUP_PATH), true, "asked answered"),
    ];
    for (case, request, is_marked, expected) in cases {
        let handler = service_fn(move |_: Request<Body>| {
            let mut response = Response::new(Body::empty());
            if is_marked {
                response.extensions_mut().insert(Routine);
            }
            ready(Ok::<_, Infallible>(response))
        });
        layer.layer(handler).oneshot(request).await.unwrap();

        let logged: Vec<String> = messages.try_iter().collect();
        assert_eq!(logged.join(" "), expected, "{case}");
    }
}

#[tokio::test]
async fn a_node_cannot_avoid_the_audit_log_by_disconnecting() {
    let setup = TlsSetup::new();
    let (layer, messages) = audited_layer(&setup);
    let node = Peer::from_name(NODE.common_name, &setup.config).unwrap();
    let handler =
        service_fn(|_: Request<Body>| pending::<std::result::Result<Response<Body>, Infallible>>());

    let call = layer.layer(handler).oneshot(post(&node, BACKUP_PATH));
    assert!(call.now_or_never().is_none());
    assert_eq!(messages.try_recv().unwrap(), "asked");
}
