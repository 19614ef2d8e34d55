//! The Helm chart and the Compose file, without a container engine. The drills are in `tests/kubernetes/drill.py`.

use std::path::Path;
use std::process::Command;

use skerry_tests::process::{TestEnv, binary};
use skerry_tests::report_skipped;
use skerry_tests::root::enter_root_namespaces;

/// Runs a drill in namespaces of its own, so that its mounts, addresses and processes end with it.
fn drill(name: &str, tools: &[&str]) {
    let path = std::env::var_os("PATH").unwrap_or_default();

    let is_missing =
        |tool: &&&str| !std::env::split_paths(&path).any(|directory| directory.join(tool).exists());
    if let Some(tool) = tools.iter().chain(&["python3", "ip"]).find(is_missing) {
        return report_skipped(
            name,
            &format!("{tool} is missing; `.ci/setup --verify` installs it"),
        );
    }

    if !enter_root_namespaces() {
        return;
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
        command
    };
    if !unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        return report_skipped(name, "this machine allows no namespaces");
    }

    let env = TestEnv::new();
    let mut command = unshare();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("kubernetes/drill.py");
    command.args(["python3", "-B"]).arg(script).arg(name).arg(env.path("work"));
    let result = command
        .arg(binary())
        .arg(env!("CARGO_BIN_EXE_line_writer"))
        .output()
        .expect("it has just run");

    println!("{}", String::from_utf8_lossy(&result.stdout));
    assert!(result.status.success(), "{}", String::from_utf8_lossy(&result.stderr));
}

mod slow {
    use super::*;

    #[test]
    fn the_chart_works_as_its_page_says() {
        let control_plane = ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"];
        drill("chart", &[control_plane, ["helm", "kubectl", "openssl", "weed"]].concat());
    }

    #[test]
    fn the_compose_file_makes_a_cluster() {
        drill("compose", &["docker-compose"]);
    }
}
