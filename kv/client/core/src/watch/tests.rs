//! Tests of the spans and the sorter, without requests. The simulator runs whole watches.

use skerry_proto::codec::encode_bytes;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::watchpb::change::Kind;
use skerry_proto::watchpb::{self, DeletionsResponse, Position, RegionState, RegionsResponse};

use super::*;

const STORE: StoreId = StoreId::new(1);

fn state(region_id: u64, version: u64, start: &'static str, end: &'static str) -> RegionState {
    let position = Some(Position { region_id, version, index: 5, offset: 0 });
    RegionState {
        start: start.into(),
        end: end.into(),
        position,
        stores: vec![1],
        ..Default::default()
    }
}

/// Returns an incremental response whose sequence number equals its timestamp.
fn response(ts: u64, removed: &[u64], regions: &[RegionState]) -> RegionsResponse {
    let removed = removed.to_vec();
    let regions = regions.to_vec();
    RegionsResponse { session: 1, sequence: ts, ts, removed, regions, ..Default::default() }
}

fn read_all(spans: &mut Spans) -> u64 {
    spans.update(KeyBounds::ALL, |span| {
        span.position = span.leader.as_ref().and_then(|(_, state)| state.position);
    });
    spans.frontier().get()
}

fn one_region() -> Spans {
    let mut spans = Spans::new(KeyBounds::new(b"a", b"z"));
    let first =
        RegionsResponse { is_complete: true, ..response(10, &[], &[state(1, 1, "a", "z")]) };
    assert!(spans.receive(STORE, 0, first), "it may have destroyed a range before");
    assert_eq!([spans.frontier().get(), read_all(&mut spans)], [0, 10]);
    spans
}

#[test]
fn changes_that_come_with_a_poll_count_only_for_a_span_that_has_not_moved() {
    let changes: [fn(&mut Span); 4] = [
        |span| span.position.as_mut().unwrap().index += 1,
        |span| span.is_reading = true,
        |span| span.has_new_leader = true,
        Span::rewind,
    ];
    for change in changes {
        let mut spans = one_region();
        let read = spans.next_reads(STORE).pop().unwrap();
        assert!(!spans.needs_read(STORE, &read));

        let mut written = state(1, 1, "a", "z");
        written.position.as_mut().unwrap().index = 9;
        written.written_index = 9;
        spans.receive(STORE, 10, response(20, &[], &[written]));
        assert!(spans.needs_read(STORE, &read));

        spans.update(KeyBounds::ALL, change);
        assert!(!spans.needs_read(STORE, &read));
    }
}

#[test]
fn the_frontier_waits_for_the_other_half_of_a_split() {
    let mut spans = one_region();
    spans.receive(STORE, 10, response(20, &[1], &[state(1, 2, "m", "z")]));
    assert_eq!(read_all(&mut spans), 10);
    spans.receive(STORE, 20, response(30, &[], &[state(2, 2, "a", "m")]));
    assert_eq!([spans.frontier().get(), read_all(&mut spans)], [10, 30]);
    spans.receive(STORE, 30, response(40, &[1, 2], &[state(1, 4, "a", "z")]));
    assert_eq!((read_all(&mut spans), spans.iter().count(), spans.unsettled().count()), (40, 1, 0));
}

#[test]
fn a_delta_applies_only_on_top_of_its_own_base() {
    let mut spans = one_region();
    assert!(!spans.receive(STORE, 10, response(30, &[], &[])));
    spans.receive(STORE, 10, response(20, &[], &[]));
    spans.receive(STORE, 35, response(40, &[], &[]));
    spans.receive(STORE, 30, RegionsResponse { session: 2, ..response(50, &[], &[]) });
    assert_eq!(spans.frontier().get(), 30);
    spans.receive(STORE, 30, RegionsResponse { is_complete: true, ..response(60, &[], &[]) });
    assert_eq!(spans.frontier().get(), 30, "the store no longer leads the region");
}

