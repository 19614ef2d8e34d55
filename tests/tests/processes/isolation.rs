//! The examples of `docs/use/isolation.md` do what the page says.

use std::process::Command;

use skerry_client::Scan;
use skerry_client::blocking::Client;
use skerry_tests::process::{TestEnv, binary};
use skerry_tests::snippets::{self, DOCUMENTED_SCHEDULER_ADDRESS, checked_output};

use crate::shell::{enter, open_shell};

const PAGE: &str = "docs/use/isolation.md";

#[test]
fn the_second_booking_of_a_room_fails_unless_it_has_snapshot_isolation() {
    let example = snippets::blocks(PAGE, "text").remove(0);
    let error = example.lines().last().expect("the example ends with its error");
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let mut ann = open_shell(&env, cluster.addresses().scheduler);
    let mut bob = open_shell(&env, cluster.addresses().scheduler);

    for (begin, outcome) in [("begin", error), ("begin --snapshot-isolation", "committed at")] {
        enter(&mut bob, "delete room/ --prefix", "removed");
        enter(&mut ann, begin, "began at");
        enter(&mut ann, "scan room/7/ --prefix", "");
        enter(&mut bob, "put room/7/bob booked", "ok");
        enter(&mut ann, "put room/7/ann booked", "ok");
        enter(&mut ann, "commit", outcome);
    }
}

#[test]
fn the_recipes_print_what_the_page_says() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let address = cluster.addresses().scheduler.to_string();
    let client = Client::connect(&address).unwrap();

    client.transaction(|txn| txn.put_many([("user/ann", "red"), ("user/bob", "blue")])).unwrap();
    let before_deletion = client.timestamp().unwrap();
    client.transaction(|txn| txn.delete_range(Scan::prefix("user/"))).unwrap();

    let session = format!("\n{}", snippets::blocks(PAGE, "console").concat());
    for step in session.split("\n$ ").skip(1) {
        let (command, expected) = step.split_once('\n').unwrap_or((step, ""));

        // The test does not wait for minutes to notice its mistake.
        let command = command
            .replace("--at 5m", &format!("--at {before_deletion}"))
            .replace("skerry ", &format!("{} ", binary().display()))
            .replace(DOCUMENTED_SCHEDULER_ADDRESS, &address);
        let mut shell = Command::new("sh");
        shell.args(["-c", &command]).current_dir(env.path(""));
        shell.env("no_proxy", "*").env("SKERRY_SCHEDULER_ADDR", &address);
        assert_eq!(checked_output(&mut shell).trim(), expected.trim(), "{command}");
    }
}
