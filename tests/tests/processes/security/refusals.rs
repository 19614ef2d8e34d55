//! Twelve bad peers at eight ports: each is refused and counted, while good clients work.

use std::process::Command;

use skerry_net::authority::{CertSubject, DAY_S};
use tokio::net::TcpStream;

use super::*;

/// A port, a request there that needs more than a client's role, and the page of the process that counts.
#[derive(Clone, Copy, Debug)]
struct Port {
    address: SocketAddr,
    /// A gRPC path, an HTTP method and path, or [`RAFT_CONNECTION`].
    request: &'static str,
    page: SocketAddr,
}

/// The handshake of a raft connection, for another cluster.
const RAFT_CONNECTION: &str = "skerry raft messages v1\n1 1 a:1\n";

enum Peer {
    Dialing(Dialer),
    WithoutCertificate,
    Sending(Vec<u8>),
}

impl Port {
    /// Whether a handler has answered.
    async fn admits(&self, peer: &Peer, certs: &Certs) -> bool {
        match peer {
            Peer::Dialing(dialer) if self.request == RAFT_CONNECTION => {
                let mut response = Vec::new();
                if let Ok(mut line) = dialer.connect_raft(&self.address.to_string()).await {
                    // A refused handshake fails either call.
                    let _ =
                        line.write_all(RAFT_CONNECTION.as_bytes()).await.and(line.flush().await);
                    let _ = line.read_to_end(&mut response).await;
                }

                let response = String::from_utf8_lossy(&response);
                response.contains("belongs to cluster")
                    || response.contains("receives no raft messages")
            }
            Peer::Dialing(dialer) if self.request.starts_with('/') => {
                call(dialer, self.address, self.request)
                    .await
                    .is_some_and(|code| code != Code::PermissionDenied)
            }
            Peer::Dialing(dialer) => {
                ask(dialer, self.address, self.request).await.is_ok_and(|(status, _)| status != 403)
            }
            Peer::WithoutCertificate => {
                let path = self.request.find('/').map_or("/", |start| &self.request[start..]);
                let mut curl = Command::new("curl");
                curl.args(["--noproxy", "*", "--cacert"]).arg(certs.directory.ca());
                curl.arg(format!("https://{}{path}", self.address));
                curl.output().expect("curl is installed").status.success()
            }
            Peer::Sending(bytes) => {
                let mut socket = TcpStream::connect(self.address).await.expect("it listens");
                socket.write_all(bytes).await.expect("it reads");
                const ALERT: u8 = 0x15;
                socket.read_u8().await.is_ok_and(|first| first != ALERT)
            }
        }
    }
}

/// A ClientHello of TLS 1.1, with one cipher suite of that version.
fn hello_of_tls_1_1() -> Vec<u8> {
    let hello = [&[3, 2][..], &[7; 32], &[0, 0, 2, 0xc0, 0x09, 1, 0]].concat();
    let length = hello.len() as u8;
    [&[0x16, 3, 1, 0, length + 4, 1, 0, 0, length][..], &hello].concat()
}

/// Returns each peer with the reason under which it must be counted.
fn bad_peers(env: &TestEnv, certs: &Certs) -> Vec<(&'static str, Peer)> {
    let node = CertSubject::client("skerry-node", 1);
    let with = |file, subject: CertSubject| {
        certs.authority.issue(file, &subject).expect("it is issued");
        Peer::Dialing(certs.dialer(file))
    };

    let revoked = with("revoked", node.clone());
    let revoke = Launcher::new("cert").arg("revoke").arg(certs.directory.cert("revoked"));
    revoke.flag("--dir", certs.directory.path()).run_to_end().assert_success();

    let other = Certs::create(env, "other").directory;
    let foreign = Dialer::with_files(certs.directory.ca(), other.cert("node"), other.key("node"));

    let start = node.valid_s.start;
    let end = node.valid_s.end;
    let server = CertSubject { is_client: false, hosts: vec!["localhost".into()], ..node.clone() };

    vec![
        ("plain", Peer::Dialing(Dialer::default())),
        ("no-certificate", Peer::WithoutCertificate),
        ("authority", Peer::Dialing(foreign.expect("its files"))),
        ("expired", with("old", CertSubject { valid_s: start - DAY_S..start, ..node.clone() })),
        ("not-yet-valid", with("early", CertSubject { valid_s: end..end + DAY_S, ..node.clone() })),
        ("usage", with("server", server)),
        ("name", with("stranger", CertSubject::client("stranger", 1))),
        ("name", with("similar", CertSubject::client("not-skerry-node", 1))),
        ("revoked", revoked),
        ("protocol", Peer::Sending(hello_of_tls_1_1())),
        ("role", Peer::Dialing(certs.dialer("client"))),
        ("timeout", Peer::Sending(hello_of_tls_1_1()[..20].to_vec())),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twelve_bad_peers_are_refused_and_counted_at_eight_ports() {
    let env = TestEnv::new();
    let certs = Certs::create(&env, "certs");
    let peers = bad_peers(&env, &certs);
    let config = "[security]\nhandshake-timeout = '3s'\n";
    let processes = certs.secure(env.scheduler(), config).start();
    let processes =
        [certs.secure(env.server(processes.addresses().scheduler), config).start(), processes];
    let skerry_tests::process::Addresses { scheduler, store, status } = processes[0].addresses();

    let ports = [
        (store, "/tikvpb.Tikv/UnsafeDestroyRange", status),
        (store, "/tikvpb.Tikv/CheckLeader", status),
        (store, "/tikvpb.Tikv/KvGC", status),
        (store, RAFT_CONNECTION, status),
        (scheduler, RAFT_CONNECTION, scheduler),
        (scheduler, "/pdpb.PD/PutStore", scheduler),
        (scheduler, "POST /pd/api/v1/config", scheduler),
        (status, "GET /status", status),
    ];
    let ports = ports.map(|(address, request, page)| Port { address, request, page });

    let load = start_load(scheduler, connect(scheduler, certs.dialer("client")).await);
    let watcher = certs.dialer("metrics");
    for port in ports {
        assert!(port.admits(&Peer::Dialing(certs.dialer("node")), &certs).await, "{port:?}");
    }

    let mut cases = 0;
    for (reason, peer) in &peers {
        let count = async |page| refusals(&watcher, page, reason).await;
        let before = [count(status).await, count(scheduler).await];
        let tried = ports.iter().map(async |port| {
            assert!(!port.admits(peer, &certs).await, "{reason} at {port:?}");
        });
        cases += futures_util::future::join_all(tried).await.len();

        for (page, before) in [status, scheduler].into_iter().zip(before) {
            let expected = ports.iter().filter(|port| port.page == page).count() as u64;
            let counted = async || (count(page).await >= before + expected).then_some(());
            until_async(&format!("{reason} is counted at {page}"), counted).await;
        }

        load.wait_for_writes(1);
    }

    println!("{cases} cases were rejected, while valid clients completed {} rounds", load.finish());
    assert_eq!(cases, 96);

    for process in processes {
        let output = process.stop();
        output.assert_success();
        assert!(output.stderr.contains("the certificate \"stranger\" has no role"), "{output:#?}");
    }
}
