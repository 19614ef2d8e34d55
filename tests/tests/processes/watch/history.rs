//! Whatever happens to regions, logs and old versions, a mirror stays correct or its watch fails.

use skerry_proto::kvrpcpb::{
    ApiVersion, DeleteRangeRequest, RawDeleteRangeRequest, UnsafeDestroyRangeRequest,
};
use skerry_tests::client::{RegionLeader, split_at_keys};
use skerry_tests::cluster::{Cluster, Placement, get_pd_json};
use skerry_tests::http::HttpConnection;
use skerry_tests::wait::until;

use super::*;

#[test]
fn splits_leader_moves_merges_and_restarts_lose_and_repeat_nothing() {
    let cluster = Cluster::builder()
        .separate_processes(1, 3)
        .config("scheduler.leader-schedule-limit = 0")
        .start();
    let at = cluster.address();
    let client = connect(cluster.address());

    let [mut txn, mut raw] = Mirror::both(&client, Start::Now);
    let mut away = Mirror::both(&client, Start::Now);
    for mirror in &mut away {
        mirror.close();
    }

    let mut commits = Vec::new();
    let mut check = |step: &str| {
        put(&client, "j k1 k9 l", step);
        let commit = format!("k1={step},k9={step}");
        assert_eq!(txn.catch_up(), commit);
        commits.push(commit);
        raw.catch_up()
    };

    let regions = || Placement::fetch(at).regions;
    let operate = |words: String, is_done: &dyn Fn() -> bool| {
        until(&words, || {
            if get_pd_json(at, "/operators").as_array().is_none_or(Vec::is_empty) {
                ctl(at, &format!("operator add {words}"));
            }
            is_done().then_some(())
        });
    };

    check("first");
    until("it splits", || block_on(split_at_keys(at, &["k5"])).ok());
    assert!(!check("split").contains("reload"));

    cluster.wait_until_replicated(3);
    let old = regions();
    let follower = *old[0].peers.values().find(|store| Some(**store) != old[0].leader).unwrap();
    operate(format!("transfer-leader {} {follower}", old[0].id), &|| {
        regions()[0].leader == Some(follower)
    });
    assert!(!check("moved").contains("reload"));

    operate(format!("merge-region {} {}", old[0].id, old[1].id), &|| regions().len() < old.len());
    check("merged");

    let leader = cluster.leader();
    cluster.store(leader).kill();
    check("killed");

    for store in cluster.stores() {
        store.kill();
    }
    cluster.scheduler(0).kill();
    cluster.scheduler(0).start();
    for store in cluster.stores() {
        store.start();
    }
    check("restarted");

    assert_eq!(away.each_mut().map(Mirror::catch_up)[0], commits.join("; "));
    cluster.assert_alive();
}

