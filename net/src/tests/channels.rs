//! What the owner of a gRPC channel learns about its connection.

use std::time::Duration;

use tonic::body::Body;
use tonic::transport::Endpoint;

use super::*;
use crate::authority::CLIENT;
use crate::proxy::{ProxyError, send};

/// Returns a port whose kernel accepts connections, like that of a frozen process.
async fn silent_port() -> (TcpListener, Endpoint) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, Endpoint::from_shared(url).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_call_whose_tls_handshake_times_out_was_not_sent() {
    let (_listener, endpoint) = silent_port().await;
    let channel = TlsSetup::new().dialer(CLIENT.file_stem).connect_lazy(&endpoint);

    let call = send(channel, hyper::Request::new(Body::empty()));
    let result = tokio::time::timeout(Duration::from_secs(60), call).await.unwrap();
    assert!(matches!(result, Err(ProxyError::NotSent { .. })));
}

#[tokio::test]
async fn a_connection_is_counted_only_while_it_is_open() {
    let (listener, endpoint) = silent_port().await;
    let counter = Arc::new(());
    let channel = Dialer::default().connect_lazy_counted(&endpoint, Arc::downgrade(&counter));
    assert_eq!(Arc::strong_count(&counter), 1);

    tokio::spawn(send(channel.clone(), hyper::Request::new(Body::empty())));
    let (mut socket, _) = listener.accept().await.unwrap();
    socket.read_u8().await.unwrap();
    assert_eq!(Arc::strong_count(&counter), 2);

    drop(socket);
    let closed = async {
        while Arc::strong_count(&counter) > 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), closed).await.unwrap();
}
