//! A backup that is listed can be restored: lost files, encryption, keyspaces, and the checks before the first write.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;
use skerry_client_core::BackupExt as _;
use skerry_tests::client::{self, http, http_with_body};
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::wait::until;

use super::{connect, contents, ctl_json, ctl_ok, path_text, start_cluster, start_with_address};

/// Returns the files in a directory that have this text.
pub(super) fn files_with(location: &str, text: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(location)
        .expect("it is there")
        .map(|entry| entry.expect("it is listed").path());
    all.filter(|path| String::from_utf8_lossy(&fs::read(path).expect("a file")).contains(text))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_file_is_skipped_by_a_restore_and_replaced_by_the_next_backup() {
    let env = TestEnv::new();
    let (_old, at) = start_cluster(&env, "old");
    let (_new, to) = start_cluster(&env, "new");
    let location = path_text(&env, "backups");
    client::split_at_keys(at, &["m"]).await.expect("it splits");
    ctl_ok(at, "txn put a first n second");
    ctl_ok(at, &format!("backup create {location}"));
    fs::remove_file(&files_with(&format!("{location}/data"), "first")[0]).expect("it is there");
    assert!(ctl_ok(at, &format!("backup list {location}")).contains("CORRUPTED"));
    let range = r#"the transactional keys before "m""#;
    ctl(to, &format!("backup restore {location}"))
        .assert_failed(&[range, "[corruption=backup-file]"]);
    assert!(ctl_ok(to, &format!("backup restore {location} --skip-corrupted")).contains(range));
    assert_eq!(contents(&connect(to).await).await, "n=second | ");

    ctl_ok(at, &format!("backup every 1h {location}"));
    until("it is repaired", || {
        ctl(at, "health").stdout.contains("earlier backups in").then_some(())
    });
    ctl_ok(to, &format!("backup restore {location} --overwrite"));
    assert_eq!(contents(&connect(to).await).await, "a=first n=second | ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_backups_need_their_key() {
    let env = TestEnv::new();
    let (_process, at) = start_cluster(&env, "data");
    let location = path_text(&env, "backups");

    let [(right, right_name), (wrong, wrong_name)] = ["right", "wrong"].map(|name| {
        let file = path_text(&env, name);
        (
            file.clone(),
            ctl_ok(at, &format!("backup keygen {file}"))
                .split(' ')
                .nth(2)
                .expect("it is named")
                .to_string(),
        )
    });
    ctl(at, &format!("backup keygen {right}")).assert_failed(&["exists"]);

    ctl_ok(at, "txn put key secret");
    ctl_ok(at, &format!("backup every 1h {location} --key-file {right}"));
    until("there is a backup", || {
        ctl_json(at, "backup status")["status"]["last_backup"][0].as_u64()
    });

    assert!(files_with(&format!("{location}/data"), "secret").is_empty());
    assert!(files_with(&format!("{location}/backups"), "pieces").is_empty());

    for verb in ["create", "create --full", "restore", "list", "verify", "expire --keep 0s"] {
        ctl(at, &format!("backup {verb} {location}")).assert_failed(&[&right_name, "--key-file"]);
        ctl(at, &format!("backup {verb} {location} --key-file {wrong}"))
            .assert_failed(&[&right_name, &wrong_name]);
    }

    ctl_ok(at, &format!("backup restore {location} --key-file {right} --into-prefix old/"));
    assert_eq!(contents(&connect(at).await).await, "key=secret old/key=secret | ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_are_restored_with_their_state_and_a_refused_restore_changes_nothing() {
    let env = TestEnv::new();
    let v2 = |name| {
        start_with_address(
            env.playground().flag("--api-version", "2").flag("--data-dir", env.path(name)),
        )
    };
    let (_old, from) = v2("old");
    let (_new, to) = v2("new");
    let location = path_text(&env, "backups");

    let send = |method, path: &str, body: Value| {
        assert_eq!(
            http_with_body(from, method, &format!("/pd/api/v2/keyspaces{path}"), &body.to_string())
                .0,
            200
        )
    };

    for (id, steps) in [(1u32, 0), (2, 1), (3, 3)] {
        send(
            "POST",
            "",
            serde_json::json!({ "name": format!("k{id}"), "config": { "owner": id.to_string() } }),
        );
        connect(from)
            .await
            .in_keyspace(id.try_into().ok())
            .raw()
            .put("key", "1")
            .await
            .expect("a put");
        for state in &["DISABLED", "ARCHIVED", "TOMBSTONE"][..steps] {
            send("PUT", &format!("/k{id}/state"), serde_json::json!({ "state": state }));
        }
    }

    let listed = |at| {
        http(at, "GET", "/pd/api/v2/keyspaces")
            .1
            .lines()
            .filter(|line| !line.contains("_at"))
            .map(String::from)
            .collect::<Vec<_>>()
    };
    ctl_ok(from, &format!("backup create {location}"));

    let empty = listed(to);
    let too_long = "p".repeat(8 << 10);
    ctl(to, &format!("backup restore {location} --into-prefix {too_long}"))
        .assert_failed(&["key-size-max"]);

    let (_plain, v1) = start_cluster(&env, "v1");
    let with_family = path_text(&env, "v1-backups");
    connect(v1)
        .await
        .put_many_with_ttls("lock", [("a".into(), "1".into(), 0)])
        .await
        .expect("a put");
    ctl_ok(v1, &format!("backup create {with_family}"));
    ctl(to, &format!("backup restore {with_family} --into-keyspace new"))
        .assert_failed(&["only API version 1"]);

    assert_eq!(listed(to), empty);

    assert_eq!(
        ctl_json(to, &format!("backup restore {location}"))["pairs"],
        2,
        "none of the tombstone"
    );
    assert_eq!(listed(to), listed(from));
}
