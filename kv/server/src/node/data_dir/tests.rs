//! Every command on the directories that the others leave. `tests/tests/processes/data_dir.rs` has real processes.

use skerry_raftstore::config::RaftEngineConfig;
use skerry_raftstore::engine::directory::{
    DataDirectory, DirectoryIdentity, DirectoryPurpose, MANIFEST,
};

use super::DirLayout::{Direct, Shared};
use super::*;

const CLUSTER: u64 = 7;
const NODE: ProcessKind = ProcessKind::Node { port: 2379 };
const MOVED_NODE: ProcessKind = ProcessKind::Node { port: 2380 };

fn locate(root: &Path, process: ProcessKind, layout: DirLayout) -> DataDir {
    DataDir::locate(root, process, layout, &Logger::root(slog::Discard, slog::o!()))
}

/// Creates the data of a process, which counts as running until the result is dropped.
fn run(root: &Path, process: ProcessKind, layout: DirLayout) -> Vec<DataDirectory> {
    let store = DirectoryPurpose::replicated_store(&RaftEngineConfig::default());
    let path = process.path(root, layout);
    let parts = match process {
        ProcessKind::Store => vec![(path, store)],
        ProcessKind::Scheduler => vec![(path, DirectoryPurpose::SCHEDULER)],
        ProcessKind::Node { .. } => {
            vec![
                (path.join(SCHEDULER_DIR), DirectoryPurpose::SCHEDULER),
                (path.join(STORE_DIR), store),
            ]
        }
        ProcessKind::Cluster => {
            vec![
                (path.join(SCHEDULER_DIR), DirectoryPurpose::SCHEDULER),
                (path.join(FIRST_STORE_DIR), store),
            ]
        }
    };
    let open = |(path, purpose): (PathBuf, DirectoryPurpose)| {
        let directory = DataDirectory::open(&path, purpose).unwrap();
        let store_id = (purpose.kind == DirectoryKind::Store).then_some(1);
        directory
            .ensure_identity(DirectoryIdentity {
                cluster_id: Some(CLUSTER),
                store_id,
                api_version: None,
            })
            .unwrap();
        directory
    };
    parts.into_iter().map(open).collect()
}

fn all_starts() -> impl Iterator<Item = (ProcessKind, DirLayout)> {
    let processes =
        [ProcessKind::Store, ProcessKind::Scheduler, NODE, MOVED_NODE, ProcessKind::Cluster];
    processes.into_iter().flat_map(|process| [(process, Direct), (process, Shared)])
}

#[test]
fn the_flag_and_the_setting_find_the_same_data() {
    for (process, first) in all_starts() {
        let root = tempfile::tempdir().unwrap();
        run(root.path(), process, first);
        for second in [Direct, Shared] {
            let found = locate(root.path(), process, second);
            assert_eq!(found.path(), process.path(root.path(), first));
            found.check_start(&[], "").unwrap();
        }
    }
}

#[test]
fn no_start_founds_a_cluster_beside_old_data() {
    for (old, old_layout) in all_starts() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("skerry");
        run(&root, old, old_layout);

        for (new, layout) in all_starts() {
            for named in [&root, parent.path()] {
                let found = locate(named, new, layout);
                let is_safe = found.has_cluster() || found.check_start(&[], "").is_err();
                assert!(is_safe, "{old:?} {old_layout:?}, then {found:?}");
            }
        }
        let child = locate(&root.join("child"), old, old_layout);
        assert!(child.check_start(&[], "").is_err(), "{child:?}");
        locate(&parent.path().join("sibling"), old, old_layout).check_start(&[], "").unwrap();
    }
}

#[test]
fn no_command_founds_a_cluster_inside_a_stopped_node_or_playground() {
    for (old, old_layout) in [(NODE, Direct), (NODE, Shared), (ProcessKind::Cluster, Direct)] {
        let root = tempfile::tempdir().unwrap();
        run(root.path(), old, old_layout);

        for (new, layout) in all_starts() {
            let inside = locate(&root.path().join("x/y"), new, layout);
            assert!(inside.check_start(&[], "").is_err(), "{old:?}, then {inside:?}");
        }
    }
}

