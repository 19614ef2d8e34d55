//! Which activities may run concurrently, and which files are kept.

use super::*;

const LIMITS: ActivityLimits =
    ActivityLimits { generating: 1, sending: 2, receiving: 2, applying: 1 };

fn manager() -> (TempDir, Arc<SnapManager>) {
    let directory = tempfile::tempdir().expect("temporary directory");
    let manager = SnapManager::open(&directory.path().join("a/snapshots"), LIMITS).expect("open");
    (directory, manager)
}

fn id(region_id: u64) -> SnapshotId {
    SnapshotId { region_id, ..ID }
}

fn touch(manager: &SnapManager, names: &[&str]) {
    for name in names {
        std::fs::write(manager.directory().join(name), b"12345").expect("write");
    }
}

fn names(manager: &SnapManager) -> Vec<String> {
    let entries = std::fs::read_dir(manager.directory()).expect("list");
    let name = |entry: std::fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    let mut names: Vec<String> = entries.map(|entry| name(entry.expect("entry"))).collect();
    names.sort();
    names
}

#[test]
fn each_snapshot_activity_is_limited_and_the_next_waits_until_one_ends() {
    let (_directory, manager) = manager();
    for activity in Activity::ALL {
        let limit = LIMITS.for_activity(activity) as u64;
        let mut active: Vec<ActivityGuard> = (0..limit)
            .map(|region| manager.register(id(region), activity).expect("space"))
            .collect();

        let refusal = manager.register(id(99), activity).expect_err("full");
        assert_eq!(refusal, Busy::Limit(limit as usize, activity));

        let ended = active.pop().expect("at least one");
        drop(ended);
        drop(manager.register(id(99), activity).expect("space again"));
    }

    assert_eq!(Activity::ALL.map(|activity| manager.count(activity)), [0; 4]);
}

#[test]
fn counts_and_list_show_the_current_snapshot_activities() {
    let (_directory, manager) = manager();
    let _active = [
        manager.register(id(9), Activity::Receiving).expect("begin"),
        manager.register(id(7), Activity::Sending).expect("begin"),
        manager.register(id(7), Activity::Generating).expect("begin"),
        manager.register(id(7), Activity::Sending).expect("to another store"),
    ];

    assert_eq!(Activity::ALL.map(|activity| manager.count(activity)), [1, 2, 1, 0]);

    let list: Vec<String> =
        manager.list().iter().map(|(id, activity)| format!("{id} {activity}")).collect();
    let expected =
        ["7_6_120 generating", "7_6_120 sending", "7_6_120 sending", "9_6_120 receiving"];
    assert_eq!(list, expected);
}

#[test]
fn a_region_runs_each_snapshot_activity_once_at_a_time() {
    let (_directory, manager) = manager();
    let newer = SnapshotId { index: 121, ..ID };
    let receiving = manager.register(ID, Activity::Receiving).expect("begin");
    let refusal = manager.register(newer, Activity::Receiving).expect_err("one at a time");
    assert_eq!(refusal, Busy::Region(ID, Activity::Receiving));
    assert_eq!(refusal.to_string(), "snapshot 7_6_120 of the region is receiving");
    drop(receiving);
    let _applying = manager.register(ID, Activity::Applying).expect("begin");
    let refusal = manager.register(ID, Activity::Receiving).expect_err("it is being read");
    assert_eq!(refusal, Busy::Region(ID, Activity::Applying));
    let _newer = manager.register(newer, Activity::Receiving).expect("other files");
}

#[test]
fn unneeded_files_are_collected_and_foreign_files_are_left_alone() {
    let (_directory, manager) = manager();
    touch(
        &manager,
        &[
            "gen_1_6_120_raw.sst.tmp",
            "gen_2_6_120_raw.sst",
            "gen_2_6_120.meta",
            "gen_3_6_120.meta",
            "rev_2_6_120.meta",
            "rev_2_6_120_raw_2.sst.ingest",
            "rev_4_6_120.meta",
            "notes.txt",
        ],
    );
    assert_eq!(manager.total_bytes().expect("size"), 7 * 5);

    let sending = manager.register(id(2), Activity::Sending).expect("begin");
    let needed = |id: &SnapshotId, side: Side| id.region_id == 4 && side == Side::Receiver;
    let removed = manager.gc(&needed).expect("collect");

    let expected = [(id(1), Side::Sender), (id(2), Side::Receiver), (id(3), Side::Sender)];
    assert_eq!(removed, expected);
    let left = ["gen_2_6_120.meta", "gen_2_6_120_raw.sst", "notes.txt", "rev_4_6_120.meta"];
    assert_eq!(names(&manager), left);

    drop(sending);
    assert_eq!(manager.gc(&needed).expect("collect"), [(id(2), Side::Sender)]);
    assert_eq!(manager.gc(&needed).expect("collect"), []);

    // A new process knows of no activity of the former one.
    let again = SnapManager::open(manager.directory(), LIMITS).expect("open");
    again.gc(&|_, _| false).expect("collect");
    assert_eq!(names(&again), ["notes.txt"]);
    assert_eq!(again.total_bytes().expect("size"), 0);
}

