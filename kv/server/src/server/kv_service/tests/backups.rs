//! Tests the calls of a backup: what a cut holds and shows, and how exports divide versions into pages.

use futures_util::FutureExt as _;
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::backuppb::{CutRequest, CutResponse, ExportRequest, ExportResponse, Space};
use skerry_raftstore::engine::{Durability, Engine as _};
use skerry_storage::mvcc::{Changes, Key, Lock, LockKind, RecordKind, WriteRecord};
use skerry_storage::raw::cut::{HOLD_TIMEOUT, HOLD_TIMEOUT_MAX};

use super::*;

async fn step(world: &World, step: Step) -> CutResponse {
    let request =
        CutRequest { context: context(), cut: 7, step: step.into(), extra_hold_millis: 0 };
    world.service.cut(Request::new(request)).await.expect("a reply").into_inner()
}

async fn export(world: &World, request: ExportRequest) -> ExportResponse {
    let request = Request::new(ExportRequest { context: context(), ..request });
    world.service.export(request).await.expect("a reply").into_inner()
}

fn export_of_cut() -> ExportRequest {
    ExportRequest { space: Space::Raw.into(), cut: 7, ..Default::default() }
}

/// Returns `a@10=1` for each record, with the length of a long value.
fn shown(page: &ExportResponse) -> Vec<String> {
    let records = page.records.iter().map(|record| {
        let value = match record.value.len() {
            _ if record.is_delete => "deleted".to_string(),
            0..10 => record.value.escape_ascii().to_string(),
            length => format!("{length} bytes"),
        };
        format!("{}@{}={value}", record.key.escape_ascii(), record.commit_ts)
    });
    records.collect()
}

/// Stores versions of key, commit timestamp and value. An empty value is a delete.
fn commit(world: &World, versions: &[(&str, u64, &str)]) {
    let mut changes = Changes::new();
    for (key, commit_ts, value) in versions {
        let key = Key::from_user_key(key.as_bytes());
        let start_ts = Ts::from(commit_ts - 1);
        let write = if value.is_empty() {
            WriteRecord::new(RecordKind::Delete, start_ts, None)
        } else {
            let short = changes.inline_or_put_value(&key, start_ts, value.to_string().into());
            WriteRecord::new(RecordKind::Put, start_ts, short)
        };
        changes.put_record(&key, Ts::from(*commit_ts), &write);
    }
    store(world, changes);
}

fn store(world: &World, changes: Changes) {
    world.engine.write(changes.into_batch(), Durability::Buffered).expect("in memory");
}

/// Regression: after a node was wiped, every backup failed until no region listed its old store any more.
#[tokio::test]
async fn a_step_for_an_earlier_store_at_this_address_is_not_taken() {
    let world = World::new();
    step(&world, Step::Prepare).await;
    let request = CutRequest {
        context: other_store_context(),
        cut: 7,
        step: Step::Hold.into(),
        extra_hold_millis: 0,
    };
    let reply = world.service.cut(Request::new(request)).await.expect("a reply").into_inner();
    assert!(reply.region_error.is_some_and(|error| error.store_not_match.is_some()));
    assert_eq!(step(&world, Step::Hold).await, CutResponse::default());
}

#[tokio::test]
async fn a_write_waits_for_a_cut_and_is_not_in_it() {
    let mut world = World::new();
    world.put("a", "before").await;
    assert_eq!(step(&world, Step::Prepare).await.regions.len(), 2);
    assert_eq!(step(&world, Step::Hold).await, CutResponse::default());
    let service = world.service.clone();
    let mut held = std::pin::pin!(service.raw_put(put("a", "after")));
    assert!(held.as_mut().now_or_never().is_none());
    assert!(!world.writer.flush(), "it has not reached the storage");

    assert_eq!(step(&world, Step::Pin).await.regions.len(), 2);
    assert_eq!(world.write(held).await, RawPutResponse::default());
    assert_eq!(shown(&export(&world, export_of_cut()).await), ["a@0=before"]);
    step(&world, Step::Release).await;
    let refused = export(&world, export_of_cut()).await.error.expect("the views are gone");
    assert!(refused.abort.contains("no such cut"), "{refused:?}");
}

