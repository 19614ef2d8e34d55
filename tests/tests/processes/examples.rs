//! The example programs of `kv/examples`: each checks its own results, and must run to completion.
//!
//! 1. `kvstore`, `node` and `embedded` are run as a reader would, without arguments.
//! 2. `node` is run as a single node, and sent commands.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use skerry_tests::process::{TestEnv, binary, free_port};

/// Examples lie beside the binary, in a directory of their own.
fn example(name: &str) -> PathBuf {
    let path = binary().with_file_name("examples").join(name);
    let hint = "`cargo build --examples` builds it";
    assert!(path.exists(), "{} is missing: {hint}", path.display());
    path
}

/// Checks that an example succeeded and returns its stdout.
#[track_caller]
fn stdout_of(output: Output) -> String {
    assert!(output.status.success(), "{output:#?}");
    String::from_utf8(output.stdout).expect("the output is text")
}

#[track_caller]
fn assert_contains_all(scenario: &str, lines: &[&str]) {
    for line in lines {
        assert!(scenario.contains(line), "no {line:?} in:\n{scenario}");
    }
}

#[test]
fn the_node_example_runs_its_scenario() {
    let _env = TestEnv::new();
    let output = Command::new(example("node")).output().expect("it can be executed");
    let lines = [
        "three voters",
        "which led, is stopped",
        "is back and has caught up by a snapshot",
        "120 gets from each of nodes [1, 2, 3]",
        "node: every step was checked",
    ];
    assert_contains_all(&stdout_of(output), &lines);
}

mod slow {
    use super::*;

    #[test]
    fn the_kvstore_example_runs_its_scenario() {
        let _env = TestEnv::new();
        let output = Command::new(example("kvstore")).output().expect("it can be executed");
        let lines = [
            "is killed",
            "is back and has caught up by a snapshot",
            "all members are started again, and nothing is lost",
            "refuses a corrupted log and says so on its error channel",
            "kvstore: every step was checked",
        ];
        assert_contains_all(&stdout_of(output), &lines);
    }

    #[test]
    fn the_embedded_example_runs_its_scenario() {
        let env = TestEnv::new();
        let output = Command::new(example("embedded")).output().expect("it can be executed");
        let lines = [
            "a second one is refused",
            "opened again: all keys are as they were",
            "embedded: every step was checked",
        ];
        assert_contains_all(&stdout_of(output), &lines);

        // Run it twice from a configuration file: the second run finds the data of the first.
        let data = env.path("data");
        let text = format!("mode: config\nserversNum: 1\npersistPath: {}\n", data.display());
        let file = env.write_file("config.yaml", &text);
        let run =
            || Command::new(example("embedded")).arg(&file).output().expect("it can be executed");
        assert_contains_all(
            &stdout_of(run()),
            &["opened: 0 keys", "embedded: every step was checked"],
        );
        let again = stdout_of(run());
        assert!(!again.contains("opened: 0 keys"), "{again}");
    }

    #[test]
    fn the_node_example_serves_commands_and_keeps_its_data() {
        let env = TestEnv::new();
        let address = format!("127.0.0.1:{}", free_port());

        let run_with_input = |lines: &str| {
            let mut node = Command::new(example("node"))
                .args(["--id", "1", "--address", &address, "--data-dir"])
                .arg(env.path("node-1"))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
                .expect("it can be executed");

            // Closing its input stops it.
            let mut input = node.stdin.take().expect("stdin was asked for as a pipe");
            input.write_all(lines.as_bytes()).expect("it reads");
            drop(input);
            stdout_of(node.wait_with_output().expect("a child can be waited for"))
        };

        let scenario = run_with_input("put apple red\nget apple\nget pear\nwhat\n");
        assert_contains_all(
            &scenario,
            &["Done(None)", "Done(Some(\"red\"))", "put KEY VALUE, or get KEY"],
        );
        assert_contains_all(&run_with_input("get apple\n"), &["Done(Some(\"red\"))"]);
    }
}
