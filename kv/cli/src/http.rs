//! A minimal HTTP client for the scheduler's JSON API and the stores' status pages, with one connection per request.
//!
//! It speaks HTTP/1.0, where a response ends when the connection closes, so no client library is needed.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use serde_json::Value;
use skerry_security::{Connection, Dialer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::error::{Error, Result};
use crate::security::dialer;

const API: &str = "/pd/api/v1";
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// A query that has no answer after this time is also sent to the next scheduler.
const NEXT_AFTER: Duration = Duration::from_secs(1);

/// The body of a store's status page.
pub(crate) async fn page(address: &str, path: &str) -> std::io::Result<String> {
    let mut connection = dialer().http(address).await?;
    connection.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await?;
    let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.to_string());
    Ok(body.unwrap_or_default())
}

/// The JSON interface of the schedulers at these addresses.
pub(crate) struct Http {
    addresses: Vec<String>,
    dialer: Dialer,
    /// The index of the address that answered the last query.
    preferred: AtomicUsize,
}

impl Http {
    /// A change goes to the first address that accepts a connection, a query to the first that answers it.
    pub(crate) fn new(addresses: Vec<String>) -> Http {
        Http { addresses, dialer: dialer(), preferred: 0.into() }
    }

    /// For a cluster with other certificates than this process uses.
    pub(crate) fn dialing(self, dialer: Dialer) -> Http {
        Http { dialer, ..self }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        self.send("GET", &format!("{API}{path}"), None).await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.send("POST", &format!("{API}{path}"), Some(body)).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<Value> {
        self.send("DELETE", &format!("{API}{path}"), None).await
    }

    /// Sends a request about keyspaces, which are in version 2 of the API.
    pub(crate) async fn keyspaces(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value> {
        self.send(method, &format!("/pd/api/v2/keyspaces{path}"), body).await
    }

    /// Returns a part of the data behind the scheduler's page.
    pub(crate) async fn of_page(&self, part: &str) -> Result<Value> {
        self.send("GET", &format!("/page/{part}"), None).await
    }

    async fn send(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        match method {
            "GET" => self.query(path).await,
            _ => parsed(&Http::exchange(self.connect().await?, method, path, body).await?),
        }
    }

    /// Asks one scheduler after the other, without waiting long for one that is frozen or cut off from the leader.
    async fn query(&self, path: &str) -> Result<Value> {
        let ask = async |(index, address): (usize, &str)| {
            let answer = async {
                let answer =
                    Http::exchange(self.dialer.http(address).await?, "GET", path, None).await?;
                match answer.split(|byte| *byte == b' ').nth(1) {
                    Some(b"503") => parsed(&answer).map(|_| answer),
                    _ => Ok(answer),
                }
            };
            answer
                .await
                .map(|answer| (index, answer))
                .map_err(|error| format!("{address}: {error}"))
        };
        let (mut rest, mut asked, mut failures) =
            (self.in_turn().into_iter(), FuturesUnordered::new(), Vec::new());
        loop {
            if let Some(next) = rest.next() {
                asked.push(ask(next));
            }
            match tokio::time::timeout(NEXT_AFTER, asked.next()).await {
                Ok(Some(Ok((index, answer)))) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return parsed(&answer);
                }
                Ok(Some(Err(failure))) => failures.push(failure),
                Ok(None) => return Err(unreached(&failures)),
                Err(_slow) => {}
            }
        }
    }

    /// Returns the addresses with their indexes, the preferred one first.
    fn in_turn(&self) -> Vec<(usize, &str)> {
        let mut all = Vec::from_iter(
            self.addresses.iter().map(|it| it.trim_start_matches("http://")).enumerate(),
        );
        all.rotate_left(self.preferred.load(Ordering::Relaxed));
        all
    }

    async fn exchange(
        mut connection: Connection,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Vec<u8>> {
        let body = body.map(Value::to_string).unwrap_or_default();
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.0\r\nContent-Type: application/json\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        );
        let exchange = async {
            connection.write_all(request.as_bytes()).await?;
            let mut answer = Vec::new();
            connection.read_to_end(&mut answer).await?;
            std::io::Result::Ok(answer)
        };
        // A change may take long, such as thousands of splits. A query does not, unless the scheduler hangs.
        let limit = if method == "GET" { QUERY_TIMEOUT } else { Duration::MAX };
        let answer =
            tokio::time::timeout(limit, exchange).await.unwrap_or(Err(ErrorKind::TimedOut.into()));
        answer.map_err(|error| match error.kind() {
            // A store speaks HTTP/2 only.
            ErrorKind::ConnectionReset => no_scheduler(),
            _ => Error(format!("the scheduler is not responding: {error}")),
        })
    }

    async fn connect(&self) -> Result<Connection> {
        let mut failures = Vec::new();
        for (_, address) in self.in_turn() {
            match self.dialer.http(address).await {
                Ok(connection) => return Ok(connection),
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }
        Err(unreached(&failures))
    }
}

fn unreached(failures: &[String]) -> Error {
    Error(format!("no scheduler can be reached: {}", failures.join("; ")))
}

fn no_scheduler() -> Error {
    let reason = "no scheduler answers at that address; is it the port of a store?";
    Error(reason.to_string())
}

/// Returns the JSON body of a successful response, or the scheduler's error message.
fn parsed(answer: &[u8]) -> Result<Value> {
    let text = String::from_utf8_lossy(answer);
    let (head, body) = text.split_once("\r\n\r\n").ok_or_else(no_scheduler)?;
    let status: u16 =
        head.split(' ').nth(1).and_then(|it| it.parse().ok()).ok_or_else(no_scheduler)?;
    let json = serde_json::from_str::<Value>(body);
    if status == 200 {
        return json.map_err(|_| no_scheduler());
    }
    if status == 404 && json.is_err() {
        return Err(no_scheduler());
    }
    let sentence = json.ok().and_then(|json| Some(json["error"].as_str()?.to_string()));
    Err(Error(sentence.unwrap_or_else(|| format!("the scheduler answers {status}: {body}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_json_or_a_reason() {
        let good = parsed(b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\n[]").expect("good");
        assert_eq!(good, Value::Array(vec![]));
        let why = |answer: &[u8]| parsed(answer).expect_err("refused").to_string();
        assert_eq!(why(b"HTTP/1.0 400 Bad\r\n\r\n{\"error\": \"not so\"}"), "not so");
        assert!(why(b"HTTP/1.0 502 Bad\r\n\r\nsorry").contains("502"));
        assert!(why(b"what?").contains("no scheduler"));
        assert!(why(b"HTTP/1.0 404 Not Found\r\n\r\n").contains("no scheduler"));
    }
}
