//! Runs the commands of `docs/operate/deploy.md` on the machines that it names, and checks the result of each section.

use std::collections::VecDeque;
use std::time::Duration;

use skerry_tests::machine::Machines;
use skerry_tests::prometheus::AlertTiming;
use skerry_tests::wait::{poll, sleep_for};

/// Longer than the alerts wait in production.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Prints the store's line if it has a replica, and otherwise asks for one.
const MOVE_TO_DB4: &str = r#"
    regions=$(cd certs; curl -s --cacert ca.crt --cert admin.crt --key admin.key https://db1:2379/pd/api/v1/regions)
    first=$(grep -o '"id": *[0-9]*' <<< "$regions" | head -n 1 | tr -dc 0-9)
    skerry ctl store list | awk '/db4/ && $6 > 0' | grep . || skerry ctl operator add transfer-peer $first db3 db4"#;

/// The section that takes the place of steps 2 and 3.
const OWN_AUTHORITY: &str = "With your own certificate authority";

/// Stands in for a company's issuer: a root, an intermediate authority, and certificates for one day.
const ISSUER: &str = r#"
    request() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "$@" 2> /dev/null; }
    if [ ! -e root.crt ]; then
      request -subj /CN=root -days 3650 -keyout root.key -out root.crt -addext basicConstraints=CA:true
      request -subj /CN=issuing -days 30 -keyout issuing.key -out issuing.crt -CA root.crt -CAkey root.key \
        -addext basicConstraints=CA:true
    fi
    issue() {
      mkdir -p $1
      request -subj /O=Example -days 1 -keyout $1/tls.key -out $1/tls.crt -CA issuing.crt -CAkey issuing.key \
        -addext basicConstraints=CA:false -addext extendedKeyUsage=serverAuth,clientAuth -addext subjectAltName=$2
      cat issuing.crt >> $1/tls.crt
      cp root.crt $1/ca.crt
    }
    issue alice URI:spiffe://example.com/operators/alice
    issue shop DNS:web1.shop.example.com
    for host in db1 db2 db3; do
      issue $host DNS:$host,URI:spiffe://example.com/skerry/$host
      scp $host/* $host:/etc/skerry/certs/
    done"#;

struct Operator {
    machines: Machines,
    /// The sections that have blocks, and are not typed yet.
    sections: VecDeque<String>,
}

impl Operator {
    /// Types the next section, and returns what it prints.
    fn follow(&mut self, title: &str) -> String {
        let section = self.sections.pop_front().expect(title);
        let mut printed = String::new();
        assert!(section.starts_with(title), "{title} is not next: {section}");
        for block in section.split("```").skip(1).step_by(2) {
            let block = block.strip_prefix("sh\n# On ").and_then(|rest| rest.split_once('\n'));
            let (hosts, lines) = block.expect("a block names its machines");
            printed.extend(hosts.split(", ").map(|host| self.machines.run(host, lines)));
        }
        println!("## {title}\n{printed}");
        printed
    }

    /// Repeats a command on `admin` until it prints `words`, whatever its exit code.
    #[track_caller]
    fn until(&self, command: &str, words: &str) {
        let mut last = String::new();
        let found = poll(TIMEOUT, || {
            sleep_for(Duration::from_millis(500));
            last = self.machines.try_run("admin", command).unwrap_or_else(|output| output);
            last.contains(words).then_some(())
        });
        assert!(found.is_some(), "{command} does not print {words:?}: {last}");
        println!(
            "{command}: {}",
            last.lines().find(|line| line.contains(words)).unwrap_or_default()
        );
    }

    #[track_caller]
    fn until_found(&self, query: &str) {
        self.until(
            &format!("curl -s admin:9090/api/v1/query --data-urlencode 'query={query}'"),
            "\"value\"",
        );
    }

    fn installs(&mut self) {
        self.follow("1. Install");

        let node = "skerry node --config /etc/skerry/skerry.toml";
        assert!(
            self.machines
                .try_run("db1", node)
                .is_err_and(|error| error.contains("is not configured"))
        );
        let traces = "find /run /etc /var/lib/skerry -name 'skerry-*' -o -name unexpected -o -path '/var/lib/skerry/*'";
        assert_eq!(self.machines.run("db1", traces), "", "something was enabled or started");

        self.follow("2. Hand out keys");
        self.follow("3. Start the nodes");

        for host in ["db1", "db2", "db3"] {
            self.until(
                "skerry ctl scheduler members | grep -E 'leader|voter' | tr -s ' '",
                &format!(" {host} {host}:2379 "),
            );
            self.until(
                &format!("skerry ctl store list | grep {host}:20180"),
                &format!("host={host},zone=a"),
            );
        }

        self.until("skerry ctl health && echo passed", "passed");
        self.until("skerry ctl config show | grep location-labels", "zone");
        self.until("curl -s db1:20180/metrics", "needs TLS");
    }

    fn monitors(&mut self) {
        self.follow("4. Metrics and alerts");
        for file in ["prometheus.yml", "skerry-alerts.yml"] {
            let text = AlertTiming::for_tier()
                .adapt(&self.machines.run("admin", &format!("cat /etc/prometheus/{file}")));
            self.machines.run("admin", &format!("cat > /etc/prometheus/{file} <<'EOF'\n{text}EOF"));
        }
        self.machines.run("admin", "systemctl restart prometheus");
        self.until_found("count(up) == 6 and sum(up) == 6 and count(skerry_disk_free_bytes) == 3");

        // A Prometheus that remembers nothing must find the dead machine through the other schedulers.
        self.machines.run("db1", "systemctl kill --signal=KILL skerry-node");
        self.machines.run("admin", "systemctl kill --signal=KILL prometheus; rm -r /run/prometheus; systemctl start prometheus");
        self.until_found(
            r#"ALERTS{alertname="SkerrySchedulerDown",alertstate="firing",member="db1"}"#,
        );
        self.until_found(
            r#"ALERTS{alertname="SkerryStoreDown",alertstate="firing",address="db1:20160"}"#,
        );
        self.until_found("count(up) == 6 and sum(up) == 4");
        self.until("skerry ctl health", "on db1 is not responding");
        self.until("skerry ctl txn get hello", "world");
        self.machines.run("db1", "systemctl start skerry-node");
        self.until("skerry ctl health && echo passed", "passed");
    }

    fn backs_up(&mut self) {
        self.machines.run("admin", "mkdir -p /var/s3; systemctl start s3");
        self.until(
            "curl -sSf -X PUT --aws-sigv4 aws:amz:us-east-1:s3 -u my-key-id:my-secret \
             -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' https://s3.example.com/my-bucket && echo the bucket exists",
            "the bucket exists",
        );
        self.follow("5. Backups");
        self.until("skerry ctl backup status", ", taken ");
        // Only the backup has the old value now.
        self.machines.run("admin", "skerry ctl txn put hello again");
        assert!(self.follow("6. Try a restore").ends_with("world"));
    }

    fn grows_and_shrinks(&mut self) {
        self.follow("Add a machine");
        let mistake = self.machines.try_run("db4", "skerry node --join db1,db2,db3");
        assert!(
            mistake.is_err_and(|error| error.contains("To add only a store, run `skerry server`"))
        );
        self.until_found("count(up) == 7 and sum(up) == 7");
        // There is too little data for the balancer, and an empty store would be too easy to remove.
        self.until(MOVE_TO_DB4, "db4:20180");
        self.machines.run("db4", "cp -r /etc/skerry/certs old");
        self.follow("Renew the certificates");
        self.until_found(r#"count(skerry_certificate_reloads_total{result="ok"} > 0) == 7"#);

        let is_admitted = |machines: &Machines, certs: &str| {
            let curl =
                "curl -f --cacert ca.crt --cert node.crt --key node.key https://db2:20180/status";
            machines.try_run("db4", &format!("(cd {certs}; {curl})")).is_ok()
        };
        let keys = ["old", "/etc/skerry/certs"];
        assert_eq!(keys.map(|key| is_admitted(&self.machines, key)), [true; 2]);
        self.follow("Revoke a machine");
        self.until_found("count(up) == 6 and sum(up) == 6");
        self.until("skerry ctl health && echo passed", "passed");
        skerry_tests::wait::until("both keys are refused", || {
            keys.iter().all(|key| !is_admitted(&self.machines, key)).then_some(())
        });
    }
}

fn sections_with_blocks() -> VecDeque<String> {
    let page = skerry_tests::snippets::read_repository_file("docs/operate/deploy.md");
    page.split("\n## ").filter(|section| section.contains("```")).map(String::from).collect()
}

mod slow {
    use super::*;

    #[test]
    fn the_production_page_works_as_written() {
        if !skerry_tests::root::enter_root_namespaces() {
            return;
        }
        let Some(machines) = Machines::boot(&["admin", "db1", "db2", "db3", "db4"]) else { return };
        let mut sections = sections_with_blocks();
        sections.retain(|section| !section.starts_with(OWN_AUTHORITY));
        let mut operator = Operator { machines, sections };
        operator.installs();
        operator.monitors();
        operator.backs_up();
        operator.grows_and_shrinks();
        assert!(operator.sections.is_empty(), "not typed: {:?}", operator.sections);
    }

    #[test]
    fn the_production_page_works_with_an_external_authority() {
        if !skerry_tests::root::enter_root_namespaces() {
            return;
        }
        let Some(machines) = Machines::boot(&["admin", "db1", "db2", "db3"]) else { return };
        let mut sections = sections_with_blocks();
        sections.retain(|section| {
            section.starts_with("1. Install") || section.starts_with(OWN_AUTHORITY)
        });
        let mut operator = Operator { machines, sections };
        operator.follow("1. Install");
        operator.machines.run("admin", ISSUER);
        assert!(operator.follow(OWN_AUTHORITY).ends_with("world"));

        operator.machines.run("admin", ISSUER);
        for host in ["db1", "db2", "db3"] {
            let served = format!(
                "openssl s_client -connect {host}:2379 < /dev/null 2> /dev/null | openssl x509"
            );
            operator.until(
                &format!(
                    "[ \"$({served})\" = \"$(openssl x509 -in {host}/tls.crt)\" ] && echo renewed"
                ),
                "renewed",
            );
        }
        operator.until("skerry ctl health | grep -x healthy && echo passed", "passed");
    }
}
