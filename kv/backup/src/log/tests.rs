//! The log without a cluster. The simulator and `tests/tests/processes/backup/log.rs` record real ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use pollster::block_on;
use prost::Message as _;
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::etcdpb::{AuthStore, Load};
use skerry_proto::etcdserverpb::KeyValue;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::LogStatus;

use super::files::{retention_margin, segment_path};
use super::segment::SegmentEntry;
use super::tenants::{Pages, TenantBacklog, TenantOutcome, TenantTask};
use super::*;
use crate::etcd::{LoadChecker, ReportedTenant, write_part};
use crate::manifest::{EtcdPart, EtcdTenant};
use crate::{ProgressMeter, Repository, Result};

/// Returns a header with regular timestamps. For example, segment 2 is open from 20 to 30 and has the checkpoint 28.
fn header(number: u64) -> SegmentHeader {
    let opened_ts = 10 * number;
    let closed_ts = 10 * number + 10;
    let ts = 10 * number + 8;
    let times = SegmentHeader {
        opened_ts,
        closed_ts,
        newest_ts: closed_ts,
        ts,
        ..SegmentHeader::default()
    };
    SegmentHeader { number, since: 10, raw_ts: ts, ..times }
}

/// An empty value is a delete, and the timestamp 0 makes the key raw.
fn put(key: &'static str, commit_ts: u64, value: &'static str) -> SegmentEntry {
    let records = vec![Record {
        key: key.into(),
        value: value.into(),
        commit_ts,
        is_delete: value.is_empty(),
        expires_at: 0,
    }];
    let space = if commit_ts == 0 { Space::Raw } else { Space::Transactional };
    SegmentEntry { space: space.into(), records, ..SegmentEntry::default() }
}

fn reload(start: &str, end: &str, known_ts: u64, pair: SegmentEntry) -> SegmentEntry {
    let erased =
        DeletedRange { start: start.into(), end: end.into(), ts: pair.newest_ts(), known_ts };
    SegmentEntry { erased: Some(erased.into()), ..pair }
}

fn example() -> Repository {
    let deletion = SegmentEntry { records: vec![], ..reload("b", "d", 24, put("", 24, "")) };
    let segments = [
        vec![put("a", 19, "2"), put("a", 15, "1"), put("x", 11, "old"), put("r", 0, "1")],
        vec![put("c", 25, "2"), deletion, put("b", 24, "1"), put("a", 15, "1"), put("s", 0, "1")],
        vec![reload("c", "e", 31, put("d", 35, "1")), reload("s", "", 0, put("t", 0, "1"))],
        vec![put("a", 39, ""), put("r", 0, "2"), put("r", 0, "")],
    ];
    let repository = Repository::in_memory();
    for (number, entries) in (1..).zip(segments) {
        block_on(repository.append_segment(&header(number), entries)).unwrap();
    }
    repository
}

#[derive(Default)]
struct Mirror(BTreeMap<(Space, Bytes), Bytes>);

impl Mirror {
    fn apply(
        &mut self,
        repository: &Repository,
        replay: Replay,
        memory: usize,
    ) -> Result<ReplayOutput> {
        block_on(replay.run(repository, memory, &ProgressMeter::silent(), async |write| {
            match write {
                ReplayWrite::Records(space, records) => {
                    assert!(memory > 0 || space == Space::Raw || records.len() <= 1);
                    self.0.extend(
                        records.into_iter().map(|record| ((space, record.key), record.value)),
                    );
                    self.0.retain(|_, value| !value.is_empty());
                }
                ReplayWrite::DeleteRange(space, DeletedRange { start, end, .. }) => {
                    let range = KeyBounds::new(&start, &end);
                    self.0.retain(|key, _| key.0 != space || !range.contains(&key.1));
                }
                ReplayWrite::Tenant(_) => {}
            }
            Ok(())
        }))
    }

    fn text(&self) -> String {
        let pairs = self.0.iter().map(|(key, value)| [&key.1[..], value].concat());
        String::from_utf8(pairs.collect::<Vec<_>>().join(&b' ')).unwrap()
    }
}

fn find(repository: &Repository, backup_ts: u64, at: Option<u64>) -> Option<Replay> {
    block_on(Replay::find(repository, backup_ts, at)).unwrap()
}

