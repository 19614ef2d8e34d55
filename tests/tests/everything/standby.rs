//! The continuous backup, and a second cluster that follows it. In the end the two must have the same data.

use std::net::SocketAddr;

use serde_json::Value;
use skerry_client::blocking::Client;
use skerry_client::{Result, Scan};
use skerry_tests::etcd::{EtcdTestClient, all_keys_request};
use skerry_tests::process::Launcher;

use crate::SETTINGS;
use crate::deployment::{Deployment, REPAIR_SECONDS, configuration, finish, save_log};
use crate::faults::LONG_LIVED;
use crate::loads::{TENANT, juicefs};
use crate::monitor::age_seconds;
use crate::record::{attempt, background, now, progress, record, sleep, within};

#[derive(Clone)]
pub(crate) struct Standby {
    scheduler: SocketAddr,
    pub(crate) etcd: SocketAddr,
    launch: Launcher,
}

impl Standby {
    /// Returns once it has caught up, or is too late.
    pub(crate) fn start(cluster: &'static Deployment) -> Standby {
        progress("the first backup is made, and restored at the standby");
        let location = cluster.path("backups");
        // Each new scheduler leader visits all regions again. The interval must allow for several such faults in a row.
        finish(&cluster.ctl(&format!("backup every 4m {location} --keep 8m --log")));

        let launch = cluster
            .nodes
            .env()
            .playground()
            .flag("--certs", cluster.path("certs"))
            .flag("--config", cluster.nodes.env().write_file("standby.toml", &configuration()));
        let process = launch.start();
        let standby = Standby {
            scheduler: process.addresses().scheduler,
            etcd: process.etcd_address(),
            launch,
        };
        cluster.keep("standby", process);

        let status = || cluster.ctl("backup status").run_to_end().stdout;
        if !within(REPAIR_SECONDS, || status().contains("taken")) {
            let reason = format!("the first backup is late: {}", status());
            record().judge("backups", false, reason);
        }

        cluster.keep("follower", standby.follower(cluster).spawn());
        attempt("standby", || standby.catch_up(cluster));

        let observed = standby.clone();
        background("standby", move || {
            while !record().are_loads_over {
                observed.lag(cluster).inspect(|lag| record().measure("lag, s", "standby", *lag));
                sleep(3.0);
            }
        });
        standby
    }

    fn follower(&self, cluster: &Deployment) -> Launcher {
        cluster.ctl_at(self.scheduler).args("backup restore --follow").arg(cluster.path("backups"))
    }

    /// Restarts the standby and its restore command with the current release, and finishes its upgrade.
    pub(crate) fn upgrade(&mut self, cluster: &Deployment) {
        progress("the standby is upgraded");
        let program = &SETTINGS.program;
        cluster.kill("follower");
        cluster.stop("standby");

        let process = self.launch.clone().program(program).start();
        self.etcd = process.etcd_address();
        cluster.keep("standby", process);
        cluster.keep("follower", self.follower(cluster).program(program).spawn());
        finish(&cluster.ctl_at(self.scheduler).args("upgrade finish").program(program));
    }

    fn lag(&self, cluster: &Deployment) -> Option<f64> {
        let status = cluster.ctl_at(self.scheduler).args("--json backup status").run_to_end();
        serde_json::from_str::<Value>(&status.stdout).ok()?["standby"]["ts"]
            .as_u64()
            .map(age_seconds)
    }

    /// Waits as `docs/operate/standby.md` says for a planned move.
    fn catch_up(&self, cluster: &Deployment) {
        let goal = now() + 5.0;
        let has_reached = || self.lag(cluster).is_some_and(|lag| now() - lag > goal);
        assert!(
            within(REPAIR_SECONDS, has_reached),
            "the standby is {:?} s behind",
            self.lag(cluster)
        );
    }

    pub(crate) fn promote_and_compare(&self, cluster: &Deployment) {
        progress("the standby is promoted and compared");
        self.catch_up(cluster);

        finish(&cluster.ctl("backup stop"));
        let follower = cluster.take("follower");
        let address = self.scheduler.to_string();
        finish(&cluster.ctl_at(&address).args("backup promote --detach"));
        save_log("follower", &follower.wait_for_exit().stderr);

        let promoted =
            Client::connect_with(&address, cluster.nodes.dialer("client")).expect("it is open");
        let clients = [cluster.client(), promoted];
        let mut count = 0;
        // The hostile client's keys expire by themselves.
        for scan in [Scan::range("", "m"), Scan::range("n", "z")] {
            count += compare(clients.each_ref().map(|client| client.raw().iter(&scan)));
            let txns = clients.each_ref().map(|client| client.begin().expect("it serves"));
            count += compare(txns.each_ref().map(|txn| txn.iter(&scan)));
        }

        let objects = compare([cluster.etcd_address(LONG_LIVED), self.etcd].map(|at| {
            let all = EtcdTestClient::with_dialer(at, cluster.nodes.dialer(TENANT))
                .range(all_keys_request())
                .expect("the tenant serves");
            let lasting = all.kvs.into_iter().filter(|pair| pair.lease == 0);
            lasting.map(|pair| Ok((pair.key.to_vec(), (pair.value, pair.mod_revision))))
        }));

        for words in ["fsck URL", "fsck URL --path / --recursive"] {
            let log = finish(&juicefs(cluster, &address, words)).stderr;
            assert!(!log.contains("<ERROR>"), "{log}");
        }
        finish(&cluster.ctl(&format!("backup verify {}", cluster.path("backups"))));

        let reason = format!(
            "it has the same {count} pairs and {objects} keys of the tenant; juicefs fsck and backup verify pass"
        );
        record().judge("standby", count > 0 && objects > 0, reason);
    }
}

/// Returns the number of pairs.
fn compare<V: PartialEq>(mut both: [impl Iterator<Item = Result<(Vec<u8>, V)>>; 2]) -> usize {
    let equal_pairs = std::iter::from_fn(|| {
        let [one, other] =
            both.each_mut().map(|pairs| pairs.next().transpose().expect("it serves"));
        let keys =
            [&one, &other].map(|pair| pair.as_ref().map(|(key, _)| key.escape_ascii().to_string()));
        assert!(one == other, "the cluster and its standby differ at {keys:?}");
        one
    });
    equal_pairs.count()
}