/// A proxy that was frozen delivers a step after the views are pinned. Before that, [`HOLD_TIMEOUT`] ends a late hold.
#[tokio::test]
async fn a_late_step_holds_no_write_and_brings_none_into_the_cut() {
    for late in [Step::Prepare, Step::Hold, Step::Pin, Step::Keep, Step::Release] {
        let mut world = World::new();
        world.put("a", "before").await;

        for timely in [Step::Prepare, Step::Hold, Step::Pin] {
            step(&world, timely).await;
        }
        world.put("a", "after").await;
        step(&world, late).await;
        assert!(world.raw.cuts().wait_for_release().is_none(), "{late:?}");
        step(&world, Step::Pin).await;
        let page = export(&world, export_of_cut()).await;
        match late {
            Step::Prepare | Step::Release => assert!(page.error.is_some(), "{late:?}"),
            _ => assert_eq!(shown(&page), ["a@0=before"], "{late:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_has_waited_too_long_goes_on_and_spoils_the_cut() {
    let mut world = World::new();
    step(&world, Step::Prepare).await;
    step(&world, Step::Hold).await;
    let service = world.service.clone();
    let mut held = std::pin::pin!(service.raw_put(put("a", "after")));
    assert!(held.as_mut().now_or_never().is_none());
    tokio::time::sleep(2 * HOLD_TIMEOUT).await;
    assert_eq!(world.write(held).await, RawPutResponse::default());
    assert!(step(&world, Step::Pin).await.error.contains("no such cut"));
    world.put("b", "no longer held").await;
}

#[tokio::test(start_paused = true)]
async fn a_distant_backup_may_hold_writes_longer_but_not_without_limit() {
    let mut world = World::new();
    step(&world, Step::Prepare).await;
    let hold = CutRequest {
        context: context(),
        cut: 7,
        step: Step::Hold.into(),
        extra_hold_millis: u32::MAX,
    };
    world.service.cut(Request::new(hold)).await.unwrap();

    let service = world.service.clone();
    let mut held = std::pin::pin!(service.raw_put(put("a", "after")));
    assert!(tokio::time::timeout(4 * HOLD_TIMEOUT, held.as_mut()).await.is_err());
    assert_eq!(service.handlers.raw.cuts().hold_timeout(), HOLD_TIMEOUT_MAX);

    tokio::time::sleep(HOLD_TIMEOUT_MAX).await;
    assert_eq!(world.write(held).await, RawPutResponse::default());
}

#[tokio::test]
async fn an_incremental_export_has_all_new_versions_and_notices_a_changed_past() {
    let world = World::new();
    commit(&world, &[("a", 5, "1"), ("a", 15, "2"), ("a", 18, ""), ("b", 5, "1"), ("b", 25, "2")]);
    let full = export(&world, ExportRequest { ts: 10, ..Default::default() }).await;
    assert_eq!(shown(&full), ["a@5=1", "b@5=1"]);
    let since = ExportRequest { ts: 20, since_ts: 10, ..Default::default() };
    let changes = export(&world, since.clone()).await;
    assert_eq!(shown(&changes), ["a@18=deleted", "a@15=2"]);
    assert_eq!((changes.sum_since, changes.sum.map(|sum| sum.pairs)), (full.sum, Some(1)));

    let mut deletion = Changes::new();
    deletion.delete_record(&Key::from_user_key(b"b"), 5.into());
    store(&world, deletion);
    assert_ne!(export(&world, since.clone()).await.sum_since, full.sum);

    let mut lock = Changes::new();
    lock.put_lock(
        &Key::from_user_key(b"c"),
        &Lock::new(LockKind::Delete, "c".into(), Ts::from(19), 0),
    );
    store(&world, lock);
    let blocked = export(&world, since).await;
    assert_eq!((blocked.locks.len(), blocked.records.len()), (1, 0));
}

#[tokio::test]
async fn the_history_of_one_key_may_span_pages() {
    let world = World::new();
    let long = "v".repeat(600_000);
    commit(
        &world,
        &[("a", 5, "1"), ("a", 12, &long), ("a", 14, &long), ("a", 16, &long), ("b", 13, "1")],
    );
    let request = ExportRequest { ts: 20, since_ts: 10, ..Default::default() };

    let first = export(&world, request.clone()).await;
    assert_eq!(shown(&first), ["a@16=600000 bytes", "a@14=600000 bytes"]);

    let rest = ExportRequest { start: first.next.clone(), resume_ts: first.resume_ts, ..request };
    let second = export(&world, rest).await;
    assert_eq!(shown(&second), ["a@12=600000 bytes", "b@13=1"]);

    let pairs =
        |page: &ExportResponse| [page.sum, page.sum_since].map(|sum| sum.expect("it is set").pairs);
    assert_eq!((pairs(&first), pairs(&second)), ([1, 0], [1, 1]), "each key counts once");
}

#[tokio::test]
async fn no_cut_is_taken_while_files_are_dropped_and_none_are_dropped_under_a_cut() {
    let world = World::new();
    let dropping = world.raw.cuts().try_block_cuts().expect("there is no cut");
    step(&world, Step::Prepare).await;
    assert_ne!(step(&world, Step::Hold).await, CutResponse::default());
    drop(dropping);
    assert!(world.raw.cuts().try_block_cuts().is_none());
    assert_eq!(step(&world, Step::Hold).await, CutResponse::default());
}

#[tokio::test]
async fn a_range_deletion_waits_while_a_backup_delays_it() {
    let mut world = World::new();
    step(&world, Step::DelayDeletions).await;
    let request = DeleteRangeRequest {
        context: context(),
        start_key: "a".into(),
        end_key: "b".into(),
        ..Default::default()
    };
    let service = world.service.clone();
    assert!(service.kv_delete_range(Request::new(request.clone())).now_or_never().is_none());
    assert!(!world.writer.flush(), "it has not reached the storage");

    step(&world, Step::Release).await;
    let deletion = service.kv_delete_range(Request::new(request));
    assert_eq!(world.write(deletion).await, DeleteRangeResponse::default());
}
