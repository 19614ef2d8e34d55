//! Drives the load generator in Go (`tests/clients/go/bench`), with one line of JSON for each request and response.

use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skerry_cli::error::{Error, Result};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::costs::Tally;
use super::loads::{Key, Mode, Step};

/// Found through `PATH`, like etcd. `benches/run` builds it.
const PROGRAM: &str = "skerry-go-load";
/// How long a response may take, beyond the length of its window.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The process. It is killed when this is dropped, and ends by itself if ours dies.
pub(super) struct GoLoad {
    child: Child,
    /// Its input and output.
    socket: BufReader<UnixStream>,
}

impl Drop for GoLoad {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl GoLoad {
    pub(super) fn start(system: &str, address: &str) -> Result<GoLoad> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let socket = BufReader::new(UnixStream::from_std(ours)?);

        let theirs = OwnedFd::from(theirs);
        let mut command = Command::new(PROGRAM);
        command.args([system, address]).stdin(theirs.try_clone()?).stdout(theirs);
        let child = command.spawn().map_err(|error| {
            Error(format!("`{PROGRAM}` cannot be run ({error}): `make bench` builds it"))
        })?;
        Ok(GoLoad { child, socket })
    }

    pub(super) async fn open_accounts(&mut self, keys: &[Key], balance: i64) -> Result<()> {
        self.call(json!({ "open": { "keys": keys, "balance": balance } }), TIMEOUT).await
    }

    /// Returns the balances of those accounts that exist.
    pub(super) async fn read_balances(&mut self, keys: &[Key]) -> Result<Vec<i64>> {
        self.call(json!({ "read": keys }), TIMEOUT).await
    }

    /// Sets the load of the following windows.
    pub(super) async fn prepare(
        &mut self,
        steps: &[Step],
        mode: Mode,
        clients: usize,
    ) -> Result<()> {
        let load = json!({ "steps": steps, "mode": mode, "clients": clients });
        self.call(json!({ "prepare": load }), TIMEOUT).await
    }

    pub(super) async fn run(&mut self, length: Duration) -> Result<Vec<Tally>> {
        self.call(json!({ "run": length.as_secs_f64() }), length + TIMEOUT).await
    }

    async fn call<T: DeserializeOwned>(&mut self, request: Value, timeout: Duration) -> Result<T> {
        let mut response = String::new();
        let exchange = async {
            self.socket.write_all(format!("{request}\n").as_bytes()).await?;
            self.socket.read_line(&mut response).await
        };

        match tokio::time::timeout(timeout, exchange).await {
            Ok(Ok(0) | Err(_)) => Err(Error(format!("{PROGRAM} has ended"))),
            Ok(Ok(_)) => Ok(serde_json::from_str(&response)?),
            Err(_) => Err(Error(format!("{PROGRAM} does not respond"))),
        }
    }
}