#[test]
fn replay_reaches_every_moment_with_any_memory_limit_and_is_idempotent() {
    let moments = [
        (Some(14), "", 0),
        (Some(18), "a1", 0),
        (Some(19), "a2", 0),
        (Some(24), "a2 r1", 0),
        (Some(31), "a2 c2 r1 s1", 0),
        (Some(32), "a2 r1 s1", 1),
        (Some(35), "a2 d1 r1 s1", 0),
        (Some(40), "d1 r1 t1", 0),
        (None, "d1 t1", 0),
    ];
    let repository = example();

    for (at, expected, gaps) in moments {
        for memory in [0, 700, REPLAY_MEMORY_BYTES] {
            let replay = find(&repository, 12, at).unwrap();
            let mut mirror = Mirror::default();
            for _ in 0..2 {
                let gap_count = mirror.apply(&repository, replay, memory).unwrap().gaps.len();
                assert_eq!((&*mirror.text(), gap_count), (expected, gaps), "{at:?} in {memory}");
            }
        }
    }

    assert_eq!([find(&repository, 9, None), find(&repository, 12, Some(49))], [None; 2]);
    assert_eq!(find(&repository, 19, Some(21)).unwrap().raw_last, 0, "it may undo a raw write");
}

#[test]
fn no_replay_passes_a_lost_or_foreign_segment() {
    let cases = [
        (None, 1),
        (Some(SegmentHeader { opened_ts: 29, ..header(3) }), 1),
        (Some(SegmentHeader { opened_ts: 33, since: 33, ..header(3) }), 0),
    ];
    for (third, corrupted) in cases {
        let repository = &example();
        let mut mirror = Mirror::default();
        let whole = find(repository, 12, None).unwrap();
        assert!(
            block_on(repository.append_segment(&header(3), vec![])).is_err(),
            "its number is taken"
        );
        block_on(repository.delete(&segment_path(3))).unwrap();
        if let Some(header) = &third {
            block_on(repository.append_segment(header, vec![])).unwrap();
        }

        let step =
            block_on(whole.from.next_replay(repository, REPLAY_MEMORY_BYTES)).unwrap().unwrap();
        let position = mirror.apply(repository, step, 0).unwrap().position;
        assert_eq!(mirror.text(), "a2 c2 r1 s1");
        let end = block_on(position.next_replay(repository, 0))
            .and(block_on(position.check_end(repository)));
        for error in [end.unwrap_err(), mirror.apply(repository, whole, 0).unwrap_err()] {
            let is_expected = match error.cause() {
                crate::Error::Corrupted { file, .. } => corrupted == 1 && file.ends_with("003"),
                other => corrupted == 0 && other.to_string().contains("lacks the changes before"),
            };
            assert!(is_expected, "{error}");
        }
        let mut errors = Vec::new();
        block_on(repository.verify_log(
            12,
            &[],
            &mut LoadChecker::default(),
            &mut errors,
            &ProgressMeter::silent(),
        ))
        .unwrap();
        assert_eq!(errors.len(), corrupted);
    }
}

#[test]
fn no_segment_follows_one_that_is_gone_or_replaced() {
    let foreign = SegmentHeader { closed_ts: 49, ..header(4) };
    for (fourth, may_follow) in [(Some(header(4)), true), (Some(foreign), false), (None, false)] {
        let repository = example();
        let file = block_on(repository.check_appended(4)).unwrap();
        block_on(repository.delete(&segment_path(4))).unwrap();
        if let Some(fourth) = fourth {
            block_on(repository.append_segment(&fourth, vec![])).unwrap();
        }
        assert_eq!(block_on(repository.check_predecessor(&header(5), file)).is_ok(), may_follow);
    }
}

#[test]
fn no_replay_leads_to_a_moment_before_its_backup() {
    assert_eq!(block_on(Replay::find(&example(), 42, Some(30))).unwrap(), None);
}

#[test]
fn no_run_begins_among_expired_segments() {
    let repository = example();
    block_on(repository.delete(&segment_path(1))).unwrap();
    let first_of_run = |number| SegmentHeader { number, ..SegmentHeader::default() };
    assert!(block_on(repository.check_predecessor(&first_of_run(1), None)).is_err());
    assert!(block_on(repository.check_predecessor(&first_of_run(5), None)).is_ok());
}

#[test]
fn a_segment_is_taken_back_only_from_an_empty_location() {
    for (repository, stays) in [(example(), true), (Repository::in_memory(), false)] {
        block_on(repository.append_segment(&header(6), vec![])).unwrap();
        assert_eq!(block_on(repository.check_appended(6)).is_ok(), stays);
        assert_eq!(block_on(repository.has_segment(6)).unwrap(), stays);
    }
}

#[test]
fn a_lost_segment_ends_the_period_that_the_log_restores() {
    let repository = example();
    assert_eq!(block_on(repository.log_periods(&[12, 42])).unwrap(), [12..=48]);
    block_on(repository.delete(&segment_path(3))).unwrap();
    assert_eq!(block_on(repository.log_periods(&[12, 42])).unwrap(), [12..=28, 42..=48]);
}

