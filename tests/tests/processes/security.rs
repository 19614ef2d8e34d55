//! TLS, roles and limits on real processes. This file has what the scenarios share.

mod changes;
mod clients;
mod diagnose;
#[cfg(target_os = "linux")]
mod floods;
mod forwarding;
mod http_api;
mod isolation;
mod leaks;
#[cfg(target_os = "linux")]
mod overload;
mod quotas;
mod refusals;
mod roles;
mod watch;
mod without_tls;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use skerry_client::grpc::endpoint;
use skerry_client::{Client, Options};
use skerry_security::Dialer;
use skerry_security::authority::{Authority, Folder};
use skerry_tests::process::{Ended, Ground, Launch};
use skerry_tests::wait::{PATIENCE, until_async};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// A folder that `skerry cert create` has made.
struct Certs {
    folder: Folder,
    authority: Authority,
}

impl Certs {
    fn create(ground: &Ground, name: &str) -> Certs {
        let folder = Folder::at(&ground.path(name));
        Launch::of("cert")
            .argument("create")
            .with("--dir", folder.path())
            .run_to_end()
            .assert_clean();
        Certs { authority: Authority::open(&folder).expect("it was just made"), folder }
    }

    fn dialer(&self, holder: &str) -> Dialer {
        let Certs { folder, .. } = self;
        Dialer::with_files(folder.ca(), folder.cert(holder), folder.key(holder)).expect("its files")
    }

    /// Gives a server these certificates and a configuration file.
    fn secure(&self, launch: Launch, config: &str) -> Launch {
        let file = self.folder.path().with_extension("toml");
        std::fs::write(&file, config).expect("the directory is ours");
        launch.with("--certs", self.folder.path()).with("--config", file)
    }

    fn ctl(&self, scheduler: SocketAddr, words: &str) -> Ended {
        let certs = self.folder.path().display();
        skerry_tests::process::ctl(scheduler, &format!("--certs {certs} {words}"))
    }
}

fn channel(dialer: &Dialer, address: SocketAddr) -> Channel {
    dialer.lazy(&endpoint(&address.to_string()).expect("an address"))
}

/// Makes one HTTP request without a body, such as `GET /metrics`. Returns the status and the whole response.
async fn ask(
    dialer: &Dialer,
    address: SocketAddr,
    request: &str,
) -> std::io::Result<(u16, String)> {
    let (mut connection, mut text) = (dialer.http(&address.to_string()).await?, String::new());
    connection.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    connection.read_to_string(&mut text).await?;
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or(std::io::ErrorKind::UnexpectedEof)?, text))
}

/// Makes a gRPC call without a message. Returns the server's code, or `None` if there is no response.
async fn call(dialer: &Dialer, address: SocketAddr, path: &str) -> Option<Code> {
    let request = http::Request::post(path).header("content-type", "application/grpc");
    let request = request.body(tonic::body::Body::empty()).expect("it is well-formed");
    let mut channel = channel(dialer, address);
    poll_fn(|context| channel.poll_ready(context)).await.ok()?;
    let response = channel.call(request).await.ok()?;
    Some(Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code()))
}

/// Returns a value of `/metrics`; `series` is a name with its labels.
async fn metric(dialer: &Dialer, address: SocketAddr, series: &str) -> u64 {
    let (_, page) = ask(dialer, address, "GET /metrics").await.expect("the page is served");
    let value = page.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("no {series} in {page}"))
}

async fn refusals(dialer: &Dialer, address: SocketAddr, reason: &str) -> u64 {
    metric(dialer, address, &format!("skerry_refusals_total{{reason=\"{reason}\"}}")).await
}

async fn connect(scheduler: SocketAddr, dialer: Dialer) -> Client {
    let client = until_async("the cluster is ready", async || {
        Client::connect_with(&scheduler.to_string(), dialer.clone()).await.ok()
    });
    client.await.with_options(Options { timeout: PATIENCE, ..Options::default() })
}

/// Clients that write and read all the time, raw and in transactions. None of their calls may fail.
struct Load {
    rounds: Arc<AtomicU64>,
    is_over: Arc<AtomicBool>,
    tasks: JoinSet<Result<(), skerry_client::Error>>,
}

impl Load {
    async fn start(scheduler: SocketAddr, dialer: Dialer) -> Load {
        Load::of(connect(scheduler, dialer).await)
    }

    /// Repeats a raw write whose response was lost, as other clients do: a store that stops leaves some unread.
    async fn start_repeating(scheduler: SocketAddr, dialer: Dialer) -> Load {
        let options = Options { timeout: PATIENCE, repeat_raw_writes: true, ..Options::default() };
        Load::of(connect(scheduler, dialer).await.with_options(options))
    }

    fn of(client: Client) -> Load {
        let mut load =
            Load { rounds: Arc::default(), is_over: Arc::default(), tasks: JoinSet::new() };
        for _ in 0..2 {
            static WRITERS: AtomicU64 = AtomicU64::new(0);
            let key = format!("load-{}", WRITERS.fetch_add(1, Relaxed));
            let (client, rounds, is_over) =
                (client.clone(), load.rounds.clone(), load.is_over.clone());
            load.tasks.spawn(async move {
                while !is_over.load(Relaxed) {
                    let value = rounds.fetch_add(1, Relaxed).to_string();
                    client.put(&*key, &*value).await?;
                    assert_eq!(client.get(&*key).await?, Some(value.clone().into_bytes()));
                    let mut txn = client.begin().await?;
                    txn.put(&*key, value)?;
                    txn.commit().await?;
                }
                Ok(())
            });
        }
        load
    }

    /// Waits until a whole round has begun and ended.
    async fn advance(&mut self) {
        let goal = self.rounds.load(Relaxed) + 3;
        until_async("the clients go on", async || {
            if let Some(ended) = self.tasks.try_join_next() {
                panic!("a call has failed: {ended:?}");
            }
            (self.rounds.load(Relaxed) >= goal).then_some(())
        })
        .await;
    }

    /// Returns the number of rounds.
    async fn finish(mut self) -> u64 {
        self.advance().await;
        self.is_over.store(true, Relaxed);
        self.tasks.join_all().await.into_iter().for_each(|ended| ended.expect("no call fails"));
        self.rounds.load(Relaxed)
    }
}
