//! Canaries in keys and values appear in no log line at `debug`, no error text and no status page.

mod errors;

use skerry_proto::kvrpcpb::ApiVersion;
use skerry_tests::client;
use skerry_tests::process::ctl;

use self::errors::Provoker;
use super::*;

const CANARY: &str = "canary";

/// Returns the lines of `text` with the canary's first four bytes: plain, hexadecimal, or as a list of numbers.
fn found_in(text: &str) -> Vec<&str> {
    let forms = [&CANARY[..4], "63616e61", "99, 97, 110, 97"];
    let has_one = |line: &&str| forms.iter().any(|form| line.to_lowercase().contains(form));
    text.lines().filter(has_one).collect()
}

/// Runs a cluster through writes, splits, snapshots, errors and a crash. Returns its logs, error texts and pages.
async fn collect_all_output(env: &TestEnv, redact: &str) -> String {
    let certs = Certs::create(env, "certs");
    let config = format!(
        "[log]\nlevel = 'debug'\nredact = {redact}\n[scheduler]\nleader-schedule-limit = 0\n\
         [security]\nmode = 'prefer'\nlimited-clients = [{{ name = 'a', start = 'canary' }}]\n"
    );
    let launch = certs.secure(env.replicated_playground(), &config);
    let v2 = launch.clone().flag("--api-version", "2").flag("--stores", "1");
    let v2 = v2.flag("--data-dir", env.path(&format!("{redact}-v2"))).start();
    let mut of_v2 = Provoker::at(v2.addresses().scheduler, b"r\0\0\0a", ApiVersion::V2).await;
    of_v2.without_keyspace().await;
    of_v2.texts.push(v2.stop().stderr);

    let launch = launch.flag("--data-dir", env.path(redact));
    let first = launch.clone().flag("--stores", "1").start();
    let mut texts = Vec::new();
    let skerry_tests::process::Addresses { scheduler, status, .. } = first.addresses();
    for words in ["raw put canary-key canary-value", "txn put canary-key canary-value"] {
        ctl(scheduler, words).assert_success();
    }
    let hex = r#"{"split_keys": ["63616e617279"]}"#;
    assert_eq!(client::http_with_body(scheduler, "POST", "/pd/api/v1/regions/split", hex).0, 200);
    let mut provoker = Provoker::at(scheduler, b"canary-x", ApiVersion::V1).await;
    provoker.everything(scheduler, &of_v2).await;
    texts.extend(provoker.texts.into_iter().chain(of_v2.texts));
    texts.push(first.stderr());
    first.kill();

    // Two more stores get their replicas by snapshots.
    let second = launch.flag("--stores", "3").start();
    ctl(scheduler, "raw put canary-key canary-again").assert_success();
    texts
        .extend(["/status", "/config", "/metrics"].map(|path| client::http(status, "GET", path).1));
    texts.push(second.stop().stderr);
    texts.join("\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_data_is_redacted_or_marked_as_configured() {
    let env = TestEnv::new();
    let hidden = collect_all_output(&env, "true").await;
    println!("{} lines were searched", hidden.lines().count());
    assert!(
        hidden.contains("DEBG")
            && hidden.contains("audit: answered")
            && hidden.contains("write conflict")
    );
    assert_eq!(found_in(&hidden), [""; 0]);

    let marked = collect_all_output(&env, "'marker'").await;
    assert!(found_in(&marked).len() > 5, "the search can find something");
    let outside = marked.split('‹').map(|part| part.split_once('›').map_or(part, |(_, rest)| rest));
    assert_eq!(found_in(&outside.collect::<String>()), [""; 0]);
}
