//! Tests TLS, roles and limits on real processes. This file has the shared helpers.

mod backups;
mod changes;
mod clients;
mod diagnose;
#[cfg(target_os = "linux")]
mod floods;
mod forwarding;
mod http_api;
mod isolation;
mod keyspaces;
mod leaks;
#[cfg(target_os = "linux")]
mod neighbours;
#[cfg(target_os = "linux")]
mod overload;
mod own_authority;
mod quotas;
mod records;
mod refusals;
mod roles;
mod watch;
mod without_tls;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;

use skerry_client::{Client, Options};
use skerry_client_core::grpc::endpoint;
use skerry_net::authority::{Authority, CertDirectory};
use skerry_net::{Dialer, DialerExt as _};
use skerry_tests::process::{Launcher, ProcessOutput, TestEnv};
use skerry_tests::wait::{WAIT_TIMEOUT, until_async};
use skerry_tests::workload::{KeyPattern, RequestMode, Workload};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// A directory that `skerry cert create` has made.
struct Certs {
    directory: CertDirectory,
    authority: Authority,
}

impl Certs {
    fn create(env: &TestEnv, name: &str) -> Certs {
        let directory = CertDirectory::new(&env.path(name));
        Launcher::new("cert")
            .arg("create")
            .flag("--dir", directory.path())
            .run_to_end()
            .assert_success();
        Certs::open(env, name)
    }

    fn open(env: &TestEnv, name: &str) -> Certs {
        let directory = CertDirectory::new(&env.path(name));
        Certs { authority: Authority::open(&directory).expect("it was just made"), directory }
    }

    fn dialer(&self, holder: &str) -> Dialer {
        let Certs { directory, .. } = self;
        Dialer::with_files(directory.ca(), directory.cert(holder), directory.key(holder))
            .expect("its files")
    }

    /// Gives a server these certificates and a configuration file.
    fn secure(&self, launch: Launcher, config: &str) -> Launcher {
        let file = self.directory.path().with_extension("toml");
        std::fs::write(&file, config).expect("the directory is writable");
        launch.flag("--certs", self.directory.path()).flag("--config", file)
    }

    fn ctl(&self, scheduler: SocketAddr, words: &str) -> ProcessOutput {
        let certs = self.directory.path().display();
        skerry_tests::process::ctl(scheduler, &format!("--certs {certs} {words}"))
    }
}

fn channel(dialer: &Dialer, address: SocketAddr) -> Channel {
    dialer.connect_lazy(&endpoint(&address.to_string()).expect("an address"))
}

/// Makes one HTTP request without a body, such as `GET /metrics`. Returns the status and the whole response.
async fn ask(
    dialer: &Dialer,
    address: SocketAddr,
    request: &str,
) -> std::io::Result<(u16, String)> {
    let mut connection = dialer.connect_http(&address.to_string()).await?;
    let mut text = String::new();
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
    client.await.with_options(Options::default().with_timeout(WAIT_TIMEOUT))
}

/// Starts two writers that write and read one key each all the time, raw and in transactions. No call may fail.
fn start_load(scheduler: SocketAddr, client: Client) -> Workload {
    Workload::builder(scheduler)
        .client(client.into())
        .requests(RequestMode::Mixed)
        .writers(2)
        .keys(KeyPattern::PerWriter(1))
        .pause_ms(0)
        .start()
}
