//! Data directories: refusals and their messages, and the choice of the log engine.

use bytes::Bytes;
use raft::eraftpb::Entry;
use skerry_proto::raft_serverpb::RaftLocalState;

use super::*;
use crate::engine::Durability;
use crate::engine::log::LogOperation;
use crate::engine::log::memory::MemoryLog;

const STORE: DirectoryPurpose =
    DirectoryPurpose { kind: DirectoryKind::Store, ..DirectoryPurpose::SCHEDULER };
const FULL: DirectoryIdentity =
    DirectoryIdentity { cluster_id: Some(71), store_id: Some(4), api_version: Some(1) };

fn with_log(enable: bool) -> RaftEngineConfig {
    RaftEngineConfig { enable, ..RaftEngineConfig::default() }
}

fn refusal(path: &Path, purpose: DirectoryPurpose) -> String {
    let text = DataDirectory::open(path, purpose).expect_err("refused").to_string();
    text.replace(&path.display().to_string(), "DIR")
}

/// A used directory: it has an identity and the file by which RocksDB is recognised.
fn used(path: &Path, purpose: DirectoryPurpose) {
    let directory = DataDirectory::open(path, purpose).expect("opens");
    fs::write(directory.data_path().join("CURRENT"), "MANIFEST-000001\n").expect("write");
    directory.ensure_identity(FULL).expect("the first identity");
}

#[test]
fn a_directory_is_created_with_its_parents_and_remembers_its_purpose() {
    let root = tempfile::tempdir().expect("a directory");
    let path = root.path().join("deep/data");
    let directory = DataDirectory::open(&path, STORE).expect("opens");
    assert!(directory.data_path().is_dir());
    assert_eq!(directory.manifest().identity, DirectoryIdentity::default());
    drop(directory);
    used(&path, STORE);
    let directory = DataDirectory::open(&path, STORE).expect("opens again");
    assert_eq!(directory.manifest().identity, FULL);
    assert_eq!(directory.manifest().log, LogEngineKind::None);
}

#[test]
fn a_data_directory_cannot_be_opened_twice() {
    let root = tempfile::tempdir().expect("a directory");
    let first = DataDirectory::open(root.path(), DirectoryPurpose::SCHEDULER).expect("opens");
    let second = DataDirectory::open(root.path(), DirectoryPurpose::SCHEDULER).expect_err("locked");
    assert!(matches!(&second, Error::DirectoryLocked(path) if path == root.path()), "{second}");
    drop(first);
    DataDirectory::open(root.path(), DirectoryPurpose::SCHEDULER).expect("free again");
}

#[test]
fn only_a_start_without_free_space_releases_the_reserve() {
    let root = tempfile::tempdir().expect("a directory");
    let open =
        || drop(DataDirectory::open(root.path(), DirectoryPurpose::SCHEDULER).expect("opens"));
    open();

    let reserve = ReserveFile::new(root.path());
    reserve.create(1 << 20).expect("there is space");
    open();
    assert_eq!(reserve.size(), 1 << 20);

    // Larger than the free space, which is possible because the file is sparse.
    let free = DiskStats::for_path(root.path()).expect("a disk").free;
    let file = File::create(root.path().join("reserve")).expect("a file");
    file.set_len(2 * free).expect("a file may have holes");
    open();
    assert_eq!(reserve.size(), 0);
}

#[test]
fn an_unusable_directory_is_refused_with_the_system_error() {
    let root = tempfile::tempdir().expect("a directory");
    let file = root.path().join("file");
    fs::write(&file, "").expect("write");
    for path in [file.clone(), file.join("below")] {
        let refused =
            DataDirectory::open(&path, DirectoryPurpose::SCHEDULER).expect_err("no directory");
        assert!(matches!(refused, Error::DirectoryUnusable { .. }), "{refused}");
    }
    fs::create_dir(root.path().join(LOCK)).expect("create");
    let refused = refusal(root.path(), DirectoryPurpose::SCHEDULER);
    assert!(refused.starts_with("cannot use DIR/LOCK: "), "{refused}");
}