#[test]
fn the_segments_of_a_year_are_found_and_expire() {
    let repository = Repository::in_memory();
    let year = 10_512_000;
    // Segment 7 stands for a late write by a scheduler that was frozen for a long time.
    for number in [7].into_iter().chain(year - 5..year + 5) {
        block_on(repository.append_segment(&header(number), vec![])).unwrap();
    }

    let replay = find(&repository, 10 * year - 15, None).unwrap();
    assert_eq!((replay.from.first, replay.last), (year - 2, year + 4));
    assert!(block_on(Replay::find(&repository, 5 * year, None)).is_err());

    let expired = [10 * year, 10 * year + retention_margin(), u64::MAX]
        .map(|ts| block_on(repository.expire_log(ts)));
    assert_eq!(expired.map(Result::unwrap), [0, 5, 5]);
    assert_eq!(block_on(repository.last_segment()).unwrap(), year + 4);
}

#[test]
fn only_tenants_that_report_a_change_are_read() {
    let mut backlog = TenantBacklog::default();
    let mut header = SegmentHeader::default();
    header.tenants.extend(
        (0..40).map(|id| (id, TenantProgress { revision: 5, ..TenantProgress::default() })),
    );
    let mut list = |ts, reported| {
        let all = (0..40).map(|id| ReportedTenant {
            tenant: EtcdTenant { id, ..EtcdTenant::default() },
            revision: reported,
        });
        backlog.on_list(&mut header, ts, all.collect());
        backlog.update_checkpoints(&mut header);
        (std::iter::from_fn(|| backlog.next_task(&header)).count(), header.etcd_ts)
    };
    let rounds = [list(1, Some(5)), list(2, None), list(3, Some(5)), list(4, Some(6))];
    assert_eq!(rounds, [(0, 1), (0, 1), (0, 3), (16, 3)]);
}

fn ts_at(second: u64) -> u64 {
    Ts::compose(1_000 * second, 0).get()
}

/// Lists the tenants `ids`, which all have unrecorded changes.
fn list_changed(
    backlog: &mut TenantBacklog,
    header: &mut SegmentHeader,
    second: u64,
    ids: std::ops::Range<u32>,
) {
    let listing = ids.map(|id| ReportedTenant {
        tenant: EtcdTenant { id, name: format!("t{id}"), ..EtcdTenant::default() },
        revision: Some(9),
    });
    backlog.on_list(header, ts_at(second), listing.collect());
    backlog.update_checkpoints(header);
}

#[test]
fn lagging_tenants_are_named_and_do_not_hold_back_the_checkpoint() {
    let mut backlog = TenantBacklog::default();
    let mut header =
        SegmentHeader { ts: u64::MAX, raw_ts: u64::MAX, etcd_ts: ts_at(100), ..Default::default() };
    list_changed(&mut backlog, &mut header, 103, 0..10_000);
    assert_eq!((header.checkpoint(), header.lagging_tenants().len()), (ts_at(100), 0));

    // The lag outlasts a restart of the recorder.
    list_changed(&mut TenantBacklog::default(), &mut header, 170, 0..10_000);
    assert_eq!((header.checkpoint(), header.etcd_ts), (ts_at(170), ts_at(100)));

    let mut status = LogStatus::default();
    header.update_status(&mut status);
    let description = status.describe_lagging_tenants().unwrap();
    assert!(description.starts_with("t0 by 70 s, ") && description.ends_with("and 9990 more"));
}

#[test]
fn a_tenant_that_has_read_little_overtakes_those_that_have_read_much() {
    let mut backlog = TenantBacklog::default();
    let mut header = SegmentHeader::default();
    list_changed(&mut backlog, &mut header, 1, 0..16);
    while backlog.next_task(&header).is_some() {}
    for id in 0..16 {
        backlog.on_done(&mut header, id, 4 << 20, Some(TenantOutcome::Paged(Pages::default())));
    }

    list_changed(&mut backlog, &mut header, 2, 0..17);
    assert_eq!(backlog.next_task(&header).unwrap().0, 16);
}

#[test]
fn a_tenant_waits_for_its_next_export_in_proportion_to_the_last() {
    let mut header = SegmentHeader::default();
    let mut is_exported = |second| {
        let mut backlog = TenantBacklog::default();
        list_changed(&mut backlog, &mut header, second, 0..1);
        backlog.next_task(&header).unwrap();
        backlog.on_done(&mut header, 0, 0, Some(TenantOutcome::NeedsExport));

        let is_exported = matches!(backlog.next_task(&header), Some((0, TenantTask::Export)));
        if is_exported {
            backlog.on_done(&mut header, 0, 300 << 20, None);
        }
        is_exported
    };
    assert_eq!([1, 2, 300, 301].map(&mut is_exported), [true, false, false, true]);
}

