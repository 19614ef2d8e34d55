//! Finds the data of a process in its `data-dir`, and keeps it from starting an empty cluster beside old data.
//!
//! 1. A process keeps its data directly in that directory, or in a subdirectory, so that several can share it
//!    ([`DirLayout`]). Existing data is found in either place, whether a flag or a file has named the directory.
//! 2. A process without data looks for the data of other processes, below the directory and around it. If there is any,
//!    it may join the cluster of that data, but neither bootstrap a cluster nor join another one
//!    ([`DataDir::check_cluster`]). A cluster whose scheduler is running there is not abandoned, and does not count.
//!
//! **Invariant.** No cluster is bootstrapped above, below or in place of the data of a stopped cluster. Checked by
//! `no_start_founds_a_cluster_beside_old_data`.
//!
//! The search cannot find data at an unrelated path, or on a volume that is not mounted.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

use skerry_net::Dialer;
use skerry_raftstore::engine::directory::{
    DirectoryInfo, DirectoryKind, check_format, inspect, is_locked,
};
use slog::{Logger, warn};

use crate::config::address::port_of;
use crate::error::{Error, Result};
use crate::scheduler_client::{SchedulerClient, retry_while_unreachable};

/// The subdirectory for a scheduler's data.
pub const SCHEDULER_DIR: &str = "scheduler";
/// The subdirectory for the store of a node.
pub const STORE_DIR: &str = "store";
/// The subdirectory for the first store of a single-process cluster, or for a store in a shared directory.
const FIRST_STORE_DIR: &str = "store-1";
/// The subdirectory for the second scheduler of a playground.
const SECOND_SCHEDULER_DIR: &str = "scheduler-2";
/// In a shared directory, a node's subdirectory is named by this prefix and its port.
const NODE_PREFIX: &str = "node-";
/// The lowest number that is taken for a port. A name such as `node-1` was chosen by a person, and does not show that
/// its parent is a shared `data-dir`.
const NODE_PORT_MIN: u16 = 1024;

/// How many directory levels are searched for old data. From `/var/lib`, this reaches `skerry/node-2379/store`.
const SEARCH_DEPTH: usize = 3;
/// Bounds the search if the directory is full of other things. The nearest directories come first.
const SEARCHED_DIRECTORIES_MAX: usize = 10_000;

/// The kind of process that needs a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessKind {
    Store,
    Scheduler,
    /// A scheduler on this port, and a store.
    Node {
        port: u16,
    },
    /// A playground or an embedded database.
    Cluster,
}

/// Where a process puts new data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirLayout {
    /// In the directory itself, which was named for this one process.
    Direct,
    /// In a subdirectory, because other processes may read the same configuration file.
    Shared,
}

impl ProcessKind {
    /// Returns the directory in which this kind of process keeps its data under `layout`.
    fn path(self, root: &Path, layout: DirLayout) -> PathBuf {
        match (layout, self) {
            (DirLayout::Direct, _) | (_, ProcessKind::Cluster) => root.to_path_buf(),
            (DirLayout::Shared, ProcessKind::Store) => root.join(FIRST_STORE_DIR),
            (DirLayout::Shared, ProcessKind::Scheduler) => root.join(SCHEDULER_DIR),
            (DirLayout::Shared, ProcessKind::Node { port }) => {
                root.join(format!("{NODE_PREFIX}{port}"))
            }
        }
    }

    /// Whether the data in `path` was written by this kind of process. Nodes and playgrounds are recognised by their
    /// store, because `skerry scheduler` also writes a `scheduler` subdirectory.
    fn owns_data_in(self, path: &Path) -> bool {
        let holds = |path: &Path, expected| {
            inspect(path).is_some_and(|info| info.kind.is_none_or(|kind| kind == expected))
        };
        match self {
            ProcessKind::Store => holds(path, DirectoryKind::Store),
            ProcessKind::Scheduler => holds(path, DirectoryKind::Scheduler),
            ProcessKind::Node { .. } => holds(&path.join(STORE_DIR), DirectoryKind::Store),
            ProcessKind::Cluster => holds(&path.join(FIRST_STORE_DIR), DirectoryKind::Store),
        }
    }
}

/// The data directory of one process, with the checks that keep the process from abandoning old data.
#[derive(Clone, Debug)]
pub struct DataDir {
    /// The value of `data-dir`.
    root: PathBuf,
    /// Where the process keeps its data: `root` or one of its subdirectories.
    path: PathBuf,
    process: ProcessKind,
    layout: DirLayout,
}

