//! Root's rights for an ordinary user: a test that mounts disks or makes networks runs again in namespaces of its own.

use std::process::Command;

/// `ip netns` keeps its files in `/run`, and a new network namespace begins with its loopback down.
pub const PREPARE: &str = r#"mount -t tmpfs run /run && ip link set lo up && exec "$@""#;

/// Returns true if the calling test is root, and goes on. Otherwise the test has run as the root of a user namespace,
/// or has been reported as skipped, and must return.
pub fn goes_on_as_root() -> bool {
    if rustix::process::geteuid().is_root() {
        return true;
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "--net", "sh", "-c", PREPARE, "sh"]);
        command
    };
    if !unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        crate::not_tested("mounts and networks", "they need root, or user namespaces and `ip`");
        return false;
    }
    let program = std::env::current_exe().expect("a running test knows its own path");
    let thread = std::thread::current();
    let test = thread.name().expect("libtest names a test's thread after it");
    let ran = unshare().arg(program).args(["--exact", test, "--nocapture"]).output();
    let ran = ran.expect("it has just run");
    let (stdout, stderr) =
        (String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    println!("{stdout}");
    // Past libtest's capture, or the runner would not see what the test has skipped.
    std::io::Write::write_all(&mut std::io::stderr(), stderr.as_bytes()).expect("stderr is open");
    assert!(ran.status.success() && stdout.contains("1 passed"), "it fails in a user namespace");
    false
}
