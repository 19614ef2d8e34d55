//! Arbitrary keys and values pass unchanged through every way into and out of `ctl` and the shell. The Data view has
//! its own test in `page/data.rs`.

use std::ffi::OsStr;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};
use serde_json::Value;
use skerry_base::hex::unescape;
use skerry_client::blocking::Client;
use skerry_tests::process::{Process, TestEnv, binary};
use skerry_tests::terminal::Terminal;

/// Fragments that a shell, a line format, an escape or JSON treats specially.
const FRAGMENTS: [&[u8]; 18] = [
    b"\\",
    b"\\\\",
    b"\\x41",
    b"\\n",
    b"\n",
    b"\r",
    b"\t",
    b" ",
    b"\0",
    b"\xff",
    b"\x1b",
    b"'",
    b"\"",
    b";",
    b"-",
    b"{}",
    b"\xc2\xa0",
    b"a",
];

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    let tricky = vec(select(&FRAGMENTS[..]), 0..6).prop_map(|fragments| fragments.concat());
    prop_oneof![3 => tricky, 1 => vec(any::<u8>(), 0..40)]
}

struct Cluster {
    address: String,
    client: Client,
    _process: Process,
    env: TestEnv,
}

impl Cluster {
    fn start() -> Cluster {
        let env = TestEnv::new();
        let process = env.playground().start();
        let address = process.addresses().scheduler.to_string();
        let client = Client::connect(&address).expect("a cluster");
        Cluster { address, client, _process: process, env }
    }

