//! Reruns a test that mounts disks or creates networks as root, in its own Linux namespaces.
//!
//! So an ordinary user can run it, it leaves nothing behind, and no other test notices it. Chromium, for one, aborts
//! its requests whenever an address of its machine comes or goes.

use std::process::Command;

/// The environment variable that marks the rerun inside the namespaces.
const IN_NAMESPACES_VARIABLE: &str = "SKERRY_IN_NAMESPACES";

/// Returns a command that runs its arguments in new namespaces for mounts and the network, and in those of `flags`.
pub fn unshare(flags: &[&str]) -> Command {
    // `ip netns` keeps its files in `/run`, and a new network namespace begins with its loopback down.
    let prepare = r#"mount -t tmpfs run /run && ip link set lo up && exec "$@""#;
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--mount", "--net"]).args(flags);
    command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
    command.args(["sh", "-c", prepare, "sh"]).env(IN_NAMESPACES_VARIABLE, "1");
    command
}

pub fn is_in_namespaces() -> bool {
    crate::text_from_environment(IN_NAMESPACES_VARIABLE).is_some()
}

/// Returns true if the calling test is in its namespaces, and goes on. Otherwise the test has run there, or has been
/// reported as skipped, and must return.
pub fn enter_root_namespaces() -> bool {
    if is_in_namespaces() {
        return true;
    }

    if !unshare(&[]).arg("true").output().is_ok_and(|output| output.status.success()) {
        crate::report_skipped("mounts and networks", "they need root, or user namespaces and `ip`");
        return false;
    }

    let program = std::env::current_exe().expect("a running test knows its own path");
    let thread = std::thread::current();
    let test = thread.name().expect("libtest names a test's thread after it");
    let arguments = ["--exact", test, "--include-ignored", "--nocapture"];
    let result = unshare(&[]).arg(program).args(arguments).output().expect("it has just run");

    let stdout = String::from_utf8_lossy(&result.stdout);
    let stderr = String::from_utf8_lossy(&result.stderr);
    println!("{stdout}");
    // Past libtest's capture, which would hide what the test has skipped.
    std::io::Write::write_all(&mut std::io::stderr(), stderr.as_bytes()).expect("stderr is open");

    assert!(
        result.status.success() && stdout.contains("1 passed"),
        "the test failed in its namespaces"
    );
    false
}
