//! The conditions of the calls that change the records of backups, restores and standbys.

use skerry_proto::nodepb::StoreReport;
use skerry_proto::types::StoreId;

use super::fixture::{Fixture, at};
use crate::cluster::backups::BackupChange;
use crate::state::backup::{
    BackupPoint, BackupSchedule, BackupStatus, LogStatus, RecoveryWindow, ReplacedRecord,
    RestoreRecord, STANDBY_RESTORE, StandbyRecord,
};

fn set_schedule(url: &str) -> BackupChange {
    BackupChange::SetSchedule(BackupSchedule {
        url: url.into(),
        interval_seconds: 60,
        has_log: true,
        ..BackupSchedule::default()
    })
}

fn standby(writer: u64, version: u64) -> StandbyRecord {
    StandbyRecord { writer, version, ..StandbyRecord::default() }
}

fn save_restore(name: &str) -> BackupChange {
    let record = RestoreRecord {
        source: "/backups".into(),
        moment: Some(BackupPoint { number: 3, ts: 9 }),
        ..RestoreRecord::default()
    };
    BackupChange::SaveRestore { name: name.into(), record }
}

#[test]
fn only_reports_about_the_scheduled_location_are_saved() {
    let mut fixture = Fixture::new();
    fixture.change(set_schedule("new"));

    for (url, is_applied) in [("old", false), ("new", true)] {
        for change in [
            BackupChange::SaveStatus(BackupStatus { url: url.into(), ..BackupStatus::default() }),
            BackupChange::SaveLog(LogStatus { url: url.into(), ..LogStatus::default() }),
            BackupChange::SaveWindow(RecoveryWindow {
                url: url.into(),
                ..RecoveryWindow::default()
            }),
            BackupChange::MarkReplaced(ReplacedRecord { url: url.into(), by_cluster_id: 8 }),
        ] {
            assert_eq!(fixture.change(change.clone()), is_applied, "{change:?}");
        }
    }
    assert!(!fixture.change(BackupChange::ForgetLog), "the log is running");

    fixture.change(BackupChange::StopSchedule);
    assert_eq!(fixture.cluster.backup_state().status, None);
    assert!(fixture.change(BackupChange::ForgetLog));
    assert!(!fixture.cluster.backup_state().has_stopped_log);
}

#[test]
fn allowing_writes_ends_only_the_schedule_of_the_promoted_location() {
    for (url, is_kept) in [("promoted", false), ("other", true)] {
        let mut fixture = Fixture::new();
        fixture.change(set_schedule("promoted"));
        assert!(!fixture.change(BackupChange::AllowWrites));

        fixture.change(BackupChange::MarkReplaced(ReplacedRecord {
            url: "promoted".into(),
            by_cluster_id: 8,
        }));
        fixture.change(set_schedule(url));
        assert!(fixture.cluster.backups().is_replaced());

        assert!(fixture.change(BackupChange::AllowWrites));
        assert!(!fixture.cluster.backups().is_replaced());
        assert_eq!(fixture.cluster.backup_state().schedule.is_some(), is_kept);
    }
}

#[test]
fn only_the_present_writer_changes_a_standby() {
    let take_over =
        |previous, writer| BackupChange::TakeOverStandby { previous, standby: standby(writer, 0) };
    let mut fixture = Fixture::new();
    assert!(fixture.change(take_over(None, 1)));
    assert!(fixture.change(take_over(None, 1)), "the response was lost");
    assert!(fixture.cluster.change_backups(set_schedule("own"), at(0)).is_err());

    assert!(fixture.change(BackupChange::SaveStandby(standby(1, 2))));
    assert!(!fixture.change(BackupChange::SaveStandby(standby(1, 1))), "it was delayed");
    assert!(
        !fixture.change(take_over(Some(standby(1, 0).current_version()), 2)),
        "it has read an earlier version"
    );

    assert!(fixture.change(take_over(Some(standby(1, 2).current_version()), 2)));
    assert!(!fixture.change(BackupChange::SaveStandby(standby(1, 3))));
    assert!(!fixture.change(BackupChange::EndStandby { writer: 1 }));

    assert!(fixture.change(BackupChange::EndStandby { writer: 2 }));
    assert!(!fixture.change(BackupChange::SaveStandby(standby(2, 1))));
    assert_eq!(fixture.cluster.backups().standby_writer(), 0);
}

#[test]
fn an_interrupted_restore_is_an_alarm_until_it_ends_or_is_disarmed() {
    let mut fixture = Fixture::new();
    fixture.change(save_restore("a"));
    fixture.change(save_restore(STANDBY_RESTORE));
    assert!(fixture.cluster.alarms(at(29)).is_empty(), "it may be running");

    let alarms = fixture.cluster.alarms(at(30));
    assert_eq!(alarms.len(), 1);
    assert_eq!(alarms[0].title, "The restore of backup 3 from /backups was interrupted");

    assert_eq!(fixture.decide(|cluster| Ok(cluster.disarm_alarms(at(30)))).unwrap(), alarms);
    assert!(fixture.cluster.alarms(at(30)).is_empty());
    assert!(fixture.cluster.backup_state().restores.contains_key("a"), "it can be resumed");

    fixture.change(save_restore("a"));
    assert_eq!(fixture.cluster.alarms(at(30)), alarms, "it was interrupted again");
    fixture.change(BackupChange::EndRestore { name: "a".into() });
    assert!(fixture.cluster.alarms(at(30)).is_empty());
}

#[test]
fn a_rolled_back_scheduler_resumes_no_restore_and_expires_no_backup() {
    let mut fixture = Fixture::new();
    fixture.change(save_restore("a"));
    fixture.change(save_restore(STANDBY_RESTORE));
    assert!(!fixture.cluster.backup_state().may_be_outdated);

    discover_rollback(&mut fixture, true);
    let state = fixture.cluster.backup_state();
    assert!(state.may_be_outdated);
    assert!(state.restores.keys().eq([STANDBY_RESTORE]), "a standby has its own proof");

    fixture.decide(|cluster| Ok(cluster.disarm_alarms(at(0)))).unwrap();
    assert!(!fixture.cluster.backup_state().may_be_outdated);
}

fn discover_rollback(fixture: &mut Fixture, was_standby: bool) {
    let report = StoreReport { id_max: 1_000_000, was_standby, ..StoreReport::default() };
    fixture.decide(|cluster| cluster.recover_from_stale_copy(StoreId::new(1), &report)).unwrap();
}

#[test]
fn a_rolled_back_scheduler_refuses_a_writer_that_would_overlook_a_promotion() {
    let mut fixture = Fixture::new();
    assert!(
        fixture.change(BackupChange::TakeOverStandby { previous: None, standby: standby(5, 1) })
    );
    discover_rollback(&mut fixture, false);

    let previous = Some(standby(5, 1).current_version());
    let mut take_over = |checks_promotion| {
        let standby = StandbyRecord { checks_promotion, ..standby(6, 2) };
        let change = BackupChange::TakeOverStandby { previous, standby };
        fixture.decide(|cluster| cluster.change_backups(change, at(0)))
    };
    assert!(take_over(false).unwrap_err().to_string().contains("too old"));
    assert!(take_over(true).unwrap());
}

#[test]
fn a_rolled_back_scheduler_learns_from_a_store_that_the_cluster_is_a_standby() {
    for was_standby in [false, true] {
        let mut fixture = Fixture::new();
        discover_rollback(&mut fixture, was_standby);
        assert_eq!(fixture.cluster.backup_state().standby.is_some(), was_standby);
    }
}