#[test]
fn a_directory_with_another_purpose_is_refused_and_names_that_purpose() {
    let root = tempfile::tempdir().expect("a directory");
    let replicated = DirectoryPurpose::replicated_store(&with_log(true));
    let directories = [("scheduler", DirectoryPurpose::SCHEDULER), ("replicated", replicated)];

    for (name, purpose) in directories {
        DataDirectory::open(&root.path().join(name), purpose).expect("opens");
    }

    let refused = |name: &str, purpose| refusal(&root.path().join(name), purpose);
    assert_eq!(
        refused("scheduler", STORE),
        "DIR cannot be opened: it belongs to a scheduler, not to a store; choose another --data-dir"
    );
    assert_eq!(
        refused("replicated", DirectoryPurpose::SCHEDULER),
        "DIR cannot be opened: it belongs to a store, not to a scheduler; choose another --data-dir"
    );
}

#[test]
fn an_identity_is_learned_in_parts_and_never_changes() {
    let root = tempfile::tempdir().expect("a directory");
    let directory = DataDirectory::open(root.path(), STORE).expect("opens");
    let cluster = DirectoryIdentity { cluster_id: Some(71), ..DirectoryIdentity::default() };
    directory.ensure_identity(cluster).expect("the cluster");
    let store = DirectoryIdentity {
        store_id: Some(4),
        api_version: Some(1),
        ..DirectoryIdentity::default()
    };
    directory.ensure_identity(store).expect("the rest");
    directory.ensure_identity(FULL).expect("the same again");
    assert_eq!(directory.manifest().identity, FULL);

    let refused = |identity| {
        let text = directory.ensure_identity(identity).expect_err("refused").to_string();
        text.replace(&root.path().display().to_string(), "DIR")
    };
    assert_eq!(
        refused(DirectoryIdentity { cluster_id: Some(72), ..FULL }),
        "DIR cannot be opened: it belongs to cluster 71, the scheduler says 72; start the scheduler of \
         that cluster, or choose another --data-dir"
    );
    assert_eq!(
        refused(DirectoryIdentity { store_id: Some(5), ..FULL }),
        "DIR cannot be opened: it belongs to store 4, not to store 5; choose another --data-dir"
    );
    assert_eq!(
        refused(DirectoryIdentity { api_version: Some(2), ..FULL }),
        "DIR cannot be opened: it was bootstrapped with API version 1 and that cannot change to 2; start \
         with --api-version 1, or choose another --data-dir"
    );
    assert_eq!(directory.manifest().identity, FULL);
}

#[test]
fn engines_without_a_manifest_and_a_manifest_without_engines_are_refused() {
    let root = tempfile::tempdir().expect("a directory");
    let path = root.path().join("no-manifest");
    used(&path, STORE);
    fs::remove_file(path.join(MANIFEST)).expect("remove");
    assert_eq!(
        refusal(&path, STORE),
        "DIR cannot be opened: it holds data/ but no skerry-manifest.toml; put that file back from a \
         copy, or choose another --data-dir"
    );

    let path = root.path().join("no-data");
    used(&path, STORE);
    fs::remove_dir_all(path.join("data")).expect("remove");
    let refused = refusal(&path, STORE);
    assert!(refused.ends_with("[corruption=file name=data]"), "{refused}");
}

#[test]
fn a_first_start_that_was_interrupted_begins_again() {
    let root = tempfile::tempdir().expect("a directory");
    drop(DataDirectory::open(root.path(), STORE).expect("opens"));
    let half_made = root.path().join("data/MANIFEST-000001");
    fs::write(&half_made, "half").expect("write");
    // What a crash leaves between writing a new manifest and renaming it.
    fs::write(root.path().join("skerry-manifest.toml.tmp"), "format-ver").expect("write");
    drop(DataDirectory::open(root.path(), STORE).expect("opens again"));
    assert!(!half_made.exists() && root.path().join("data").is_dir());
    assert!(!root.path().join("skerry-manifest.toml.tmp").exists());
}

#[test]
fn a_corrupted_manifest_is_refused_and_left_alone() {
    let root = tempfile::tempdir().expect("a directory");
    used(root.path(), STORE);
    let file = root.path().join(MANIFEST);
    let whole = fs::read(&file).expect("read");
    let half = whole[..whole.len() / 2].to_vec();
    for bytes in [vec![0xFF, 0x00, 0x9F], Vec::new(), half] {
        fs::write(&file, &bytes).expect("write");
        let refused = refusal(root.path(), STORE);
        assert!(refused.ends_with("[corruption=file name=skerry-manifest.toml]"), "{refused}");
        assert_eq!(fs::read(&file).expect("read"), bytes);
    }
}

