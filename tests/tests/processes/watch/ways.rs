//! Tests watches through the library and through `ctl`, and runs the commands of the watch guide.

use std::process::Command;
use std::time::Duration;

use futures_util::StreamExt as _;
use serde_json::json;
use skerry_kv::embedded::{Db, Settings};
use skerry_tests::process::binary;
use skerry_tests::snippets::{self, DOCUMENTED_SCHEDULER_ADDRESS, checked_output};

use super::*;

fn watches_work(db: &Db) {
    let mut mirrors = Mirror::both(db, Start::Now);
    let stream = block_on(db.as_async().watch(WatchOptions::key("k2").named("n")))
        .expect("it opens")
        .into_stream();

    put(db, "k1 k2 k22 other", "a");
    assert_eq!(mirrors.each_mut().map(Mirror::catch_up), ["k1=a,k2=a,k22=a"; 2]);

    let mut commits =
        stream.filter(|event| std::future::ready(!matches!(event, Ok(Event::Checkpoint(_)))));
    let first = block_on(commits.next());
    assert!(
        matches!(&first, Some(Ok(Event::Commit { changes, .. })) if changes.len() == 1),
        "{first:?}"
    );
}

#[test]
fn a_cluster_is_watched_by_the_library_and_by_ctl() {
    let env = TestEnv::new();
    let (_process, at, client) = start(&env, "");
    watches_work(&Db::connect(&at.to_string()).unwrap());

    let token = client.watch(WatchOptions::range("k", "k2").raw()).unwrap().token().unwrap();
    client.raw().put("k2", "beyond").and(client.raw().put_with_ttl("k1", [0xff], 600)).unwrap();
    let watch = |words: String| run(at, &format!("raw watch k k2 --limit 1 --from {words}"));
    assert_eq!(watch(format!("{token} --escaped")), "put\tk1\t\\xff");
    let event = parsed(watch(format!("{token} --json")).lines().last().unwrap());
    assert_eq!(event["changes"][0]["value"], json!({"base64": "/w=="}));
    assert!(event["changes"][0]["expires_at"].is_u64() && event["ts"].is_null(), "{event}");
    ctl(at, &format!("raw watch other --from {token}")).assert_failed(&["token"]);
    ctl(at, "txn watch k --keyspace shop").assert_failed(&["API version 2"]);
}

mod slow {
    use super::*;

    #[test]
    fn an_embedded_database_is_watched_until_it_is_closed() {
        let env = TestEnv::new();

        for servers in [1, 3] {
            let settings =
                Settings::at(env.path(&servers.to_string())).with_servers(servers).with_port(0);
            let db = Db::with(&settings).unwrap();
            watches_work(&db);

            let [waiting, mut unread] =
                [(); 2].map(|()| db.watch(WatchOptions::prefix("")).unwrap());
            let waiting = skerry_base::time::spawn("watch", || waiting.last());
            until("a wait runs out", || {
                unread.next_timeout(Duration::from_millis(20)).unwrap().is_none().then_some(())
            });

            db.close().unwrap();
            // No watch keeps the directory.
            Db::with(&settings).unwrap();

            for last in [waiting.join().unwrap(), unread.last()] {
                assert!(matches!(last, Some(Err(Error::Open(_)))), "{last:?}");
            }
        }
    }

    #[test]
    fn the_commands_print_what_the_page_says() {
        let env = TestEnv::new();
        let (_process, at, _) = start(&env, "");

        let session = snippets::blocks("docs/use/watch.md", "console")
            .concat()
            .replace(DOCUMENTED_SCHEDULER_ADDRESS, &at.to_string());
        let (commands, expected): (Vec<_>, Vec<_>) =
            session.lines().partition(|line| line.starts_with("$ "));
        let script: String = commands.iter().map(|line| format!("{}\n", &line[2..])).collect();

        let mut shell = Command::new("sh");
        shell.args([
            "-ec",
            &script.replace(
                "skerry ctl",
                &format!("'{}' ctl --scheduler-addr {at}", binary().display()),
            ),
        ]);

        // Timestamps differ.
        let plain = |text: &str| {
            text.replace(
                |character: char| character.is_ascii_digit() || character.is_whitespace(),
                "",
            )
        };
        assert_eq!(plain(&checked_output(shell.env("no_proxy", "*"))), plain(&expected.concat()));
    }
}
