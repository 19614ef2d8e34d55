//! Release and CI files: those that cannot run here are checked against the things they refer to, and the script behind
//! `action.yml` must give a job a cluster. `packaging/README.md` lists the checks that need root.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use skerry_server::config::load;
use skerry_server::node::ENGINE_CLOSE_TIMEOUT;
use skerry_tests::process::{Launcher, TestEnv, binary, free_ports};
use skerry_tests::wait;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the root").to_path_buf()
}

fn text(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The version of everything, from the manifest.
fn version() -> &'static str {
    env!("CARGO_PKG_VERSION")
}

#[test]
fn the_scripts_and_targets_that_workflows_call_exist() {
    let workflows = [
        ".github/actions/rust/action.yml",
        ".github/workflows/build.yml",
        ".github/workflows/packages.yml",
        ".github/workflows/verify.yml",
        ".github/workflows/nightly.yml",
        ".github/workflows/release.yml",
        ".github/workflows/site.yml",
        "action.yml",
    ];

    let makefile = text("Makefile");
    let mut called = 0;

    for workflow in workflows {
        for line in text(workflow).lines().filter(|line| line.contains("run: ")) {
            let words: Vec<&str> = line
                .split(|character: char| character.is_whitespace() || "'\"".contains(character))
                .collect();
            for word in &words {
                let path = word.trim_start_matches("$GITHUB_ACTION_PATH/");
                if !path.starts_with("packaging/") && !path.starts_with(".ci/") {
                    continue;
                }

                called += 1;
                let checked = Command::new("bash").arg("-n").arg(root().join(path)).status();
                assert!(checked.expect("bash runs").success(), "{workflow} calls {path}");
                let permissions =
                    fs::metadata(root().join(path)).expect("it was read").permissions();
                let mode = std::os::unix::fs::PermissionsExt::mode(&permissions);
                assert_eq!(mode & 0o111, 0o111, "{path} cannot be executed");
            }

            if let Some(at) = words.iter().position(|word| *word == "make") {
                called += 1;
                let target = format!("\n{}: ", words[at + 1]);
                assert!(makefile.contains(&target), "{workflow} calls make {}", words[at + 1]);
            }
        }
    }

    assert!(called >= 7, "the workflows were not understood: {called} calls");
}

#[test]
fn each_nightly_part_has_a_job() {
    let tiers = text("tests/run");
    let (_, rest) = tiers.split_once("NIGHTLY=(").expect("tests/run lists the parts");
    let (parts, _) = rest.split_once(')').expect("the list ends");

    // The workflow has no binary of the previous release to upgrade from, and `readme` has a job of its own.
    assert!(text(".github/workflows/nightly.yml").contains("tests/run nightly readme"));
    let is_in_matrix = |part: &&str| !["upgrade", "readme"].contains(part);
    let jobs: Vec<&str> = parts.split_whitespace().filter(is_in_matrix).collect();
    let matrix = format!("part: [{}]", jobs.join(", "));
    assert!(text(".github/workflows/nightly.yml").contains(&matrix), "nightly.yml lacks {matrix}");
}

#[test]
fn all_packaging_files_name_the_current_version() {
    let action = format!("    default: '{}'\n", version());
    assert!(text("action.yml").contains(&action), "action.yml downloads another version");

    let chart = format!("\nversion: {0}\nappVersion: {0}\n", version());
    assert!(text("packaging/chart/Chart.yaml").contains(&chart), "the chart has another version");

    let python = format!("\nversion = \"{}\"\n", version());
    assert!(text("kv/client/python/pyproject.toml").contains(&python), "{python}");
    let javascript = format!("\"version\": \"{}\",", version());
    assert!(text("kv/client/javascript/package.json").contains(&javascript), "{javascript}");

    let page = text("docs/start/in_tests.md") + &text("packaging/compose/compose.yaml");
    let mut named = 0;
    for before in ["skerry-", "download/v", "skerry@v", "skerry:"] {
        let found = page.split(before).skip(1);
        for rest in
            found.filter(|rest| rest.starts_with(|character: char| character.is_ascii_digit()))
        {
            named += 1;
            assert!(rest.starts_with(version()), "{before}{}", rest.lines().next().unwrap_or(rest));
        }
    }

    assert!(named >= 8, "docs/start/in_tests.md was not understood: {named} versions");
}

#[test]
fn the_installed_configuration_is_right_and_services_have_time_to_stop() {
    let path = root().join("packaging/deb/skerry.toml");
    let config = load::read(Some(&path)).expect("the installed file can be read").config;
    assert_eq!(config.problems(), Vec::<String>::new());
    let stop = Duration::from_millis(config.server.stop_timeout_ms.into()) + ENGINE_CLOSE_TIMEOUT;
    let unit = text("packaging/deb/skerry-node.service");
    let value = |key: &str| {
        let line = unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        line.unwrap_or_else(|| panic!("the unit has no {key}"))
    };
    let seconds = value("TimeoutStopSec").parse().expect("a number of seconds");
    assert!(Duration::from_secs(seconds) > 2 * stop, "a service is killed while it stops");
    assert_eq!(value("UMask"), "0077", "the program sets no modes itself");
}

