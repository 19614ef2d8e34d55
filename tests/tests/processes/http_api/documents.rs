//! The server behaves as its OpenAPI description and the guide for curl specify.

use std::process::Command;

use skerry_tests::process::TestEnv;
use skerry_tests::snippets::{self, DOCUMENTED_SCHEDULER_ADDRESS, checked_output};
use skerry_tests::{is_full_size, python, report_skipped};

fn is_installed(program: &str) -> bool {
    let output = Command::new(program).arg("--version").output();
    output.map_err(|error| report_skipped(program, &error.to_string())).is_ok()
}

#[test]
fn the_curl_lines_print_what_the_page_says() {
    let session = format!("\n{}", snippets::blocks("docs/use/http.md", "console").concat());
    let steps: Vec<_> = session.split("\n$ ").skip(1).collect();
    assert!(steps.len() > 10);

    for has_tls in [false, true].into_iter().filter(|_| is_installed("curl")) {
        let env = TestEnv::new();
        let launch = env.playground();
        let cluster = if has_tls { launch.arg("--tls") } else { launch }.start();

        for step in steps.iter().filter(|step| step.contains("certs/") == has_tls) {
            // A command goes on in indented lines.
            let step = step
                .replace("\n ", " ")
                .replace(DOCUMENTED_SCHEDULER_ADDRESS, &cluster.addresses().scheduler.to_string());
            let (command, expected) = step.split_once('\n').unwrap_or((&step, ""));

            let mut shell = Command::new("sh");
            shell.args(["-c", command]).env("no_proxy", "*").current_dir(env.path("data"));
            assert_eq!(checked_output(&mut shell).trim(), expected.trim(), "{command}");
        }
    }
}

#[test]
fn the_description_matches_real_calls() {
    let interpreter = match python::install_schemathesis() {
        Ok(interpreter) => interpreter,
        Err(reason) => return report_skipped("the OpenAPI description", &reason),
    };

    let env = TestEnv::new();
    let config = env.write_file("gc.toml", super::COLLECT_ON_REQUEST);
    let cluster = env.playground().flag("--config", config).start();
    let scheduler = cluster.addresses().scheduler;
    super::collect_garbage(scheduler, 1);

    let mut run = Command::new(interpreter);
    run.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/python/openapi_calls.py"));
    println!("{}", checked_output(run.arg(scheduler.to_string()).env("no_proxy", "*")));
}

mod slow {
    use super::*;

    #[test]
    fn schemathesis_finds_nothing() {
        let interpreter = match python::install_schemathesis() {
            Ok(interpreter) => interpreter,
            Err(reason) => return report_skipped("the OpenAPI description", &reason),
        };

        let env = TestEnv::new();
        let cluster = env.playground().flag("--api-version", "2").start();

        let mut run = Command::new(interpreter);
        let config = concat!(env!("CARGO_MANIFEST_DIR"), "/python/schemathesis.toml");
        run.args(["-m", "schemathesis.cli", "--config-file", config, "run", "--checks=all"]);
        run.arg(format!("http://{}/kv/openapi.json", cluster.addresses().scheduler));
        let hooks = concat!(env!("CARGO_MANIFEST_DIR"), "/python/schemathesis_hooks.py");
        run.env("SCHEMATHESIS_HOOKS", hooks).env("PYTHONDONTWRITEBYTECODE", "1");
        // It would wait for the end of a watch.
        run.arg("--exclude-path-regex=^/kv/watch/");
        if !is_full_size() {
            run.args(["--max-examples=5", "--generation-deterministic"]);
        }

        println!("{}", checked_output(run.env("no_proxy", "*").current_dir(env.path(""))));
        cluster.stop().assert_success();
    }
}
