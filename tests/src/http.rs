//! A connection for HTTP/1.1, with or without TLS, that sends requests exactly as they are written.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use serde_json::Value;
use skerry_client::Dialer;
use skerry_net::DialerExt as _;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub struct HttpConnection(BufReader<Box<dyn Io>>);

pub struct Response {
    pub status: u16,
    head: String,
    pub body: Vec<u8>,
}

/// Percent-encodes bytes for a path or a query parameter.
pub fn percent_encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("%{byte:02x}")).collect()
}

impl HttpConnection {
    pub async fn open(dialer: &Dialer, address: SocketAddr) -> io::Result<HttpConnection> {
        Ok(HttpConnection(BufReader::new(Box::new(
            dialer.connect_http(&address.to_string()).await?,
        ))))
    }

    pub async fn open_plaintext(address: SocketAddr) -> HttpConnection {
        HttpConnection::open(&Dialer::default(), address).await.expect("it serves")
    }

    /// Sends a request. `head` has the method and the target, then one line per header. `Host` and the content length
    /// are added if missing.
    pub async fn send(&mut self, head: &str, body: &[u8]) -> io::Result<()> {
        let mut lines: Vec<_> = head.lines().map(String::from).collect();
        lines[0].push_str(" HTTP/1.1");
        if !head.contains("\nHost:") {
            lines.push("Host: localhost".into());
        }
        if !head.contains("\nContent-Length:") && !head.contains("\nTransfer-Encoding:") {
            lines.push(format!("Content-Length: {}", body.len()));
        }
        self.0.write_all(&[lines.join("\r\n").as_bytes(), b"\r\n\r\n", body].concat()).await?;
        self.0.flush().await
    }

    /// Returns the next response, and leaves its body unread.
    pub async fn receive_head(&mut self) -> io::Result<Response> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut head).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        let status =
            head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status line");
        Ok(Response { status, head, body: Vec::new() })
    }

    pub async fn send_chunk(&mut self, text: &str) -> io::Result<()> {
        self.0.write_all(format!("{:x}\r\n{text}\r\n", text.len()).as_bytes()).await?;
        self.0.flush().await
    }

    /// Returns the next chunk of a chunked body. The last chunk is empty.
    pub async fn receive_chunk(&mut self) -> io::Result<Vec<u8>> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        let mut chunk = vec![0; usize::from_str_radix(line.trim(), 16).map_err(io::Error::other)?];
        self.0.read_exact(&mut chunk).await?;
        self.0.read_line(&mut line).await?;
        Ok(chunk)
    }

    /// Opens a watch, and returns the id of its first event.
    pub async fn watch(&mut self, head: &str) -> Option<String> {
        self.send(&head.replacen('?', "?timeout=60&", 1), b"").await.expect(head);
        let response = self.receive_head().await.expect(head);
        assert_eq!(
            (response.status, response.header("content-type")),
            (200, "text/event-stream"),
            "{head}"
        );
        let (id, event) = self.receive_event().await.expect(head);
        assert_eq!(event["type"], "start", "{event}");
        id
    }

    /// Returns the id and the data of the next event that is not a checkpoint, or `None` at the end of the stream.
    pub async fn receive_event(&mut self) -> Option<(Option<String>, Value)> {
        let next = async {
            loop {
                let chunk = self.receive_chunk().await.ok().filter(|chunk| !chunk.is_empty())?;
                let text = String::from_utf8(chunk).expect("events are text");
                let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
                let data =
                    field("data: ").map(|json| serde_json::from_str::<Value>(json).expect(json));

                if let Some(data) = data.filter(|data| data["type"] != "checkpoint") {
                    return Some((field("id: ").map(String::from), data));
                }
            }
        };

        tokio::time::timeout(crate::wait::WAIT_TIMEOUT, next)
            .await
            .expect("an event comes, or the end")
    }

    pub async fn request(&mut self, head: &str, body: &[u8]) -> io::Result<Response> {
        self.send(head, body).await?;
        let mut response = self.receive_head().await?;
        if !head.starts_with("HEAD") {
            response.body = vec![0; response.header("content-length").parse().unwrap_or(0)];
            self.0.read_exact(&mut response.body).await?;
        }
        Ok(response)
    }

    /// Makes a request for keys, by default with the longest timeout.
    pub async fn request_with_long_timeout(&mut self, head: &str, body: &[u8]) -> Response {
        let (line, headers) = head.split_once('\n').unwrap_or((head, ""));
        let separator = if line.contains('?') { '&' } else { '?' };
        let patient = format!("{line}{separator}timeout=60\n{headers}");
        self.request(if line.contains("timeout=") { head } else { &patient }, body)
            .await
            .expect(line)
    }

    /// Like [`HttpConnection::request_with_long_timeout`], for a request that must get `status`.
    pub async fn expect_status(
        &mut self,
        status: u16,
        head: &str,
        body: impl AsRef<[u8]>,
    ) -> Response {
        let response = self.request_with_long_timeout(head, body.as_ref()).await;
        assert_eq!(response.status, status, "{head:.200}: {:.200}", response.text());
        response
    }
}

impl Response {
    /// Returns the value of a header, or the empty string if it is missing.
    pub fn header(&self, name: &str) -> &str {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map_or("", |(_, value)| value)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|_| panic!("{}{}", self.head, self.text()))
    }
}
