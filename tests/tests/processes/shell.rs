//! `skerry shell`, with scripts and in a terminal.

use std::fs::File;
use std::net::SocketAddr;
use std::process::Command;

use rustix::process::Signal;
use skerry_tests::process::{ProcessOutput, TestEnv, binary, ctl};
use skerry_tests::terminal::Terminal;
use skerry_tests::wait;

/// The line editor sends this sequence, which enables bracketed paste, whenever it begins to read a line.
const READS_LINE: &str = "\x1b[?2004h";
const UP: &str = "\x1b[A";
const CTRL_C: &str = "\x03";
const CTRL_D: &[u8] = b"\x04";

pub(crate) fn run_script(env: &TestEnv, address: SocketAddr, script: &str) -> ProcessOutput {
    let output = Command::new(binary())
        .args(["shell", "--scheduler-addr", &address.to_string()])
        .stdin(File::open(env.write_file("script", script)).expect("the script exists"))
        .output()
        .expect("the shell starts");
    ProcessOutput {
        status: output.status,
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

pub(crate) fn open_shell(env: &TestEnv, address: SocketAddr) -> Terminal {
    let mut shell =
        Terminal::run(&["shell", "--scheduler-addr", &address.to_string()], 100, 30, &env.path(""));
    shell.wait_for_output("txn> ");
    shell
}

/// Runs `action`, waits for the next prompt, and checks the output up to it.
#[track_caller]
fn expect_after(shell: &mut Terminal, action: impl FnOnce(&mut Terminal), expected: &str) {
    let start = shell.output().len();
    action(shell);
    let output = wait::until("the next prompt", || {
        let output = shell.output().split_off(start);
        output.contains(READS_LINE).then_some(output)
    });
    assert!(output.contains(expected), "no {expected:?} in {output:?}");
}

#[track_caller]
pub(crate) fn enter(shell: &mut Terminal, line: &str, expected: &str) {
    expect_after(shell, |shell| shell.press(format!("{line}\r").as_bytes()), expected);
}

#[test]
fn a_script_stops_at_its_first_error_and_rolls_back() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let address = cluster.addresses().scheduler;
    let run = |script: &str| run_script(&env, address, script);

    let output = run(
        "# comment\n\nbegin\nput a 'x y'\nscan\ncommit\nuse raw\ncount\nuse etcd\ncount\nexit\nget a",
    );
    output.assert_success();
    assert!(output.stdout.contains("\nok\na\tx y\ncommitted at "), "{output:?}");
    assert!(output.stdout.ends_with("\n0\n0\n"), "{output:?}");
    assert!(run("help cas").stdout.contains("Examples:\n  cas "));

    run("begin\ndelete a --prefix\nrollback").assert_success();
    run("begin\nput b 1\ncas a 2\ncommit").assert_failed(&["line 3", "not set"]);
    run("begin\nput b 1").assert_failed(&["rolled back"]);
    run("begin\nuse raw").assert_failed(&["a transaction is open"]);
    run("old/delete.txt a").assert_failed(&["unknown command"]);
    run("raw get a").assert_failed(&["`use raw`"]);
    run("use etcd\nput e 1\nuse raw\nget e").assert_failed(&["an etcd key of that name"]);
    assert!(run("BEGIN;\nput b two more words\nROLLBACK;").stdout.contains("ok, 2 keys"));
    run("comit").assert_failed(&["did you mean commit?"]);
    run("delete b; get a").assert_failed(&["one command on each line"]);
    assert_eq!(run("use raw;\nput j [1, 2, 3];\nget j").stdout, "ok\n[1, 2, 3]\n");
    run("load -").assert_failed(&["name a file"]);
    assert_eq!(ctl(address, "txn scan").stdout, "a\tx y");
}

#[test]
fn a_terminal_has_completion_timing_cancellation_and_history() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let address = cluster.addresses().scheduler;
    let mut shell = open_shell(&env, address);

    enter(&mut shell, "put 'big apple' crimson", " ms)");
    enter(&mut shell, "get pear", "error: not found");
    expect_after(
        &mut shell,
        |shell| shell.press(format!("delete b --prefix{CTRL_C}").as_bytes()),
        "",
    );

    // This is not the shell's controlling terminal, so the test sends the signal for Ctrl-C itself.
    shell.press(b"watch k\r");
    shell.wait_for_output("Watching transactional keys");
    expect_after(&mut shell, |shell| shell.signal(Signal::INT), "cancelled");

    enter(&mut shell, "ge\tbi\t", "crimson");
    enter(&mut shell, " put password secret", "ok");
    shell.press(CTRL_D);
    assert!(shell.wait_for_exit().0.success());

    enter(&mut open_shell(&env, address), UP, "crimson");
}

#[test]
fn two_shells_conflict_and_wait_for_locks_and_leaving_rolls_back() {
    let env = TestEnv::new();
    let cluster = env.replicated_playground().start();
    let address = cluster.addresses().scheduler;
    let mut first = open_shell(&env, address);
    let mut second = open_shell(&env, address);

    enter(&mut first, "begin", "began at");
    enter(&mut first, "put seat ann", "ok");
    enter(&mut second, "put seat bob", "ok");
    enter(
        &mut first,
        "commit",
        "not committed: another transaction has written or locked key \"seat\"",
    );

    enter(&mut first, "begin", "began at");
    enter(&mut first, "get seat --for-update", "bob");
    enter(&mut first, "put seat ann", "ok");
    enter(&mut second, "inspect seat", "pessimistic, held by");
    enter(&mut second, "begin", "began at");
    second.press(b"get seat --for-update\r");
    let lists_seat = |words: &str| ctl(address, words).stdout.contains("seat").then_some(());
    wait::until("the wait is listed", || lists_seat("txn waits"));

    expect_after(&mut second, |_| first.press(CTRL_D), "bob");
    wait::until("the wait is in the history", || lists_seat("txn waits --history"));
    second.press(b"exit\r");
    for shell in [first, second] {
        let (status, output) = shell.wait_for_exit();
        assert!(status.success() && output.contains("rolled back"), "{output}");
    }
    assert_eq!(ctl(address, "txn locks").stdout, "there are no locks");
}