#[test]
fn a_node_without_its_scheduler_may_only_join_the_cluster_of_its_store() {
    let root = tempfile::tempdir().unwrap();
    run(root.path(), NODE, Direct);
    fs::remove_dir_all(root.path().join(SCHEDULER_DIR)).unwrap();
    // The owner files still identify the store.
    fs::remove_file(root.path().join(STORE_DIR).join(MANIFEST)).unwrap();

    let found = locate(root.path(), NODE, Shared);
    found.check_cluster(Some(CLUSTER)).unwrap();
    assert!(found.check_cluster(Some(CLUSTER + 1)).is_err());
    assert!(found.check_cluster(None).unwrap_err().to_string().contains("--recover"));
}

#[test]
fn a_new_store_does_not_take_the_place_of_a_stopped_one() {
    let join = ["a:2380".to_string(), "b:2380".to_string()];
    for (old, new, layout) in [
        (NODE, MOVED_NODE, Shared),
        (ProcessKind::Store, NODE, Shared),
        (NODE, ProcessKind::Cluster, Direct),
        (ProcessKind::Cluster, NODE, Direct),
    ] {
        let root = tempfile::tempdir().unwrap();
        run(root.path(), old, layout);
        assert!(
            locate(root.path(), new, layout).check_start(&join, &join[0]).is_err(),
            "{old:?} {new:?}"
        );
    }
}

#[test]
fn processes_may_share_a_directory() {
    let root = tempfile::tempdir().unwrap();
    let running = run(root.path(), NODE, Shared);
    let second = locate(root.path(), MOVED_NODE, Shared);
    second.check_start(&[], "").expect("a second cluster beside a running one");

    drop(running);
    let join = ["a:2379".to_string(), "a:2380".to_string()];
    second.check_start(&join, &join[1]).unwrap();
    for process in [MOVED_NODE, ProcessKind::Store, ProcessKind::Scheduler] {
        locate(root.path(), process, Shared).check_cluster(Some(CLUSTER)).unwrap();
    }
}

#[test]
fn an_unfinished_first_start_hides_no_data_and_two_sets_of_data_stay_apart() {
    let root = tempfile::tempdir().unwrap();
    run(root.path(), ProcessKind::Scheduler, Direct);
    DataDirectory::open(&root.path().join(SCHEDULER_DIR), DirectoryPurpose::SCHEDULER).unwrap();
    assert_eq!(locate(root.path(), ProcessKind::Scheduler, Shared).path(), root.path());

    run(root.path(), ProcessKind::Scheduler, Shared);
    assert_eq!(locate(root.path(), ProcessKind::Scheduler, Direct).path(), root.path());
    assert_eq!(
        locate(root.path(), ProcessKind::Scheduler, Shared).path(),
        root.path().join(SCHEDULER_DIR)
    );
}

#[tokio::test]
async fn a_server_starts_no_empty_store_beside_that_of_a_stopped_node() {
    let logger = Logger::root(slog::Discard, slog::o!());
    for layout in [Direct, Shared] {
        let root = tempfile::tempdir().unwrap();
        let mut running = run(root.path(), NODE, layout);
        let server = locate(root.path(), ProcessKind::Store, Shared);
        server.check_store(&[], Dialer::default(), &logger).await.expect("an additional store");

        // Only the store stops, as if `skerry scheduler` had taken over the other half of the node.
        running.pop();
        let error = server.check_store(&[], Dialer::default(), &logger).await.unwrap_err();
        assert!(error.to_string().contains("start an empty store"), "{error}");
    }
}

#[test]
fn a_second_node_in_the_directory_of_a_running_one_is_told_the_way_out() {
    let root = tempfile::tempdir().unwrap();
    let _running = run(root.path(), NODE, Direct);
    let advised = root.path().join("node-2380");

    let error = locate(root.path(), MOVED_NODE, Shared).check_not_taken().unwrap_err();
    assert!(error.to_string().contains(&format!("--data-dir {}", advised.display())), "{error}");

    locate(&advised, MOVED_NODE, Direct).check_start(&[], "").unwrap();
    run(&advised, MOVED_NODE, Direct);
    locate(root.path(), MOVED_NODE, Shared).check_not_taken().expect("it finds its own data");
}