    /// Runs `skerry` with the space-separated `words`, and then `arguments`. Returns its exact output.
    #[track_caller]
    fn run(&self, words: &str, arguments: &[&[u8]], input: &[u8]) -> Vec<u8> {
        let mut child = Command::new(binary())
            .env("SKERRY_SCHEDULER_ADDR", &self.address)
            .args(words.split(' '))
            .args(arguments.iter().map(|argument| OsStr::from_bytes(argument)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it is built");
        child.stdin.take().expect("it is piped").write_all(input).expect("it reads its input");

        let output = child.wait_with_output().expect("it ends");
        assert!(output.status.success(), "{words} {arguments:?}: {output:?}");
        output.stdout
    }

    /// Checks that the way in called `way` has stored exactly this pair, and deletes it.
    #[track_caller]
    fn take_stored(&self, way: &str, key: &[u8], value: &[u8]) {
        let stored = self.client.transaction(|txn| txn.scan(.., 9)).expect("a scan");
        assert_eq!(stored, [(key.to_vec(), value.to_vec())], "{way}");
        self.client.transaction(|txn| txn.delete(key)).expect("a commit");
    }

    fn check_ways_in(&self, key: &[u8], value: &[u8]) {
        let escaped = [escape(key), escape(value)];
        let escaped_arguments = [escaped[0].as_bytes(), escaped[1].as_bytes()];
        self.run("ctl txn put --escaped", &escaped_arguments, b"");
        self.take_stored("put --escaped", key, value);
        self.run("ctl txn put --escaped --file -", &escaped_arguments[..1], value);
        self.take_stored("put --file", key, value);
        self.run("ctl txn load --escaped -", &[], escaped.join("\t").as_bytes());
        self.take_stored("load --escaped", key, value);
        self.run("shell", &[], format!("put --escaped {} '{}'", escaped[0], escaped[1]).as_bytes());
        self.take_stored("shell --escaped", key, value);

        // The literal forms are limited only by what an argument or a line can hold.
        let both = [key, value].concat();
        if !both.contains(&0) {
            self.run("ctl txn put --", &[key, value], b"");
            self.run("ctl txn cas", &[&[b"--old=", value].concat(), b"--", key, value], b"");
            self.take_stored("put and cas", key, value);
        }
        if !both.contains(&b'\n') && !key.contains(&b'\t') {
            self.run("ctl txn load -", &[], &[key, b"\t", value, b"\n"].concat());
            self.take_stored("load", key, value);
        }
        if str::from_utf8(&both).is_ok() && !both.contains(&b'\n') && !both.contains(&b'\'') {
            self.run("shell", &[], &[b"put -- '", key, b"' '", value, b"'\n"].concat());
            self.take_stored("shell", key, value);
        }
    }

    fn check_ways_out(&self, key: &[u8], value: &[u8]) {
        self.client.transaction(|txn| txn.put(key, value)).expect("a commit");
        let escaped_key = escape(key);
        let get = |flags: &str| {
            self.run(&format!("ctl txn get --escaped{flags}"), &[escaped_key.as_bytes()], b"")
        };

        assert_eq!(get(" --bytes"), value);
        assert_eq!(unescape(get("").strip_suffix(b"\n").expect("a line")), value);
        let json: Value = serde_json::from_slice(&get(" --json")).expect("JSON");
        assert_eq!(from_json(&json["value"]), value);

        // What `scan` prints, `load` stores, for each kind of key.
        let listing = self.run("ctl txn scan", &[], b"");
        for kind in ["raw", "etcd kv"] {
            self.run(&format!("ctl {kind} load -"), &[], &listing);
            assert_eq!(self.run(&format!("ctl {kind} scan"), &[], b""), listing);
        }
        assert_eq!(
            self.client.raw().scan(.., 9).expect("a scan"),
            [(key.to_vec(), value.to_vec())]
        );

        let events = self.run("ctl txn watch k --prefix --from snapshot --limit 1", &[], b"");
        assert!(events.ends_with(&[b"put\t", &listing[..]].concat()), "{}", events.escape_ascii());

        self.client.raw().put("plain", value).expect("a put");
        assert_eq!(self.run("ctl raw get plain", &[], b""), value);
        assert_eq!(self.run("shell", &[], b"use raw\nget plain"), [value, b"\n"].concat());

        self.client.raw().delete_many([key, b"plain"]).expect("a deletion");
        self.run("ctl etcd kv delete k --prefix", &[], b"");
        self.take_stored("the client", key, value);
    }
}

fn escape(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

fn from_json(json: &Value) -> Vec<u8> {
    match json.as_str() {
        Some(text) => text.into(),
        None => BASE64_STANDARD.decode(json["base64"].as_str().expect("a string")).expect("base64"),
    }
}

#[test]
fn arbitrary_bytes_survive_every_input_and_output_format() {
    let cluster = Cluster::start();
    // A failed case leaves keys behind, which would mislead the shrinking.
    let cases = if skerry_tests::is_full_size() { 1_000 } else { 16 };
    let config =
        Config { cases, max_shrink_iters: 0, failure_persistence: None, ..Config::default() };

    let result = TestRunner::new(config).run(&(bytes(), bytes()), |(key_suffix, value)| {
        // etcd has no empty key.
        let key = [b"k", &key_suffix[..]].concat();
        cluster.check_ways_in(&key, &value);
        cluster.check_ways_out(&key, &value);
        Ok(())
    });
    result.unwrap();
}

#[test]
fn json_with_backslashes_is_stored_and_shown_as_it_was_typed() {
    let cluster = Cluster::start();
    let document = br#"{"pattern": "\\d+", "folder": "C:\\new\\x41"}"#;

    cluster.run("ctl txn put k", &[document], b"");
    cluster.take_stored("put", b"k", document);
    cluster.run("shell", &[], &[b"put k ", &document[..]].concat());
    cluster.take_stored("shell", b"k", document);

    cluster.run("ctl txn put k --file -", &[], b"first \\\\\nsecond \x1b[2J\n");
    let arguments = ["ctl", "--scheduler-addr", &cluster.address, "txn", "get", "k"];
    let (_, shown) = Terminal::run(&arguments, 100, 30, &cluster.env.path("")).wait_for_exit();
    assert_eq!(shown.lines().collect::<Vec<_>>(), [r"first \\", r"second \x1b[2J"]);
}