/// Opens the directory of a replicated store and its log, with raft-engine or RocksDB.
fn open_log(path: &Path, raft_engine: bool) -> Result<(DataDirectory, Arc<dyn LogEngine>)> {
    let config = with_log(raft_engine);
    let directory = DataDirectory::open(path, DirectoryPurpose::replicated_store(&config))?;
    let log = directory.open_log(&config, &RocksConfig::small())?;
    Ok((directory, log))
}

/// Three regions: one with many entries, one with a state only, and one whose log does not begin at 1.
fn fill(log: &dyn LogEngine) {
    let entries = |range: std::ops::Range<u64>, size: usize| {
        let data = Bytes::from(vec![7; size]);
        let entry = |index| Entry { index, term: 3, data: data.clone(), ..Entry::default() };
        range.map(entry).collect()
    };
    let state = RaftLocalState { hard_state: Bytes::from_static(b"vote"), last_index: 9 };
    let batch = vec![
        LogOperation::Append(4, entries(1..60, 50_000)),
        LogOperation::State(8, state.clone()),
        LogOperation::Append(12, entries(1..30, 10)),
        LogOperation::State(12, state),
        LogOperation::CompactTo(12, 17),
    ];
    log.write(batch, Durability::Synced).expect("writes");
}

fn assert_filled(log: &dyn LogEngine) {
    let expected = MemoryLog::new();
    fill(&expected);
    assert_eq!(log.regions().expect("regions"), [4, 8, 12]);
    for region in [4, 8, 12] {
        let bounds = expected.bounds(region).expect("bounds");
        assert_eq!(log.bounds(region).expect("bounds"), bounds);
        assert_eq!(log.state(region).expect("state"), expected.state(region).expect("state"));
        let Some(bounds) = bounds else { continue };
        let all = |log: &dyn LogEngine| {
            log.entries(region, bounds.first, bounds.last + 1, usize::MAX).expect("entries")
        };
        assert!(all(log) == all(&expected), "entries of region {region}");
    }
}

#[test]
fn a_directory_keeps_its_log_engine_whatever_the_configuration_says() {
    for (raft_engine, kind) in [(false, LogEngineKind::Rocksdb), (true, LogEngineKind::RaftEngine)]
    {
        let root = tempfile::tempdir().expect("a directory");
        let (directory, log) = open_log(root.path(), raft_engine).expect("opens");
        fill(&*log);
        drop((log, directory));

        let (directory, log) = open_log(root.path(), !raft_engine).expect("opens again");
        assert_eq!(directory.manifest().log, kind);
        assert_filled(&*log);
    }
}

/// Release 0.2.0 copied the log, replaced the manifest, and then removed the original.
#[test]
fn an_interrupted_move_of_the_log_loses_nothing_and_its_leftover_is_removed() {
    for (raft_engine, other) in [(false, LogEngineKind::RaftEngine), (true, LogEngineKind::Rocksdb)]
    {
        let root = tempfile::tempdir().expect("a directory");
        let (directory, log) = open_log(root.path(), raft_engine).expect("opens");
        fill(&*log);
        directory.open_log_engine(other, &with_log(true), &RocksConfig::small()).expect("a copy");
        drop((log, directory));

        let (directory, log) = open_log(root.path(), !raft_engine).expect("opens again");
        assert_filled(&*log);
        assert!(!directory.log_path(other).exists());
    }
}

#[test]
fn a_used_store_never_starts_without_its_log() {
    for raft_engine in [true, false] {
        let root = tempfile::tempdir().expect("a directory");
        let (directory, log) = open_log(root.path(), raft_engine).expect("opens");
        fs::write(directory.data_path().join("CURRENT"), "MANIFEST-000001\n").expect("write");
        directory.ensure_identity(FULL).expect("identity");
        let kind = directory.manifest().log;
        drop((log, directory));

        fs::remove_dir_all(root.path().join("raft").join(kind.directory_name())).expect("remove");

        // Neither the engine that held it nor the other one may begin an empty log.
        for wanted in [true, false] {
            let refused = open_log(root.path(), wanted).err().expect("refused").to_string();
            let tag = format!("[corruption=file name={}]", kind.directory_name());
            assert!(refused.ends_with(&tag), "{refused}");
        }
    }
}

