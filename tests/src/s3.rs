//! A small S3 server with the bad habits of real ones: it fails requests, loses responses, is slow, and lists late.
//!
//! It has one bucket, in memory, and serves one request per connection. It wants a signature, but does not check it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::spawn;

use crate::wait::{Stopwatch, sleep_for};

pub const BUCKET: &str = "bucket";

/// Every n-th request is refused, is carried out without a response, or is slow.
const REFUSE_EVERY: u64 = 7;
const DROP_RESPONSE_EVERY: u64 = 11;
const DELAY_EVERY: u64 = 5;
const DELAY: Duration = Duration::from_millis(150);
/// How long a new object is missing from lists.
const LIST_LAG: Duration = Duration::from_secs(20);

/// A running S3 server. Dropping it closes its port.
pub struct FakeS3 {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    is_stopping: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The content and the age of each object, by key.
    objects: BTreeMap<String, (Vec<u8>, Stopwatch)>,
    requests: u64,
    ignores_conditions: bool,
}

struct Request {
    method: String,
    path: String,
    query: String,
    /// By lower-case name.
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

impl FakeS3 {
    pub fn start() -> FakeS3 {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        let shared = Arc::<Shared>::default();

        let serving = Arc::clone(&shared);
        spawn("s3", move || {
            let is_running = |_: &_| !serving.is_stopping.load(Ordering::SeqCst);
            for connection in listener.incoming().flatten().take_while(is_running) {
                let shared = Arc::clone(&serving);
                // A client that hangs up is no failure of the server.
                spawn("s3-request", move || drop(shared.serve(connection)));
            }
        });

        FakeS3 { address, shared }
    }

    /// Returns the variables with which a client finds this server.
    pub fn environment(&self) -> [(&'static str, String); 5] {
        [
            ("AWS_ENDPOINT", format!("http://{}", self.address)),
            ("AWS_ALLOW_HTTP", "true".to_string()),
            ("AWS_ACCESS_KEY_ID", "test".to_string()),
            ("AWS_SECRET_ACCESS_KEY", "test".to_string()),
            ("NO_PROXY", "127.0.0.1".to_string()),
        ]
    }

    /// Makes conditional writes overwrite, as some servers do.
    pub fn ignore_conditions(&self) {
        self.shared.state.lock().ignores_conditions = true;
    }

    /// Returns how many requests it has refused or left without a response.
    pub fn failures(&self) -> u64 {
        let requests = self.shared.state.lock().requests;
        requests / REFUSE_EVERY + requests / DROP_RESPONSE_EVERY
    }
}

impl Drop for FakeS3 {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        let _wakes_the_listener = TcpStream::connect(self.address);
    }
}

impl Shared {
    fn serve(&self, mut connection: TcpStream) -> std::io::Result<()> {
        let request = Request::read(&connection)?;

        let has_body = request.method != "HEAD";

        let number = {
            let mut state = self.state.lock();
            state.requests += 1;
            state.requests
        };
        if number.is_multiple_of(DELAY_EVERY) {
            sleep_for(DELAY);
        }

        let (status, body) = if number.is_multiple_of(REFUSE_EVERY) {
            (503, b"<Error><Code>SlowDown</Code></Error>".to_vec())
        } else {
            self.state.lock().respond(request)
        };
        if number.is_multiple_of(DROP_RESPONSE_EVERY) {
            return Ok(());
        }

        let headers =
            "ETag: \"0\"\r\nLast-Modified: Fri, 25 Dec 2026 00:00:00 GMT\r\nConnection: close";
        write!(
            connection,
            "HTTP/1.1 {status} S3\r\n{headers}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        )?;
        connection.write_all(if has_body { &body } else { &[] })
    }
}

impl State {
    fn respond(
        &mut self,
        Request { method, path, query, headers, body }: Request,
    ) -> (u16, Vec<u8>) {
        let is_signed = headers
            .get("authorization")
            .is_some_and(|header| header.starts_with("AWS4-HMAC-SHA256"));

        // A client that takes this server for a proxy sends a whole URL.
        let Some((_, key)) = path.split_once(&format!("/{BUCKET}")).filter(|_| is_signed) else {
            return (403, b"<Error><Code>AccessDenied</Code></Error>".to_vec());
        };
        let key = key.trim_start_matches('/').to_string();

        let is_conditional = headers.contains_key("if-none-match") && !self.ignores_conditions;
        match method.as_str() {
            "GET" if key.is_empty() => (200, self.list(&query).into()),
            "GET" | "HEAD" => self
                .objects
                .get(&key)
                .map_or((404, Vec::new()), |(content, _)| (200, content.clone())),
            "PUT" if is_conditional && self.objects.contains_key(&key) => (412, Vec::new()),
            "PUT" => {
                self.objects.insert(key, (body, Stopwatch::start()));
                (200, Vec::new())
            }
            "POST" if query.starts_with("delete") => {
                (200, self.delete(&String::from_utf8_lossy(&body)).into())
            }
            _ => (501, Vec::new()),
        }
    }

    fn list(&self, query: &str) -> String {
        let prefix = query
            .split('&')
            .find_map(|parameter| parameter.strip_prefix("prefix="))
            .unwrap_or_default();

        let mut list = String::from("<ListBucketResult>");
        let prefix = prefix.replace("%2F", "/");
        let mut directories = BTreeSet::new();

        for (key, (content, age)) in &self.objects {
            let Some(rest) = key.strip_prefix(&prefix).filter(|_| age.elapsed() >= LIST_LAG) else {
                continue;
            };
            if let Some((directory, _)) =
                rest.split_once('/').filter(|_| query.contains("delimiter="))
            {
                directories.insert(format!(
                    "<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"
                ));
            } else {
                let modified = "<LastModified>2026-12-25T00:00:00.000Z</LastModified>";
                list += &format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size>{modified}</Contents>",
                    content.len()
                );
            }
        }

        list.extend(directories);
        list + "</ListBucketResult>"
    }

    fn delete(&mut self, request: &str) -> String {
        let mut result = String::from("<DeleteResult>");
        for key in request.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next()) {
            self.objects.remove(key);
            result += &format!("<Deleted><Key>{key}</Key></Deleted>");
        }
        result + "</DeleteResult>"
    }
}

impl Request {
    fn read(connection: &TcpStream) -> std::io::Result<Request> {
        let mut input = BufReader::new(connection);
        let head = input.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let head: Vec<String> = head.collect();

        let mut words = head.first().ok_or(std::io::ErrorKind::UnexpectedEof)?.split(' ');
        let method = words.next().unwrap_or_default();
        let target = words.next().unwrap_or_default();
        let (path, query) = target.split_once('?').unwrap_or((target, ""));

        let headers = head[1..].iter().filter_map(|line| line.split_once(": "));
        let headers: BTreeMap<String, String> =
            headers.map(|(name, value)| (name.to_lowercase(), value.to_string())).collect();

        let mut body =
            vec![
                0;
                headers.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)
            ];
        input.read_exact(&mut body)?;

        Ok(Request { method: method.into(), path: path.into(), query: query.into(), headers, body })
    }
}