#[test]
fn verification_names_the_tenants_whose_changes_a_store_would_refuse() {
    let repository = Repository::in_memory();
    let change = |version, lease| {
        let key = "key".into();
        let kv = KeyValue {
            key,
            create_revision: 2,
            mod_revision: 2,
            version,
            lease,
            value: Bytes::new(),
        };
        Load { changes: vec![kv], ..Load::default() }
    };
    let pages = |load: Load| {
        let file = block_on(write_part(&repository, 1, load.encode_to_vec().into())).unwrap();
        let parts = [EtcdPart { digest: Bytes::new(), file }];
        TenantChange::Pages(serde_json::json!(parts).to_string().into())
    };

    let changes = [
        ("good", TenantChange::Revisions(change(1, 0))),
        ("good", pages(change(1, 0))),
        ("lease", pages(change(1, 7))),
        ("version", TenantChange::Revisions(change(i64::MAX, 0))),
    ];
    let entries = changes.map(|(name, change)| {
        let tenant = TenantEntry { name: name.into(), change: Some(change), ..Default::default() };
        SegmentEntry { tenant: Some(tenant.into()), ..SegmentEntry::default() }
    });
    let mut header = header(1);
    let settings = serde_json::json!({ "trusted_ca": "no certificate" });
    header.tenants.insert(1, TenantProgress { name: "ca".into(), settings, ..Default::default() });
    block_on(repository.append_segment(&header, entries.into())).unwrap();

    let mut checker = LoadChecker::default();
    let meter = ProgressMeter::silent();
    block_on(repository.verify_log(0, &[], &mut checker, &mut Vec::new(), &meter)).unwrap();
    assert_eq!(checker.failures.0.into_keys().collect::<Vec<_>>(), ["ca", "lease", "version"]);
}

#[test]
fn a_tenant_takes_only_the_revisions_that_continue_it() {
    let tenant = EtcdTenant { id: 2, revision: 5, ..EtcdTenant::default() };
    let mut filter = TenantFilter::new(&[tenant], Some(8));

    let mut admit = |id, previous, revision| {
        let kv = |mod_revision| KeyValue { mod_revision, ..KeyValue::default() };
        let load = Load { changes: (previous + 1..=revision).map(kv).collect(), ..Load::default() };
        let change = Some(TenantChange::Revisions(load));
        let entry = TenantEntry { id, name: String::new(), previous, revision, change };
        let TenantChange::Revisions(load) = filter.admit(entry)?.change? else { return None };
        Some(load.changes.iter().map(|kv| kv.mod_revision).collect::<Vec<_>>())
    };

    let admitted = [admit(1, 5, 6), admit(2, 6, 7), admit(2, 3, 6), admit(2, 6, 9)];
    assert_eq!(admitted, [None, None, Some(vec![6]), Some(vec![7, 8])]);
    assert_eq!(admit(3, 0, 2), Some(vec![1, 2]), "a later tenant has taken the name");
}

#[test]
fn a_restore_to_a_revision_takes_no_later_users() {
    let admit = |key_revision| {
        let tenant = EtcdTenant { id: 2, revision: 5, ..EtcdTenant::default() };
        let mut filter = TenantFilter::new(&[tenant], Some(8));
        let auth = Some(AuthStore { key_revision, ..AuthStore::default() });
        let change = Some(TenantChange::Revisions(Load { auth, ..Load::default() }));
        let entry = TenantEntry { id: 2, name: String::new(), previous: 5, revision: 9, change };
        let TenantChange::Revisions(load) = filter.admit(entry)?.change? else { return None };
        Some((load.auth.is_some(), filter.auth_incomplete_from))
    };
    assert_eq!(admit(8), Some((true, None)));
    assert_eq!(admit(9), Some((false, Some(5))));
}

#[test]
fn an_export_that_passes_the_restored_revision_may_hide_changes_of_users() {
    let admit = |previous, revision| {
        let tenant = EtcdTenant { id: 2, revision: 8, ..EtcdTenant::default() };
        let mut filter = TenantFilter::new(&[tenant], Some(8));
        let change = Some(TenantChange::Export(Bytes::new()));
        let entry = TenantEntry { id: 2, name: String::new(), previous, revision, change };
        (filter.admit(entry).is_some(), filter.auth_incomplete_from)
    };

    assert_eq!(admit(5, 8), (true, None));
    assert_eq!(admit(8, 12), (false, Some(8)));
    assert_eq!(admit(0, 12), (false, Some(8)), "the log begins with the export");
    assert_eq!(admit(9, 12), (false, None), "an earlier entry has passed the revision");
}
