//! Documented commands that need special handling. An entry that ends in ` ...` matches all commands with that prefix.
//!
//! An entry that is no longer documented fails the test, and so does a failing command that is not listed here.

/// How a command is handled.
#[derive(Clone, Copy, Debug)]
pub(super) enum Handling {
    /// Run after this setup, in the same shell.
    After(&'static str),
    /// Only parsed, for this reason.
    ParseOnly(&'static str),
    /// Skipped, for this reason.
    Skip(&'static str),
}

use Handling::{After, ParseOnly, Skip};

const RELEASE: &str = "downloads a release; tests/tests/processes/packaging.rs has what it runs";
const PACKAGE: &str = "tests/tests/processes/languages/packages.rs installs the package";
const CONTAINER: &str = "needs Docker";
const GROUP: &str = "needs three schedulers; tests/tests/processes/members.rs runs it";
const ELSEWHERE: &str =
    "needs a bucket or another cluster; tests/tests/processes/backup/mod.rs runs it";
const TENANTS: &str = "needs tenants; tests/tests/processes/security/quotas.rs runs it";
const REBUILT: &str = "tests/tests/processes/faults/rebuilt_scheduler.rs runs it";
const SILENT: &str = "the store must have not responded for 20 seconds";

pub(super) const LISTED: &[(&str, Handling)] = &[
    (
        "target/debug/skerry demo ...",
        ParseOnly("tests/tests/processes/demo.rs runs it, half a minute"),
    ),
    ("skerry demo ...", ParseOnly("tests/tests/processes/demo.rs runs it, half a minute")),
    ("skerry scheduler --recover ...", ParseOnly("tests/tests/drills/scheduler_lost.rs runs it")),
    ("skerry ctl --json backup describe LOCATION", ParseOnly(ELSEWHERE)),
    ("skerry ctl keyspace create ...", ParseOnly("tests/tests/processes/verbs.rs runs it")),
    ("skerry ctl keyspace rename ...", ParseOnly(REBUILT)),
    ("skerry ctl keyspace enable ...", ParseOnly(REBUILT)),
    ("skerry ctl recover --lost 2,3", ParseOnly("tests/tests/processes/recover.rs runs it")),
    ("skerry ctl recover --lost STORE,...", Skip("the same, with a placeholder for a list")),
    ("skerry node", ParseOnly("the name of a command")),
    ("skerry node --join ...", ParseOnly(GROUP)),
    ("skerry scheduler --join ...", ParseOnly(GROUP)),
    ("skerry scheduler --lost-majority ...", ParseOnly(GROUP)),
    ("skerry ctl scheduler members transfer ...", ParseOnly(GROUP)),
    ("skerry ctl scheduler members priority ...", ParseOnly(GROUP)),
    ("skerry ctl scheduler members remove ...", ParseOnly(GROUP)),
    ("let cluster = ...", Skip("tests/tests/processes/harness.rs runs it")),
    ("# On ...", Skip("needs several machines; tests/tests/drills/deploy.rs types it")),
    ("skerry ctl backup restore s3:// ...", ParseOnly(ELSEWHERE)),
    (
        "skerry ctl backup restore URL --etcd-tenant NAME --restart",
        Skip("needs a failed restore; tests/tests/processes/backup/etcd_isolation.rs runs it"),
    ),
    ("skerry ctl backup every 1h s3:// ...", ParseOnly(ELSEWHERE)),
    ("skerry ctl backup promote", ParseOnly(ELSEWHERE)),
    ("skerry ctl backup promote -- ...", ParseOnly(ELSEWHERE)),
    ("skerry ctl backup allow-writes", ParseOnly(ELSEWHERE)),
    ("skerry ctl backup confirm-move", ParseOnly(ELSEWHERE)),
    ("skerry ctl import tikv://10.0.0.1:2379 --txn", ParseOnly(ELSEWHERE)),
    ("skerry ctl page ...", ParseOnly("tests/tests/processes/page/tls.rs runs it")),
    ("openssl pkcs12 -export -name ...", Skip("tests/tests/processes/page/tls.rs runs it")),
    (
        "skerry ctl etcd set shop --trusted-ca-file ...",
        ParseOnly("tests/tests/processes/etcd/tenant_ca.rs runs it"),
    ),
    (
        "skerry ctl etcd set shop --allowed-names ...",
        ParseOnly("tests/tests/processes/etcd/tenant_ca.rs runs it"),
    ),
    ("skerry ctl etcd cert ...", ParseOnly("tests/tests/processes/etcd/tenants.rs runs it")),
    ("skerry ctl etcd import ...", ParseOnly("tests/tests/processes/etcd/backups.rs runs it")),
    ("skerry ctl quota set ...", ParseOnly(TENANTS)),
    ("skerry ctl quota unset ...", ParseOnly(TENANTS)),
    ("skerry ctl rule set ...", ParseOnly("tests/tests/processes/placement_rules.rs runs it")),
    ("skerry ctl rule delete ...", ParseOnly("tests/tests/processes/placement_rules.rs runs it")),
    (
        "skerry playground --data-dir DIRECTORY --stores COUNT",
        Skip("is for 0.2.0; tests/tests/processes/embedded.rs runs it with this release"),
    ),
    ("skerry cert create HOST", After("HOST=localhost")),
    ("skerry cert issue shop", After("skerry cert create")),
    ("skerry cert revoke certs/shop.crt", After("skerry cert create; skerry cert issue shop")),
    ("skerry ctl store offline ID", After("ID=$SPARE")),
    ("skerry ctl store cancel-offline ID", After("skerry ctl store offline $ID --no-wait")),
    ("skerry ctl store offline ID --destroyed", ParseOnly(SILENT)),
    ("skerry ctl store offline STORE --destroyed", ParseOnly(SILENT)),
    (
        "skerry ctl gc barrier set NAME TIMESTAMP --ttl DURATION",
        After("TIMESTAMP=$(skerry ctl tso | head -n 1)"),
    ),
    ("skerry config check FILE", After("FILE=skerry.toml; skerry config default > $FILE")),
    (
        "skerry ctl operator add split-region REGION --key KEY",
        ParseOnly("tests/tests/processes/boundaries.rs runs it"),
    ),
    ("skerry config explain KEY", After("KEY=raftstore.split-size")),
    ("skerry ctl config set NAME VALUE", After("NAME=max-replicas; VALUE=3")),
    ("skerry ctl config set ONLINE VALUE", After("ONLINE=max-replicas; VALUE=3")),
    ("skerry ctl config unset NAME", After("NAME=max-replicas; skerry ctl config set $NAME 3")),
    ("skerry ctl raw delete --prefix KEY_PREFIX", After("KEY_PREFIX=bench")),
    ("curl -fL https://github.com/OWNER/skerry/releases ...", Skip(RELEASE)),
    ("curl -fLO https://github.com/OWNER/skerry/releases ...", Skip(RELEASE)),
    ("use std::net::TcpListener; ...", Skip(CONTAINER)),
    ("import socket ...", Skip(CONTAINER)),
    ("--release", Skip("a flag of cargo")),
    ("--max-request-bytes", Skip("a flag of etcd")),
    ("--force", Skip("a flag of benches/src/main.rs")),
    ("--only", Skip("a flag of benches/src/main.rs")),
    ("pip install tikv- ...", Skip("tests/src/python.rs installs these packages")),
    ("pip install ./kv/client/python", Skip(PACKAGE)),
    ("npm install ...", Skip(PACKAGE)),
    ("etcdctl --endpoints 127.0.0.1:20200 ...", Skip("tests/clients/etcd/lock_test.go types it")),
    ("etcdctl snapshot save ...", Skip("tests/clients/etcd/migration_test.go runs it")),
    ("skerry ctl etcd set prod ...", ParseOnly("tests/clients/etcd/migration_test.go runs it")),
    ("go tool pprof ...", Skip("tests/tests/processes/diagnosis.rs runs it")),
    ("grpcurl ...", Skip("needs grpcurl; tests/tests/processes/diagnosis.rs tests reflection")),
    ("go get ...", Skip("tests/tests/processes/languages/mod.rs builds with that version")),
    ("perf record ...", Skip("profiles processes that the user chooses")),
];

/// Returns the entry that matches a command.
pub(super) fn find_entry(command: &str) -> Option<(&'static str, Handling)> {
    let matches = |entry: &str| match entry.strip_suffix(" ...") {
        Some(beginning) => command.starts_with(beginning),
        None => command == entry,
    };
    LISTED.iter().copied().find(|(entry, _)| matches(entry))
}

/// Placeholder values that suit any cluster; [`super::Runner::values`] has the others.
pub(super) const VALUES: [(&str, &str); 9] = [
    ("KEY", "apple"),
    ("ADDRESSES", "10.0.0.1:20180"),
    ("NAME", "backup"),
    ("DURATION", "1m"),
    ("LEADERS", "2"),
    ("REPLICAS", "2"),
    ("RATE", "30"),
    ("LOCATION", "backups"),
    ("NEW_NAME", "shop"),
];
