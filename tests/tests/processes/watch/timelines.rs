//! A watch reloads its data if and only if the cluster's history has diverged from the one that it followed.
//! [`Mirror::catch_up`] compares each mirror with a scan.

use skerry_proto::types::Ts;
use skerry_tests::client::split_at_keys;
use skerry_tests::cluster::Cluster;
use skerry_tests::corruption::copy_directory;

use super::*;

/// How far ahead the scheduler reserves timestamps.
const TSO_WINDOW_MS: u64 = 3_000;

/// Returns mirrors that have all keys so far, and keep only their tokens.
fn closed_mirrors(client: &Client) -> [Mirror; 2] {
    Mirror::both(client, Start::Snapshot).map(|mut mirror| {
        mirror.catch_up();
        mirror.close();
        mirror
    })
}

mod slow {
    use super::*;

    #[test]
    fn a_watch_token_of_another_cluster_causes_a_reload() {
        let clusters = [(); 2].map(|()| Cluster::builder().nodes(1).start());
        let first = connect(clusters[0].address());
        let second = connect(clusters[1].address());
        put(&first, "k1", "first");
        put(&second, "k2", "second");

        for mut mirror in closed_mirrors(&first) {
            mirror.client = second.clone();
            assert!(mirror.catch_up().contains("reload"));
        }
    }

    #[test]
    fn tokens_and_open_watches_reload_after_a_rollback() {
        let cluster = Cluster::builder().nodes(1).start();
        let node = cluster.store(0);
        let client = connect(cluster.address());
        put(&client, "k1", "kept");
        let older = closed_mirrors(&client);
        let mut open = Mirror::both(&client, Start::Snapshot);

        // The node keeps its timeline, so only timestamps distinguish the two histories.
        let snapshot = cluster.env().path("snapshot");
        node.freeze();
        copy_directory(&node.directory(), &snapshot);
        node.thaw();
        let now_ms = || Ts::from(cluster.timestamp()).physical_ms();
        let limit_ms = now_ms() + TSO_WINDOW_MS;
        until("the limit in the snapshot has passed", || (now_ms() > limit_ms).then_some(()));

        until("it splits", || block_on(split_at_keys(cluster.address(), &["k5"])).ok());
        put(&client, "k2 k9", "lost");
        let newer = closed_mirrors(&client);
        for mirror in &mut open {
            mirror.catch_up();
        }

        node.kill();
        std::fs::remove_dir_all(node.directory()).unwrap();
        std::fs::rename(&snapshot, node.directory()).unwrap();
        node.start();
        put(&connect(cluster.address()), "k3", "new");

        for mut mirror in open.into_iter().chain(newer) {
            assert!(mirror.catch_up().contains("reload"));
        }
        let [mut transactional, _] = older;
        assert_eq!(transactional.catch_up(), "k3=new", "its token is older than the snapshot");
    }

    #[test]
    fn restarts_reload_neither_tokens_nor_open_watches() {
        let cluster = Cluster::builder().separate_processes(1, 1).start();
        let client = connect(cluster.address());
        let mut open = Mirror::both(&client, Start::Now);
        let mut closed = closed_mirrors(&client);

        // The open watches must follow to a new timeline although their store goes on.
        for (round, instance) in
            [cluster.scheduler(0), cluster.store(0), cluster.scheduler(0)].into_iter().enumerate()
        {
            instance.kill();
            instance.start();
            // Unlike a write, a read may be repeated without a second event.
            until("the store serves", || client.raw().get("k").ok());
            put(&client, "k", &round.to_string());
            for mirror in open.iter_mut().chain(&mut closed) {
                assert_eq!(mirror.catch_up(), format!("k={round}"));
            }
            for mirror in &mut closed {
                mirror.close();
            }
        }

        for mut mirror in open {
            mirror.close();
            assert_eq!(mirror.catch_up(), "");
        }
    }
}