#[test]
fn every_command_has_a_man_page_and_shell_completion() {
    let env = TestEnv::new();
    let pages = env.path("man");
    Launcher::new("man").arg(&pages).run_to_end().assert_success();

    for page in ["skerry.1", "skerry-playground.1", "skerry-ctl-raw-put.1"] {
        assert!(pages.join(page).exists(), "there is no {page}");
    }
    assert!(!pages.join("skerry-guarded.1").exists(), "it is for the program itself");

    // These commands print more lines than a `Launcher` buffers.
    let printed = |words: &[&str]| {
        let output = Command::new(binary()).args(words).output().expect("the binary runs");
        assert!(output.status.success(), "{words:?}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    };

    assert!(printed(&["man"]).contains("skerry\\-playground(1)"));
    for shell in ["bash", "zsh", "fish"] {
        assert!(printed(&["completions", shell]).contains("playground"), "{shell}");
    }
}

#[test]
fn ctl_ready_succeeds_only_for_a_serving_cluster() {
    let env = TestEnv::new();
    let playground = env.replicated_playground();
    let scheduler = playground.addresses().scheduler.to_string();

    let ready = |timeout: &str| {
        let ask = Launcher::new("ctl").arg("ready").flag("--wait", timeout);
        ask.flag("--scheduler-addr", scheduler.clone())
    };

    ready("0").run_to_end().assert_refused(&["not ready"]);

    let cluster = playground.start();
    let output = ready("20").run_to_end();
    output.assert_success();
    assert_eq!(output.stdout, "ready: 2 regions have a leader and at least 3 replicas");
    ready("20").flag("--replicas", "3").run_to_end().assert_success();
    ready("0").flag("--replicas", "4").run_to_end().assert_refused(&["has 3 of 4 replicas"]);

    cluster.stop().assert_success();
    ready("1").run_to_end().assert_refused(&["not ready"]);
}

/// A release as the action downloads it, whose program is the one under test.
fn release(directory: &Path) -> String {
    let system = std::env::consts::OS;
    let name = format!("skerry-{}-{}-{system}", version(), std::env::consts::ARCH);
    let program = directory.join(&name).join("skerry");
    fs::create_dir_all(program.parent().expect("it has a directory")).expect("a directory is made");
    let script = format!("#!/bin/sh\nexec '{}' \"$@\"\n", binary().display());
    fs::write(&program, script).expect("a file is written");
    let make = format!(
        "chmod +x {name}/skerry && tar czf {name}.tar.gz {name} && sha256sum {name}.tar.gz >SHA256SUMS"
    );
    let made = Command::new("sh").args(["-c", &make]).current_dir(directory).status();
    assert!(made.expect("a shell runs").success());
    format!("{name}.tar.gz")
}

#[test]
fn the_ci_script_downloads_and_starts_a_cluster() {
    let env = TestEnv::new();
    let directory = env.path("release");
    let archive = release(&directory);

    let stores = free_ports(2);
    let outputs = env.path("outputs");
    let scheduler = free_ports(1);
    let status = free_ports(2);
    let arguments = format!(
        "--stores 1 --scheduler-addr 127.0.0.1:{scheduler} --store-addr 127.0.0.1:{stores} \
         --status-addr 127.0.0.1:{status}"
    );

    let start = || -> Output {
        let mut command = Command::new(root().join("packaging/ci/start"));
        let command = command.env("SKERRY_VERSION", version()).env("SKERRY_DOWNLOAD", &directory);
        let command = command.env("SKERRY_ARGUMENTS", &arguments).env("GITHUB_OUTPUT", &outputs);
        let command = command.env("RUNNER_TEMP", &directory).env_remove("GITHUB_PATH");
        command.output().expect("the script runs")
    };

    let started = start();
    assert!(started.status.success(), "{}", String::from_utf8_lossy(&started.stderr));

    let written = fs::read_to_string(&outputs).expect("outputs are written");
    let output = |key: &str| {
        let line = written.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        line.unwrap_or_else(|| panic!("no {key} in {written:?}")).to_string()
    };
    assert_eq!(output("scheduler"), format!("127.0.0.1:{scheduler}"));

    let ready = Launcher::new("ctl").arg("ready").flag("--scheduler-addr", output("scheduler"));
    let result = ready.run_to_end();
    let process = output("pid").parse().ok().and_then(Pid::from_raw).expect("a process");
    kill_process(process, Signal::TERM).expect("it runs");
    result.assert_success();

    let address = format!("127.0.0.1:{scheduler}");
    wait::until("the playground ends", || TcpStream::connect(&address).is_err().then_some(()));

    fs::write(directory.join(archive), "something else").expect("the archive is corrupted");
    let refused = start();
    let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && reason.contains("checksum"), "{reason}");
}
