//! Snapshots whose rows of reserved ranges are cut into several tables.

use super::*;

/// Builds with one such row in each table.
fn build_in_steps(sender: &Store) -> RaftSnapshotData {
    let mut build = SnapshotBuild::new(1);
    let view = sender.engine.view();
    let region = region("d", "m");
    let step = |_| {
        build.step(&sender.snapshots(), ID, &*view, &region, sender.engine(), &mut |_| {}).unwrap()
    };
    (0..4).find_map(step).expect("there are four rows")
}

#[test]
fn the_tables_together_replace_the_rows_wherever_an_installation_was_stopped() {
    let region = region("d", "m");
    let new = neighbourhood("new");
    let mut old = neighbourhood("old");
    old.extend(["we", "wlzz"].map(|key| ((ColumnFamily::Raw, key.into()), "removed since".into())));

    for kind in KINDS {
        let sender = Store::holding(kind, &new);
        let receiver = Store::holding(kind, &old);
        receiver.receive(&sender, &build_in_steps(&sender)).unwrap();

        for step in [0, 1, 2, 0, 1, 2, 3] {
            let is_last = install_step(&receiver.snapshots(), ID, &region, receiver.engine(), step);
            assert_eq!(is_last.unwrap(), step == 3);
        }

        assert_eq!(receiver.contents(), expected(&region, &new, &old));
    }
}

#[test]
fn a_corrupted_continuation_is_built_again_and_never_installed() {
    let sender = Store::holding(Kind::Memory, &neighbourhood("new"));
    let receiver = Store::new(Kind::Memory);
    let data = build_in_steps(&sender);
    flip(&sender.snapshots().join("gen_7_6_120_raw_6.sst"), 9);
    receiver.receive(&sender, &data).unwrap_err();
    receiver.receive(&sender, &build_in_steps(&sender)).unwrap();
    flip(&receiver.snapshots().join("rev_7_6_120_raw_6.sst"), 9);
    let error = receiver.install(&region("d", "m")).unwrap_err().to_string();
    assert!(error.ends_with("[corruption=file name=rev_7_6_120_raw_6.sst]"), "{error}");
}