impl DataDir {
    /// Finds the data of `process` in `root`. `layout` decides only if there is none, or some in both places.
    pub fn locate(
        root: &Path,
        process: ProcessKind,
        layout: DirLayout,
        logger: &Logger,
    ) -> DataDir {
        let other_layout = match layout {
            DirLayout::Direct => DirLayout::Shared,
            DirLayout::Shared => DirLayout::Direct,
        };
        let preferred = process.path(root, layout);
        let other = process.path(root, other_layout);

        let path = if other == preferred || !process.owns_data_in(&other) {
            preferred
        } else if process.owns_data_in(&preferred) {
            // An old directory may hold both. The same command must go on with the data that it has used so far.
            warn!(logger, "the data directory holds a second set of data, which this process does not use";
                "used" => %preferred.display(), "unused" => %other.display());
            preferred
        } else {
            other
        };
        DataDir { root: root.to_path_buf(), path, process, layout }
    }

    /// Returns the directory in which the process keeps its data.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Runs the checks that need no other process, before any file is created. `join` lists the schedulers to join,
    /// which may include the one at `own_address`.
    pub fn check_start(&self, join: &[String], own_address: &str) -> Result<()> {
        self.check_no_orphaned_store(join)?;

        let bootstraps_alone = join.iter().all(|address| address == own_address);
        if bootstraps_alone { self.check_cluster(None) } else { Ok(()) }
    }

    /// Refuses a node whose shared `data-dir` directly holds the data of a running node. It must not fall back to its
    /// subdirectory: the running process may be its own predecessor, which is still shutting down.
    pub fn check_not_taken(&self) -> Result<()> {
        let subdirectory = self.process.path(&self.root, DirLayout::Shared);
        let is_in_root = self.layout == DirLayout::Shared && self.path != subdirectory;
        if !is_in_root || !is_locked(&self.path.join(SCHEDULER_DIR)) {
            return Ok(());
        }

        Err(Error::Startup(format!(
            "{} is in use by another process, a node that keeps its data directly in it. To restart that node, stop \
             it first. To add a second node, start this one with `--data-dir {}`",
            self.root.display(),
            subdirectory.display()
        )))
    }

    /// Fails if this process would start an empty store instead of a stopped one that has data.
    fn check_no_orphaned_store(&self, join: &[String]) -> Result<()> {
        match self.find_orphaned_store(join) {
            Some(store) => Err(self.refusal(&store, "start an empty store")),
            None => Ok(()),
        }
    }

    /// Checks the cluster that a store would join. Waits for the scheduler only if the store is new and near old data.
    pub async fn check_store(
        &self,
        schedulers: &[String],
        dialer: Dialer,
        logger: &Logger,
    ) -> Result<()> {
        self.check_no_orphaned_store(&[])?;
        if self.check_cluster(None).is_ok() {
            return Ok(());
        }

        let scheduler = SchedulerClient::with_dialer(schedulers, dialer)?;
        let cluster_id = retry_while_unreachable(logger, || scheduler.cluster_id()).await?;
        self.check_cluster(Some(cluster_id))
    }

    /// Fails if a process without data would abandon old data by joining the cluster `cluster_id`, or by bootstrapping
    /// a cluster if `cluster_id` is `None`.
    pub fn check_cluster(&self, cluster_id: Option<u64>) -> Result<()> {
        if self.has_cluster() {
            return Ok(());
        }

        let nearby = self.nearby_data();
        if cluster_id.is_some() && nearby.iter().any(|(_, info)| info.cluster_id == cluster_id) {
            return Ok(());
        }

        let running = running_cluster_ids(&nearby);
        let is_abandoned = |info: &DirectoryInfo| match info.cluster_id {
            Some(id) => !running.contains(&id),
            // The remains of a broken directory must not keep its replacement from joining.
            None => cluster_id.is_none(),
        };
        match nearby.iter().find(|(_, info)| is_abandoned(info)) {
            Some((old_path, _)) if cluster_id.is_some() => {
                Err(self.refusal(old_path, "join another cluster"))
            }
            Some((old_path, _)) => Err(self.refusal(old_path, "found an empty cluster")),
            None => Ok(()),
        }
    }

    /// Whether the process's own data already decides its cluster.
    pub fn has_cluster(&self) -> bool {
        let is_used = |name| inspect(&self.path.join(name)).is_some();
        match self.process {
            ProcessKind::Store | ProcessKind::Scheduler => inspect(&self.path).is_some(),
            ProcessKind::Node { .. } => is_used(SCHEDULER_DIR),
            ProcessKind::Cluster => is_used(SCHEDULER_DIR) || is_used(SECOND_SCHEDULER_DIR),
        }
    }

