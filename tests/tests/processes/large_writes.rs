//! Loads of many keys, and keys and values that are too large.

use skerry_client::blocking::Client;
use skerry_client::{Error, ErrorKind};
use skerry_tests::client::http_with_body;
use skerry_tests::process::{Launcher, TestEnv, ctl};
use skerry_tests::wait;

const MIB: usize = 1 << 20;

#[test]
fn keys_and_values_that_are_too_large_have_their_own_error_kinds() {
    let env = TestEnv::new();
    let limit = env.write_file("limit.toml", "[storage]\nentry-size-max = '2MiB'\n");
    let cluster = env.playground().flag("--config", limit).start();
    let scheduler = cluster.addresses().scheduler;
    let client = wait::until_ok("a client connects", || Client::connect(&scheduler.to_string()));

    // The last value exceeds the limit of a request too, which a store checks first.
    for (key_bytes, value_bytes, kind, message) in [
        (9_000, 1, ErrorKind::KeyTooLarge, "9000 bytes is over the limit of 8192"),
        (1, 3 * MIB, ErrorKind::ValueTooLarge, "bytes is over the limit of 2097152"),
        (1, 65 * MIB, ErrorKind::ValueTooLarge, "bytes is over the limit of 67108864"),
    ] {
        let key = vec![b'k'; key_bytes];
        let value = vec![b'v'; value_bytes];
        let raw_error = client.raw().put(&key, &value).unwrap_err();
        let txn_error = client.transaction(|txn| txn.put(&key, &value)).unwrap_err();

        for error in [raw_error, txn_error] {
            assert!(matches!(error, Error::Invalid(_)), "{error:?}");
            assert_eq!(error.kind(), kind, "{error}");
            assert!(error.to_string().contains(message), "{error}");
        }
    }

    for path in ["/kv/raw/k", "/kv/txn/k"] {
        let (status, body) = http_with_body(scheduler, "PUT", path, &"v".repeat(3 * MIB));
        assert_eq!(status, 413, "{body}");
        assert!(body.contains("over the limit of 2097152"), "{body}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_large_load_that_is_killed_blocks_neither_a_count_nor_its_repetition() {
        const KEYS: usize = 200_000;

        let env = TestEnv::new();
        let cluster = env.playground().start();
        let scheduler = cluster.addresses().scheduler;
        let run = |words: &str| {
            let output = ctl(scheduler, words);
            output.assert_success();
            output.stdout
        };
        let lines: Vec<_> = (0..KEYS).map(|index| format!("user/{index:06}\t{index}")).collect();
        let file = env.write_file("pairs", &lines.join("\n"));
        let load = |kind: &str| format!("{kind} load {}", file.display());

        let launcher = Launcher::new("ctl").flag("--scheduler-addr", scheduler.to_string());
        let loader = launcher.args(&load("txn")).spawn();
        wait::until("the load has locked or written half of its keys", || {
            let report = ctl(scheduler, "txn inspect user/100000").stdout;
            report.contains("put").then_some(())
        });
        loader.kill();

        // The first count may find the transaction alive. The second one finds it expired.
        for _ in 0..2 {
            let count = run("txn count");
            assert!(count == "0" || count == KEYS.to_string(), "{count} keys are visible");
            wait::sleep_for(std::time::Duration::from_secs(3));
        }

        for kind in ["txn", "raw"] {
            assert_eq!(run(&load(kind)), format!("{KEYS} keys"), "a pipe gets no progress");
            assert_eq!(run(&format!("{kind} count")), KEYS.to_string());
        }
    }
}