#[test]
fn a_position_beyond_the_log_of_a_new_leader_is_not_caught_up() {
    let mut spans = one_region();
    let ahead = Position { region_id: 1, version: 1, index: 9, offset: 0 };
    spans.update(KeyBounds::ALL, |span| span.position = Some(ahead));
    spans.receive(STORE, 10, response(20, &[], &[]));
    assert_eq!(spans.frontier().get(), 20, "it was read from this leader");

    let new_leader = RegionState { term: 7, ..state(1, 1, "a", "z") };
    spans.receive(STORE, 20, response(30, &[], &[new_leader]));
    assert_eq!(spans.frontier().get(), 20);
    assert_eq!(read_all(&mut spans), 30);
}

/// Returns a sorter that begins after timestamp 10, and has memory for four changes.
fn sorter() -> EventSorter {
    sorter_with(|_| {})
}

fn range() -> Cursor {
    Cursor::new(KeyBounds::new(&encode_bytes(b"b"), &encode_bytes(b"d")), None)
}

fn verify(sorter: &mut EventSorter, safe_point: u64, deleted_at: &[u64]) -> Result<()> {
    let deletions = deleted_at.iter().map(|ts| RangeDeletion::new(range().bounds(), *ts)).collect();
    sorter.begin_verifying(Ts::ZERO);
    sorter.end_verifying(Some(DeletionsResponse { deletions, safe_point, ..Default::default() }))
}

fn commit(sorter: &mut EventSorter, keys: &str, ts: u64) {
    for key in keys.bytes() {
        sorter.add(watchpb::Change { key: vec![key].into(), ts, ..Default::default() })
    }
}

/// Advances the sorter and formats its events. An event after which no watch can resume has a question mark.
fn events(sorter: &mut EventSorter, frontier: u64) -> String {
    let rewound = sorter.advance(frontier.into()).into_iter().map(|_| "rewind".to_string());
    let show = |(event, resume): (Event, Option<Ts>)| {
        let (name, ts) = match event {
            Event::Commit { ts, changes } => {
                (changes.iter().map(|change| change.key[0] as char).collect(), ts)
            }
            Event::DeleteRange { ts, .. } => ("delete".to_string(), ts),
            Event::Reload { ts, .. } => ("reload".to_string(), ts),
            Event::Checkpoint(ts) => (String::new(), ts),
        };
        format!("{name}@{}{}", ts.get(), if resume.is_some() { "" } else { "?" })
    };
    sorter.events.drain(..).map(show).chain(rewound).collect::<Vec<_>>().join(" ")
}

#[test]
fn commits_come_once_whole_and_before_a_deletion_with_their_timestamp() {
    let mut sorter = sorter();
    let Cursor { start: key, end: value, .. } = range();

    sorter.add(watchpb::Change {
        kind: Kind::DeleteRange.into(),
        key,
        value,
        ts: 30,
        ..Default::default()
    });
    for (keys, ts) in [("c", 30), ("c", 20), ("bc", 20), ("a", 10)] {
        commit(&mut sorter, keys, ts);
    }

    assert_eq!([25, 40].map(|ts| events(&mut sorter, ts)), ["bc@20 @25", "c@30? delete@30? @40"]);
}

#[test]
fn without_memory_the_newer_commits_are_read_again_but_the_oldest_stays_whole() {
    let mut sorter = sorter();
    for (keys, ts) in [("abc", 30), ("abcdef", 20), ("d", 30)] {
        commit(&mut sorter, keys, ts);
    }
    assert_eq!((events(&mut sorter, 40).as_str(), sorter.bytes), ("abcdef@20 @29 rewind", 0));
}

#[test]
fn after_a_scan_there_is_no_checkpoint_before_the_deletions_that_it_may_have_met() {
    let mut sorter = sorter();
    commit(&mut sorter, "a", 20);
    sorter.mark_unverified(Some(range()));
    assert_eq!(events(&mut sorter, 25), "");
    verify(&mut sorter, 0, &[30]).unwrap();
    assert_eq!([25, 40].map(|ts| events(&mut sorter, ts)), ["a@20?", ""]);
    sorter.on_reload_page(range(), Vec::new());
    assert_eq!(events(&mut sorter, 40), "reload@30?", "the reload is a scan too");
    verify(&mut sorter, 30, &[]).unwrap();
    assert_eq!(events(&mut sorter, 40), "@40");
    assert!(matches!(verify(&mut sorter, 41, &[]), Err(Error::TooOld(_))));
}