    /// Returns a stopped store that a new one would replace: the store of another command in the same directory,
    /// or that of a node whose port is no longer in `join`.
    fn find_orphaned_store(&self, join: &[String]) -> Option<PathBuf> {
        if self.process.owns_data_in(&self.path) {
            return None;
        }

        let candidates = match self.process {
            ProcessKind::Scheduler => Vec::new(),
            ProcessKind::Cluster => vec![self.path.join(STORE_DIR)],
            // The node replaces a lost store in a known cluster, unless its scheduler's data is that of a playground.
            ProcessKind::Node { .. } if self.has_cluster() => vec![self.path.join(FIRST_STORE_DIR)],
            ProcessKind::Store | ProcessKind::Node { .. } => {
                let is_unlisted = |port| join.iter().all(|address| port_of(address) != port);
                subdirectories(&self.root)
                    .into_iter()
                    .filter(|node| node_port(node).is_some_and(is_unlisted))
                    .map(|node| node.join(STORE_DIR))
                    .chain([self.root.join(STORE_DIR), self.root.join(FIRST_STORE_DIR)])
                    .collect()
            }
        };
        candidates.into_iter().find(|store| inspect(store).is_some() && !is_locked(store))
    }

    /// Returns the existing data directories that the operator may have meant by `data-dir`.
    fn nearby_data(&self) -> Vec<(PathBuf, DirectoryInfo)> {
        let mut data_dirs = find_data_dirs(&self.root, SEARCH_DEPTH);

        let root = fs::canonicalize(&self.root)
            .or_else(|_| std::path::absolute(&self.root))
            .unwrap_or_else(|_| self.root.clone());
        for ancestor in root.ancestors().skip(1) {
            data_dirs.extend(find_data_dirs(ancestor, 0));
        }

        // The directory of a node or a playground has no manifest. Only its subdirectories have one.
        for ancestor in root.ancestors().skip(1).take(SEARCH_DEPTH) {
            let has_store = [STORE_DIR, FIRST_STORE_DIR]
                .iter()
                .any(|name| inspect(&ancestor.join(name)).is_some());
            if has_store {
                data_dirs.extend(find_data_dirs(&ancestor.join(SCHEDULER_DIR), 0));
            }

            // The ancestor may also be the shared `data-dir` of nodes, on any ports.
            for node in subdirectories(ancestor) {
                if node_port(&node).is_some_and(|port| port >= NODE_PORT_MIN) {
                    data_dirs.extend(find_data_dirs(&node, 1));
                }
            }
        }

        // Siblings usually belong to other processes. They count only if this process would use them if `data-dir`
        // named the parent directory.
        let is_single = matches!(self.process, ProcessKind::Store | ProcessKind::Scheduler);
        let layouts =
            if is_single { vec![self.layout] } else { vec![DirLayout::Direct, DirLayout::Shared] };
        for layout in layouts {
            let in_parent = root.parent().map(|parent| self.process.path(parent, layout));
            if let Some(path) = in_parent.filter(|path| self.process.owns_data_in(path)) {
                for part in [
                    path.join(SCHEDULER_DIR),
                    path.join(STORE_DIR),
                    path.join(FIRST_STORE_DIR),
                    path,
                ] {
                    data_dirs.extend(find_data_dirs(&part, 0));
                }
            }
        }
        data_dirs
    }

    /// Builds the error that refuses `action` because of the data in `old_path`, with advice for the operator.
    fn refusal(&self, old_path: &Path, action: &str) -> Error {
        let path = self.path.display();
        let is_own_store = match self.process {
            ProcessKind::Node { .. } => old_path == self.path.join(STORE_DIR),
            ProcessKind::Cluster => old_path == self.path.join(FIRST_STORE_DIR),
            ProcessKind::Store | ProcessKind::Scheduler => false,
        };
        let advice = if is_own_store {
            format!(
                "put {path}/{SCHEDULER_DIR} back, join a running scheduler of its cluster, or \
                 rebuild one with `skerry scheduler --recover ADDRESSES`"
            )
        } else {
            "start it with the command, port and directory that it had, or name its directory with \
             --data-dir"
                .to_string()
        };

        Error::Startup(format!(
            "{} holds data of an existing cluster, so this process will not {action} in {path}. To use that data, \
             {advice}. To start without it, choose a separate directory, or move that data elsewhere",
            old_path.display()
        ))
    }
}

