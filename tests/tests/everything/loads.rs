//! Starts JuiceFS, `kube-apiserver` and all loads. Those in Go (`tests/clients/go/loads`) report by lines of text.

use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use skerry_tests::http;
use skerry_tests::process::{Launcher, target_directory};
use skerry_tests::wait::until;
use skerry_tests::workload::BankMirror;

use crate::deployment::{Deployment, REPAIR_SECONDS, finish, save_log};
use crate::monitor::age_seconds;
use crate::record::{attempt, background, now, progress, record, within};
use crate::{SETTINGS, hostile, idle, registers};

/// The lines after which the mirror's consumer is killed at the latest: a minute or two.
const CONSUMER_LIFE_MAX: u64 = 3_000;
/// The certificate of the tenant.
pub(crate) const TENANT: &str = "etcd/kubernetes/client";

pub(crate) struct Loads(Vec<JoinHandle<Option<()>>>);

pub(crate) fn program() -> PathBuf {
    target_directory().join("go-loads")
}

pub(crate) fn tool(program: impl AsRef<Path>, words: &str) -> Launcher {
    let (first, rest) = words.split_once(' ').expect("several words");
    Launcher::new(first).args(rest).program(program.as_ref())
}

/// `URL` among the words stands for the file system in the cluster of these schedulers.
pub(crate) fn juicefs(cluster: &Deployment, schedulers: &str, words: &str) -> Launcher {
    let certs = http::percent_encode(cluster.path("certs").as_bytes());
    let url = format!(
        "tikv://{schedulers}/files?ca={certs}/ca.crt&cert={certs}/client.crt&key={certs}/client.key"
    );
    // Its client of TiKV logs to stdout, and would block once that pipe is full.
    let shell = Launcher::new("-c").program("sh".as_ref()).arg(r#"exec juicefs "$@" >&2"#);
    shell.args("sh --no-agent").args(&words.replace("URL", &url))
}

fn mount_juicefs(cluster: &Deployment) {
    let juicefs = |words: String| juicefs(cluster, &cluster.nodes.endpoints(), &words);
    let [objects, mount] = ["objects", "mount"].map(|name| cluster.path(name));
    finish(&juicefs(format!("format --trash-days 0 --bucket {objects} URL files")));
    std::fs::create_dir(&mount).expect("it is new");
    // Without caches, each read asks the cluster. Without its own supervisor, a crash of JuiceFS shows.
    let flags = "--no-usage-report --backup-meta 0 --cache-size 0 --attr-cache 0 --entry-cache 0";
    let launch =
        juicefs(format!("mount {flags} URL {mount}")).environment([("JFS_SUPERVISOR", "1")]);
    cluster.keep("juicefs", launch.spawn());
    until("JuiceFS is mounted", || Path::new(&mount).join(".config").exists().then_some(()));
}

fn start_apiserver(cluster: &Deployment) {
    finish(&cluster.ctl("etcd create kubernetes"));
    let [certs, key, own] = ["certs", "accounts.key", "apiserver"].map(|name| cluster.path(name));
    finish(&tool("openssl", &format!("genrsa -out {key} 2048")));

    let servers = cluster.list(|node| format!("https://{}:20200", node.host()));
    let flags = format!(
        "--etcd-servers={servers} --etcd-cafile={certs}/ca.crt --etcd-certfile={certs}/{TENANT}.crt \
         --etcd-keyfile={certs}/{TENANT}.key --etcd-compaction-interval=1m --cert-dir={own} \
         --advertise-address=192.0.2.1 --service-cluster-ip-range=10.96.0.0/24 --service-account-key-file={key} \
         --service-account-signing-key-file={key} --service-account-issuer=https://kubernetes"
    );
    let tokens = cluster.nodes.env().write_file("tokens", "admin,admin,1,system:masters");

    cluster.keep(
        "kube-apiserver",
        tool("kube-apiserver", &flags).flag("--token-auth-file", tokens).spawn(),
    );
}

/// Records a line of the program in Go.
pub(crate) fn note(line: &str) {
    match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        [word @ ("done" | "failed"), load, time] => {
            record().count(load, word == "done", time.parse::<f64>().expect("microseconds") / 1e6)
        }
        [word @ ("good" | "bad"), load, reason] => record().judge(load, word == "good", reason),
        _ => panic!("the loads have printed {line}"),
    }
}

fn start_go(cluster: &Deployment) -> JoinHandle<Option<()>> {
    let [certs, mount] = ["certs", "mount"].map(|name| cluster.path(name));
    let schedulers = cluster.nodes.endpoints();
    let seed = SETTINGS.seed;
    let mib = SETTINGS.data_mib;

    let mut go = tool(
        program(),
        &format!("run {schedulers} {certs} {seed} {mib} {mount} https://127.0.0.1:6443"),
    )
    .spawn();

    let mut progressed = now();
    while let Some(line) = Some(go.next_line()).filter(|line| !line.starts_with("ready")) {
        progressed = if line.starts_with("done") { now() } else { progressed };
        assert!(now() - progressed < REPAIR_SECONDS, "the loads cannot write their data");
    }

    background("processes", move || {
        let mut is_stopping = false;
        let mut saved = (0, now());
        while let Some(line) = go.try_next_line() {
            note(&line);
            if record().are_loads_over && !std::mem::replace(&mut is_stopping, true) {
                go.request_stop();
            }
            // A drill that is given up does not wait for this thread.
            if now() > saved.1 + 5.0 {
                let log = go.stderr();
                save_log("loads", &log[saved.0..]);
                saved = (log.len(), now());
            }
        }

        let output = go.wait_for_exit();
        save_log("loads", &output.stderr[saved.0..]);
        assert!(output.status.success(), "the loads in Go have ended with {}", output.status);
    })
}

fn mirror(cluster: &Deployment) {
    let reached = |ts| record().count("mirror", true, age_seconds(ts));
    let mirror = BankMirror::follow(
        cluster.ctl_at(cluster.nodes.endpoints()).program(&SETTINGS.program),
        SETTINGS.seed,
        CONSUMER_LIFE_MAX,
        reached,
    );
    let stored = cluster.client().begin().and_then(|txn| txn.scan("the-bank/".."the-bank0", 1_000));
    let summary = mirror.compare(stored.expect("the cluster serves"));
    record().judge("mirror", true, format!("it equals the bank, and had its total at {summary}"));
}

impl Loads {
    /// Returns once all have their data.
    pub(crate) fn start(cluster: &'static Deployment) -> Loads {
        progress(format!("the loads write {} MiB", SETTINGS.data_mib));
        mount_juicefs(cluster);
        start_apiserver(cluster);
        Loads(vec![
            start_go(cluster),
            background("mirror", || mirror(cluster)),
            background("registers", || registers::run(cluster)),
            background("idle", || idle::run(cluster)),
        ])
    }

    /// Starts the hostile client. It comes after the upgrade, so that it does not find bugs that are already fixed.
    pub(crate) fn add_hostile(&mut self, cluster: &'static Deployment) {
        self.0.push(background("hostile", || hostile::run(cluster)));
    }

    /// Returns once each has given its verdict.
    pub(crate) fn stop(self, cluster: &Deployment) {
        record().are_loads_over = true;
        if !within(REPAIR_SECONDS, || self.0.iter().all(JoinHandle::is_finished)) {
            record().judge("processes", false, "a load does not end");
        }
        for name in ["kube-apiserver", "juicefs"] {
            attempt("processes", || cluster.kill(name));
        }
    }
}
