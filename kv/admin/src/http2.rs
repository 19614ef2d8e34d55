//! Sends HTTP requests to one scheduler over a shared HTTP/2 connection.
//!
//! The connection is a gRPC channel, and follows the same rules: it is opened again after a failure, replaced when the
//! certificates change, and closed when either end is revoked. It never repeats a request.

use std::io;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Response;
use serde_json::Value;
use skerry_client_core::grpc::endpoint;
use skerry_net::pool::ConnectionPool;
use skerry_net::{Dialer, DialerExt as _, proxy};
use tonic::body::Body;
use tonic::transport::Channel;

use crate::http1::{HttpError, json_request};

/// A connection that opens on first use, and carries concurrent requests.
pub(crate) struct SharedConnection {
    address: String,
    dialer: Dialer,
    pool: ConnectionPool<()>,
}

impl SharedConnection {
    pub(crate) fn new(address: &str, dialer: Dialer) -> SharedConnection {
        SharedConnection {
            address: address.trim_start_matches("http://").to_string(),
            pool: ConnectionPool::following_certificates(dialer.clone()),
            dialer,
        }
    }

    /// Sends a request once, and reads the whole response.
    pub(crate) async fn send(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Bytes>, HttpError> {
        let request = json_request(method, path, body)?.map(Body::new);
        // The pool is asked each time, because it replaces the channel when the certificates change.
        let channel = self.channel()?;
        let response = proxy::send(channel, request).await.map_err(io::Error::other)?;

        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    fn channel(&self) -> io::Result<Channel> {
        let connect = |address: &str| -> io::Result<Channel> {
            let endpoint = endpoint(address).map_err(io::Error::other)?;
            Ok(self.dialer.connect_lazy(&endpoint))
        };
        let pooled = self.pool.get_or_connect(&(), &self.address, connect)?;
        Ok(pooled.connection().clone())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::pending;
    use std::sync::Arc;

    use http_body_util::Full;
    use hyper::Request;
    use hyper::body::Incoming;
    use hyper::server::conn::http2::Builder;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::TcpListener;
    use tokio::sync::Notify;

    use super::*;

    /// Responds with `name` on one connection. Closes it without a response when `/crash` is requested.
    async fn serve_connection(listener: &TcpListener, name: &'static str) {
        let crash = Arc::new(Notify::new());
        let crashed = Arc::clone(&crash);
        let service = service_fn(move |request: Request<Incoming>| {
            let crash = Arc::clone(&crash);
            async move {
                if request.uri().path() == "/crash" {
                    crash.notify_one();
                    pending::<()>().await;
                }
                Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(name))))
            }
        });

        let (socket, _) = listener.accept().await.unwrap();
        let builder = Builder::new(TokioExecutor::new());
        tokio::select! {
            _ = builder.serve_connection(TokioIo::new(socket), service) => {}
            () = crashed.notified() => {}
        }
    }

    #[tokio::test]
    async fn a_connection_is_reused_until_it_fails_and_a_lost_write_is_not_repeated() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let connection = SharedConnection::new(&address, Dialer::default());

        let server = async {
            serve_connection(&listener, "first").await;
            serve_connection(&listener, "second").await;
        };
        let client = async {
            for method in ["GET", "POST", "POST"] {
                assert_eq!(connection.send(method, "/", None).await.unwrap().into_body(), "first");
            }
            assert!(connection.send("POST", "/crash", None).await.is_err());

            // One request may be sent before the channel has noticed the failure.
            let _ = connection.send("GET", "/", None).await;
            assert_eq!(connection.send("GET", "/", None).await.unwrap().into_body(), "second");
        };
        tokio::select! {
            () = server => panic!("the write was repeated"),
            () = client => {}
        }
    }
}