/// Checks the directory of a playground or an embedded database, which joins no other process.
pub fn check_single_process_cluster(root: &Path, logger: &Logger) -> Result<()> {
    // The stores open concurrently, so new ones would be created while an existing one is refused.
    check_formats(root)?;
    DataDir::locate(root, ProcessKind::Cluster, DirLayout::Direct, logger).check_start(&[], "")
}

/// Fails if a store in or below `root` has a data format that this program does not read. Changes nothing.
pub fn check_formats(root: &Path) -> Result<()> {
    // A node's store is two levels down. Directories with other names, such as an operator's copy, are never opened.
    for (path, _) in find_data_dirs(root, 2) {
        let mut names = path.strip_prefix(root).unwrap_or(&path).iter();
        if names.all(|name| is_store_or_node_name(&name.to_string_lossy())) {
            check_format(&path)?;
        }
    }
    Ok(())
}

/// Whether a process gives this name to a store's or a node's directory: `store`, `store-N` or `node-N`.
fn is_store_or_node_name(name: &str) -> bool {
    let number = name.strip_prefix("store-").or_else(|| name.strip_prefix("node-"));
    name == "store" || number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// Returns the ids of the clusters that have a running scheduler in or beside one of `data_dirs`.
fn running_cluster_ids(data_dirs: &[(PathBuf, DirectoryInfo)]) -> Vec<u64> {
    // A store's scheduler may be in a sibling directory of any name.
    let parents: BTreeSet<&Path> = data_dirs.iter().filter_map(|(path, _)| path.parent()).collect();
    parents
        .into_iter()
        .flat_map(|parent| find_data_dirs(parent, 1))
        .filter(|(path, info)| info.kind == Some(DirectoryKind::Scheduler) && is_locked(path))
        .filter_map(|(_, info)| info.cluster_id)
        .collect()
}

/// Searches `start` and up to `depth` levels below it, breadth first, for directories that hold data.
fn find_data_dirs(start: &Path, depth: usize) -> Vec<(PathBuf, DirectoryInfo)> {
    let mut data_dirs = Vec::new();
    let mut queue = VecDeque::from([(start.to_path_buf(), 0)]);
    for _ in 0..SEARCHED_DIRECTORIES_MAX {
        let Some((path, level)) = queue.pop_front() else { break };
        if level < depth && queue.len() < SEARCHED_DIRECTORIES_MAX {
            queue.extend(subdirectories(&path).into_iter().map(|child| (child, level + 1)));
        }
        if let Some(info) = inspect(&path) {
            data_dirs.push((path, info));
        }
    }
    data_dirs
}

/// Lists the subdirectories in sorted order. Follows links, and treats an unreadable directory, such as `lost+found`,
/// as empty.
fn subdirectories(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> =
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
    paths.sort();
    paths
}

/// Parses the port in a directory name such as `node-2379`.
fn node_port(path: &Path) -> Option<u16> {
    path.file_name()?.to_str()?.strip_prefix(NODE_PREFIX)?.parse().ok()
}

#[cfg(test)]
mod tests {
    //! Tries each command on the data of each other one. `tests/tests/processes/data_dir.rs` uses real processes.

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
                let data_dir = locate(root.path(), process, second);
                assert_eq!(data_dir.path(), process.path(root.path(), first));
                data_dir.check_start(&[], "").unwrap();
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
                    let data_dir = locate(named, new, layout);
                    let is_safe = data_dir.has_cluster() || data_dir.check_start(&[], "").is_err();
                    assert!(is_safe, "{old:?} {old_layout:?}, then {data_dir:?}");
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

        let data_dir = locate(root.path(), NODE, Shared);
        data_dir.check_cluster(Some(CLUSTER)).unwrap();
        assert!(data_dir.check_cluster(Some(CLUSTER + 1)).is_err());
        assert!(data_dir.check_cluster(None).unwrap_err().to_string().contains("--recover"));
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
    fn a_second_node_in_the_directory_of_a_running_one_is_refused_with_advice() {
        let root = tempfile::tempdir().unwrap();
        let _running = run(root.path(), NODE, Direct);
        let advised = root.path().join("node-2380");

        let error = locate(root.path(), MOVED_NODE, Shared).check_not_taken().unwrap_err();
        assert!(
            error.to_string().contains(&format!("--data-dir {}", advised.display())),
            "{error}"
        );

        locate(&advised, MOVED_NODE, Direct).check_start(&[], "").unwrap();
        run(&advised, MOVED_NODE, Direct);
        locate(root.path(), MOVED_NODE, Shared).check_not_taken().expect("it finds its own data");
    }
}