#[test]
fn a_commit_below_a_checkpoint_reloads_its_key_unless_a_rollback_has_repeated_it() {
    let mut sorter = sorter();
    events(&mut sorter, 30);
    sorter.add(watchpb::Change { key: "b".into(), ts: 20, may_repeat: true, ..Default::default() });
    assert_eq!(events(&mut sorter, 40), "@40");
    commit(&mut sorter, "b", 20);
    assert_eq!(
        (events(&mut sorter, 50).as_str(), sorter.reload.unwrap().start),
        ("", range().start)
    );
}

fn sorter_with(change: impl FnOnce(&mut WatchOptions)) -> EventSorter {
    let mut options = WatchOptions { buffer_bytes_max: 600, ..WatchOptions::range("a", "z") };
    change(&mut options);
    let mut sorter = EventSorter::new(Arc::new(WatchSubject::new(options, None)), 10.into());
    verify(&mut sorter, 10, &[]).expect("the start is at the safe point");
    sorter
}

/// Delivers the planned reload as one page, which must have these bounds.
fn reload(sorter: &mut EventSorter, start: &[u8], end: &[u8]) {
    let range = sorter.reload.clone().unwrap();
    assert_eq!(range.bounds(), KeyBounds::new(&encode_bytes(start), &encode_bytes(end)));
    sorter.on_reload_page(range, Vec::new());
    verify(sorter, 0, &[]).unwrap();
}

#[test]
fn a_huge_transaction_becomes_a_reload_of_its_keys_between_the_other_commits() {
    let mut sorter = sorter_with(|options| options.commit_bytes_max = 700);
    commit(&mut sorter, "cdefghibm", 30);
    assert_eq!(sorter.bytes, 0);
    commit(&mut sorter, "x", 20);
    commit(&mut sorter, "y", 35);

    assert_eq!(events(&mut sorter, 40), "x@20");
    reload(&mut sorter, b"b", b"m\0");
    assert_eq!(events(&mut sorter, 40), "reload@30? y@35 @40");
}

#[test]
fn a_backlog_that_needs_too_many_scans_becomes_a_reload() {
    let mut sorter = sorter_with(|options| options.rescans_max = 1);
    for ts in 11..30 {
        commit(&mut sorter, "a", ts);
    }
    assert_eq!(events(&mut sorter, 40), "a@11 a@12 @12 rewind");
    for ts in 13..30 {
        commit(&mut sorter, "a", ts);
    }
    assert_eq!(events(&mut sorter, 40), "a@13 a@14 @14 rewind");

    for ts in 15..42 {
        commit(&mut sorter, "a", ts);
    }
    assert_eq!([30, 50].map(|ts| events(&mut sorter, ts)), ["", ""]);
    reload(&mut sorter, b"a", b"z");
    assert_eq!(events(&mut sorter, 50), "reload@40? a@41 @50");
}

#[test]
fn without_any_memory_the_oldest_commit_is_reloaded_and_the_others_are_read_again() {
    let mut sorter = sorter();
    commit(&mut sorter, "bc", 20);
    commit(&mut sorter, "d", 30);
    assert_eq!([(); 3].map(|()| sorter.shrink()), [true, true, false]);

    assert_eq!(events(&mut sorter, 40), "");
    reload(&mut sorter, b"b", b"c\0");
    assert_eq!(events(&mut sorter, 40), "reload@20? @29 rewind");
}

#[test]
fn a_change_that_repeats_with_another_value_is_counted_at_its_new_size() {
    let mut sorter = sorter();
    for value in ["short", "much longer"] {
        sorter.add(watchpb::Change {
            key: "b".into(),
            value: value.into(),
            ts: 20,
            ..Default::default()
        });
    }

    assert_eq!(events(&mut sorter, 30), "b@20 @30");
    assert_eq!(sorter.bytes, 0);
}
