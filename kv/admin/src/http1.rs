//! Sends one HTTP request on a connection of its own, to a scheduler or to the status port of a store.
//!
//! The caller connects with a [`skerry_net::Dialer`], so the same certificates and checks apply as for gRPC.

use std::error::Error;
use std::io;

use bytes::Bytes;
use futures_util::future::join;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::handshake;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, Response, Version};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

/// The characters that a URL cannot contain. A name that a user has typed may bring them into a path.
const INVALID_IN_URL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

/// Why a request has received no response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error(transparent)]
    Io(#[from] io::Error),

    /// The server speaks another protocol, or has closed the connection without a response.
    #[error("the response is not HTTP")]
    NotHttp,
}

impl From<hyper::Error> for HttpError {
    fn from(error: hyper::Error) -> HttpError {
        // hyper's own message leaves out the cause, such as a refused certificate.
        let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
        match causes.find_map(|cause| cause.downcast_ref::<io::Error>()) {
            Some(cause) => HttpError::Io(io::Error::new(cause.kind(), cause.to_string())),
            None => HttpError::NotHttp,
        }
    }
}

/// Builds a request with an optional JSON body.
pub(crate) fn json_request(
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> io::Result<Request<Full<Bytes>>> {
    let body = Bytes::from(body.map(Value::to_string).unwrap_or_default());
    Request::builder()
        .method(method)
        .uri(utf8_percent_encode(path, INVALID_IN_URL).to_string())
        .header(CONTENT_TYPE, "application/json")
        .body(Full::new(body))
        .map_err(io::Error::other)
}

/// Sends a request, reads the whole response, and closes the connection.
pub async fn send(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Response<Bytes>, HttpError> {
    let mut request = json_request(method, path, body)?;
    *request.version_mut() = Version::HTTP_10;

    let (mut sender, driver) = handshake(TokioIo::new(connection)).await?;
    let exchange = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok::<_, hyper::Error>(Response::from_parts(head, body))
    };

    // The driver does the I/O, and ends after the exchange. If both fail, its error is the cause.
    match join(exchange, driver).await {
        (Ok(response), _) => Ok(response),
        (Err(_), Err(error)) | (Err(error), Ok(())) => Err(error.into()),
    }
}

/// Sends a request, and returns as soon as the response begins. Dropping its body closes the connection.
pub(crate) async fn send_streaming(
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    mut request: Request<Bytes>,
) -> Result<Response<Incoming>, HttpError> {
    *request.version_mut() = Version::HTTP_10;
    let (mut sender, driver) = handshake(TokioIo::new(connection)).await?;
    tokio::spawn(driver);
    Ok(sender.send_request(request.map(Full::new)).await?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    async fn get_from_server_that_sends(response: &str) -> Result<Response<Bytes>, HttpError> {
        let (client, mut server) = duplex(1 << 10);
        let serve = async move {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(server.read_u8().await.unwrap());
            }
            assert!(request.starts_with(b"GET /a%20b?key=%00 "));
            server.write_all(response.as_bytes()).await.unwrap();
        };
        join(send(client, "GET", "/a b?key=%00", None), serve).await.0
    }

    #[tokio::test]
    async fn a_response_without_a_length_ends_with_the_connection() {
        let response = get_from_server_that_sends("HTTP/1.0 403 No\r\n\r\nreason").await.unwrap();
        assert_eq!(response.status().as_u16(), 403);
        assert_eq!(response.into_body(), "reason");
    }

    #[tokio::test]
    async fn a_missing_foreign_or_truncated_response_is_an_error() {
        for response in ["", "what?"] {
            assert!(matches!(get_from_server_that_sends(response).await, Err(HttpError::NotHttp)));
        }
        let truncated = "HTTP/1.0 200 OK\r\nContent-Length: 9\r\n\r\n12";
        assert!(matches!(get_from_server_that_sends(truncated).await, Err(HttpError::Io(_))));
    }
}