#[test]
fn an_outdated_manifest_does_not_get_the_only_log_deleted() {
    let root = tempfile::tempdir().expect("a directory");
    let (directory, log) = open_log(root.path(), true).expect("opens");
    fs::write(directory.data_path().join("CURRENT"), "MANIFEST-000001\n").expect("write");
    directory.ensure_identity(FULL).expect("identity");
    fill(&*log);
    drop(log);

    let current = directory.manifest();
    let outdated = Manifest { log: LogEngineKind::Rocksdb, ..current.clone() };
    directory.replace_manifest(outdated).expect("write");
    drop(directory);
    assert!(open_log(root.path(), false).is_err());

    write_manifest(root.path(), &current).expect("write");
    let (_directory, log) = open_log(root.path(), false).expect("opens");
    assert_filled(&*log);
}

#[test]
fn a_part_of_another_stores_directory_is_refused() {
    let root = tempfile::tempdir().expect("a directory");
    let purpose = DirectoryPurpose::replicated_store(&with_log(true));
    let own = root.path().join("own");
    let other = root.path().join("other");

    for (path, store_id) in [(&own, 4), (&other, 5)] {
        let directory = DataDirectory::open(path, purpose).expect("opens");
        fs::write(directory.data_path().join("CURRENT"), "MANIFEST-000001\n").expect("write");
        fs::create_dir(path.join("raft")).expect("the log's place");
        let identity = DirectoryIdentity { store_id: Some(store_id), ..FULL };
        directory.ensure_identity(identity).expect("the first identity");
    }

    for part in ["data", "raft"] {
        fs::rename(own.join(part), root.path().join("aside")).expect("moves");
        fs::rename(other.join(part), own.join(part)).expect("moves");
        let refused = refusal(&own, purpose);
        assert!(refused.contains("store 5 of cluster 71"), "{refused}");
        assert!(refused.contains(&format!("DIR/{part}/")), "{refused}");

        fs::rename(own.join(part), other.join(part)).expect("moves back");
        fs::rename(root.path().join("aside"), own.join(part)).expect("moves back");
    }

    // Any flipped bit is repaired, also the one that turns store 4 into store 5.
    let line = b"store 4 of cluster 71\n";
    for file in ["data/skerry-owner", "raft/skerry-owner-copy"].map(|name| own.join(name)) {
        for bit in 0..8 * line.len() {
            let mut flipped = *line;
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&file, flipped).expect("write");
            DataDirectory::open(&own, purpose).expect("its own");
            assert_eq!(fs::read(&file).expect("reads"), line);
        }
    }
    assert_eq!(owner_of(&own), Some(super::DirectoryOwner { cluster_id: 71, store_id: 4 }));

    // A directory that predates owner files gets them.
    fs::remove_file(own.join("data/skerry-owner")).expect("removes");
    DataDirectory::open(&own, purpose).expect("its own");
    assert!(own.join("data/skerry-owner").exists());
}

/// Regression: a log that could not be listed counted as missing, and the store gave up all its replicas for it. A
/// link to itself stands for missing permissions, which do not stop root.
#[test]
fn inaccessible_files_are_not_reported_as_corrupted() {
    let purpose = DirectoryPurpose::replicated_store(&with_log(true));
    for name in ["data/CURRENT", "raft/raft-engine"] {
        let root = tempfile::tempdir().expect("a directory");
        used(root.path(), purpose);
        fs::create_dir_all(root.path().join("raft")).expect("the log's place");

        let link = root.path().join(name);
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(&link, &link).expect("a link");

        let opened = DataDirectory::open(root.path(), purpose).and_then(|directory| {
            directory.open_log(&with_log(true), &RocksConfig::default()).map(drop)
        });
        assert!(matches!(opened, Err(Error::DirectoryUnusable { .. })), "{name}: {opened:?}");
    }
}

#[test]
fn a_store_refuses_a_directory_without_a_raft_log() {
    let root = tempfile::tempdir().expect("a temporary directory can be made");
    used(root.path(), STORE);
    let refused = refusal(root.path(), DirectoryPurpose::replicated_store(&with_log(true)));
    assert!(refused.contains("it has no raft log"), "{refused}");
}