/// Deletes the keys of both kinds from `a` up to `k5`.
async fn delete_range(at: SocketAddr, is_unsafe: bool) -> Result<(), tonic::Status> {
    let RegionLeader { mut store, context, .. } =
        RegionLeader::for_key(at, b"k", ApiVersion::V1).await.expect("a leader");

    macro_rules! call {
        ($method:ident, $request:ty) => {{
            let mut request = <$request>::default();
            (request.context, request.start_key, request.end_key) =
                (Some(context.clone()), "a".into(), "k5".into());
            assert_eq!(store.$method(request).await?.into_inner(), Default::default());
        }};
    }

    if is_unsafe {
        call!(unsafe_destroy_range, UnsafeDestroyRangeRequest);
    } else {
        call!(kv_delete_range, DeleteRangeRequest);
        call!(raw_delete_range, RawDeleteRangeRequest);
    }
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn range_deletions_and_a_restore_reach_open_watches_and_resumed_ones() {
        let env = TestEnv::new();
        let (_process, at, client) = start(&env, "");

        put(&client, "k1 k2 k9", "old");
        let backups = env.path("backups").display().to_string();
        run(at, &format!("backup create {backups}"));

        let [mut open, mut away] = [(); 2].map(|()| Mirror::both(&client, Start::Snapshot));
        let mut check = || {
            for mirror in &mut away {
                mirror.catch_up();
                mirror.close();
            }
            open.each_mut().map(|mirror| (mirror.catch_up(), mirror.pairs.len()))
        };

        check();

        for is_unsafe in [false, true] {
            block_on(delete_range(at, is_unsafe)).unwrap();
            put(&client, "k2", "new");
            let seen = check();
            assert_eq!(seen[0].1, 2, "{seen:?}");
            assert!(
                is_unsafe || seen.iter().all(|(changes, _)| changes == "delete k..k5; k2=new"),
                "{seen:?}"
            );

            run(at, &format!("backup restore {backups} --overwrite"));
            assert_eq!(check().map(|(_, key_count)| key_count), [3, 3]);
        }
    }

    #[test]
    fn after_log_truncation_raw_watches_reload_and_transactional_ones_stay_exact() {
        let env = TestEnv::new();
        let config = "[raftstore]\nlog-gc-count-max = 4";
        let launch = env.playground().flag("--config", env.write_file("skerry.toml", config));

        let mut process = Some(launch.start());
        let client = connect(launch.addresses().scheduler);
        let mut mirrors = Mirror::both(&client, Start::Now);

        until("the log has passed", || {
            put(&client, "k1", "a");
            for mirror in &mut mirrors {
                mirror.catch_up();
                mirror.close();
            }

            client.transaction(|txn| txn.delete("k1")).and(client.raw().remove("k1")).unwrap();
            put(&client, "k2", "b");
            put(&client, "k2", "c");
            for _ in 0..20 {
                put(&client, "other", "");
            }

            // A store keeps recent entries in memory too.
            process.take().unwrap().stop().assert_success();
            process = Some(launch.start());

            let [txn, raw] = mirrors.each_mut().map(Mirror::catch_up);
            assert_eq!(txn, "k1=-; k2=b; k2=c");
            raw.contains("reload").then_some(())
        });
    }

    #[test]
    fn a_watch_token_expires_unless_its_watch_is_named() {
        let env = TestEnv::new();
        let config = "scheduler = { gc-life-time = '3s', gc-interval = '200ms' }\ngc.poll-interval = '100ms'";
        let (_process, at, client) = start(&env, config);
        let options = WatchOptions::prefix("k");
        let token =
            until("it opens in time", || client.watch(options.clone().named("rust")).ok()?.token());
        put(&client, "k", "1");
        put(&client, "k", "2");
        let resume = format!("txn watch k --from {token} --limit 2");
        let target = format!("GET /kv/watch/txn?from={token}");
        run(at, &format!("{resume} --name ctl"));
        block_on(async {
            HttpConnection::open_plaintext(at)
                .await
                .watch(&format!("{target}\nSkerry-Watch-Name: http"))
                .await
        });
        assert!(matches!(client.watch(options.clone().raw().named("raw")), Err(Error::Invalid(_))));
        ctl(at, "txn watch k --name a/b").assert_failed(&["letters"]);

        // Only the watch that is read moves on.
        let mut running = client.watch(options.clone().named("rust")).unwrap();
        until("the others lag", || {
            running.next_timeout(WAIT_TIMEOUT).unwrap();
            let listed = parsed(&run(at, "--json watches"));
            assert_eq!(
                [0, 1, 2].map(|index| listed[index]["name"].clone()),
                ["ctl", "http", "rust"]
            );
            (listed[0]["lag_seconds"].as_u64()? >= listed[2]["lag_seconds"].as_u64()? + 4)
                .then_some(())
        });
        drop(running);
        assert_eq!(run(at, &resume).matches("\tput\tk\t").count(), 2);

        run(at, "watches remove ctl");
        for name in ["http", "rust"].iter() {
            client.remove_watch(name).unwrap();
        }
        let late = options.from(Start::Token(token));
        let error = until("it is too old", || client.watch(late.clone()).err());
        assert!(matches!(error, Error::TooOld(_)), "{error}");
        ctl(at, &format!("{resume} --name late")).assert_failed(&["snapshot"]);
        assert_eq!(run(at, "--json watches"), "[]");
        block_on(async {
            HttpConnection::open_plaintext(at)
                .await
                .expect_status(410, &format!("{target}\nAccept: text/event-stream"), "")
                .await
        });
    }
}
