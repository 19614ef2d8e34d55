//! The connections and the audit log of a continuous backup.

use std::collections::BTreeSet;

use serde_json::Value;
use skerry_tests::wait::until;

use super::*;

/// Returns the audit lines of the requests that were made with a node's certificate.
fn node_requests(log: &str) -> Vec<&str> {
    log.lines()
        .filter(|line| line.contains("audit: asked") && line.contains("skerry-node"))
        .collect()
}

mod slow {
    use super::*;

    #[test]
    fn a_continuous_backup_uses_one_connection_and_only_its_changes_are_audited() {
        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");
        let process = certs.secure(env.playground(), "[log]\nlevel = 'info'\n").start();
        let scheduler = process.addresses().scheduler;
        let location = env.path("backups");
        certs.ctl(scheduler, "etcd create shop").assert_success();
        certs
            .ctl(scheduler, &format!("backup every 1h {} --log", location.display()))
            .assert_success();

        let last_segment = || {
            let output = certs.ctl(scheduler, "--json backup status");
            let status: Value = serde_json::from_str(&output.stdout).expect("JSON");
            status["log"]["segment"].as_u64().expect("a number")
        };
        until("a whole segment is written without an audit line", || {
            let count = node_requests(&process.stderr()).len();
            let target = last_segment() + 2;
            until("the log goes on", || (last_segment() >= target).then_some(()));
            (node_requests(&process.stderr()).len() == count).then_some(())
        });

        // The claim of the location and the status of the first backup remain, and show the connection.
        let log = process.stderr();
        let mut requests = node_requests(&log);
        requests.retain(|line| line.contains("/pd/api/v1/backup"));
        assert!(requests.iter().any(|line| line.ends_with("/backup/owner")), "{log}");
        assert!(requests.iter().any(|line| line.ends_with("/backup")), "{log}");
        let peers: BTreeSet<&str> = requests
            .iter()
            .filter_map(|line| line.split(", ").find(|field| field.starts_with("peer: ")))
            .collect();
        assert_eq!(peers.len(), 1, "{log}");

        let is_answer_to_changes =
            |line: &str| line.contains("Backup/Changes") && line.contains("200 OK");
        assert!(!log.lines().any(is_answer_to_changes), "{log}");
    }
}