#[test]
fn no_activity_begins_on_a_snapshot_that_is_being_removed() {
    let (_directory, manager) = manager();
    touch(&manager, &["gen_7_6_120.meta", "gen_8_6_120.meta", "rev_7_6_120.meta"]);
    let asked = std::cell::RefCell::new(Vec::new());

    // `needed` is called a second time once the snapshot is marked.
    let needed = |id: &SnapshotId, side: Side| {
        let call = (*id, side);
        let is_marked = asked.borrow().contains(&call);
        asked.borrow_mut().push(call);
        if is_marked && id.region_id == 7 && side == Side::Sender {
            let refusal =
                manager.register(*id, Activity::Sending).expect_err("it is being removed");
            assert_eq!(refusal, Busy::Collecting(*id));
            let refusal =
                manager.register(*id, Activity::Applying).expect_err("so are those received");
            assert_eq!(refusal, Busy::Collecting(*id));
            assert!(!manager.contains(*id, side), "it does not stay");
        }
        // It became needed after the first call.
        is_marked && id.region_id == 8
    };

    let removed = manager.gc(&needed).expect("collect");

    assert_eq!(removed, [(ID, Side::Sender), (ID, Side::Receiver)]);
    assert_eq!(names(&manager), ["gen_8_6_120.meta"]);
    assert!(manager.contains(id(8), Side::Sender) && !manager.contains(ID, Side::Sender));
    assert_eq!(manager.stored().expect("list"), BTreeSet::from([(id(8), Side::Sender)]));
    assert_eq!(asked.borrow().len(), 6);

    drop(manager.register(ID, Activity::Sending).expect("the marks are gone"));
}

#[test]
fn a_snapshot_that_is_worked_on_survives_a_collection_in_every_activity() {
    for kind in KINDS {
        let sender = Store::holding(kind, &neighbourhood("new"));
        let receiver = Store::new(kind);
        let limits = ActivityLimits { generating: 1, sending: 1, receiving: 1, applying: 1 };
        let at_sender = SnapManager::open(&sender.snapshots(), limits).expect("open");
        let at_receiver = SnapManager::open(&receiver.snapshots(), limits).expect("open");
        let collect = || {
            at_sender.gc(&|_, _| false).expect("collect");
            at_receiver.gc(&|_, _| false).expect("collect");
        };

        let generating = at_sender.register(ID, Activity::Generating).expect("begin");
        let data = sender.build(&region("d", "m")).expect("build");

        let sending = at_sender.register(ID, Activity::Sending).expect("begin");
        drop(generating);
        let receiving = at_receiver.register(ID, Activity::Receiving).expect("begin");
        let mut outgoing = SnapshotReader::open(at_sender.directory(), ID).expect("open");
        let mut incoming =
            SnapshotWriter::begin(at_receiver.directory(), ID, &data).expect("begin");
        while let Some(chunk) = outgoing.next_chunk().expect("chunk") {
            incoming.write(&chunk).expect("write");
            collect();
        }

        incoming.finish().expect("finish");
        drop(sending);
        let applying = at_receiver.register(ID, Activity::Applying).expect("begin");
        drop(receiving);

        collect();
        assert_eq!(sender.names(), BTreeSet::new());

        receiver.install(&region("d", "m")).expect("install");
        drop(applying);
        collect();
        assert_eq!(receiver.names(), BTreeSet::new());

        assert_eq!(
            receiver.contents(),
            expected(&region("d", "m"), &neighbourhood("new"), &Contents::new())
        );
    }
}
