//! Tests that need no cluster: the example in the crate's header, corruption, expiry and JSON Lines. The simulator and
//! `tests/tests/processes/backup/mod.rs` back up real clusters.

use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use pollster::block_on;
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;

use crate::draft::Draft;
use crate::expire::{ExpireReport, expire};
use crate::export::{ExportOutput, ExportTask, PieceHistory};
use crate::manifest::{ClusterMetadata, DataFile, Piece, first_gap_or_overlap};
use crate::moment::first_backup_since;
use crate::pin::Pin;
use crate::target::Pair;
use crate::verify::{verify, verify_incrementally};
use crate::{Manifest, Moment, ProgressMeter, Repository, json_lines};

/// Writes a file of versions such as `a@15=2`. Without a value, it is a delete.
fn file(repository: &Repository, ts: u64, versions: &'static str) -> DataFile {
    let record = |version: &'static str| {
        let (key, rest) = version.split_once('@').expect("it has a timestamp");
        let (commit_ts, value) = rest.split_once('=').expect("it has a value, or none");
        let commit_ts = commit_ts.parse().expect("a number");
        let is_delete = value.is_empty();
        Record { key: key.into(), value: value.into(), commit_ts, is_delete, expires_at: 0 }
    };
    block_on(repository.write_records(ts, versions.split(' ').map(record).collect()))
        .expect("in memory")
}

fn piece(
    space: Space,
    range: (&'static str, &'static str),
    ts: u64,
    file: DataFile,
    pairs: u64,
) -> Piece {
    let start = range.0.into();
    let end = range.1.into();
    let layers = vec![vec![file]];
    Piece { space, start, end, from: ts, until: ts, pairs, hash: 0, layers, spans: Vec::new() }
}

/// Returns `piece` at `until`, with one more layer if there are files.
fn updated(piece: &Piece, until: u64, files: Vec<DataFile>, pairs: u64) -> Piece {
    let layers = piece.layers.iter().cloned().chain(Some(files).filter(|files| !files.is_empty()));
    Piece { until, pairs, layers: layers.collect(), ..piece.clone() }
}

fn publish(
    repository: &Repository,
    mut draft: Draft,
    ts: u64,
    pieces: Vec<(Piece, PieceHistory)>,
) -> Manifest {
    for (piece, history) in pieces {
        draft.record(ExportOutput { pieces: vec![piece], history, gaps: Vec::new() })
    }
    let metadata = ClusterMetadata {
        keyspaces: [("DEFAULT".to_string(), 0)].into(),
        ..ClusterMetadata::default()
    };
    let manifest = draft.finish(ts, metadata);
    block_on(repository.publish(&manifest)).expect("the number is free");
    manifest
}

/// The three backups of the header. The raw pair `r` changes before the last.
fn example() -> Repository {
    let repository = &Repository::in_memory();
    let txn = Space::Transactional;
    let raw = Space::Raw;
    let a = piece(txn, ("", "m"), 10, file(repository, 10, "a@5=1 b@5=1"), 2);
    let m = piece(txn, ("m", ""), 10, file(repository, 10, "m@7=1"), 1);
    let r = piece(raw, ("", ""), 10, file(repository, 10, "r@0=1"), 1);
    let kept = |pieces: [&Piece; 3]| pieces.map(|piece| (piece.clone(), PieceHistory::Kept)).into();
    let first = publish(repository, Draft::empty(1, 7, false), 10, kept([&a, &m, &r]));

    // The versions of a key may be spread over the files of a layer.
    let a = updated(
        &a,
        20,
        vec![file(repository, 20, "a@18=3"), file(repository, 20, "a@15=2 b@16=")],
        1,
    );
    let m = updated(&m, 20, Vec::new(), 1);
    let r = updated(&r, 20, Vec::new(), 1);
    let second = publish(repository, Draft::from_previous(first), 20, kept([&a, &m, &r]));

    let old_a = updated(&a, 30, vec![file(repository, 30, "a@27=4 b@24=5")], 2);
    let pieces = vec![
        (
            piece(txn, ("", "m"), 30, file(repository, 30, "a@27=4 b@24=5 c@1=6"), 3),
            PieceHistory::Retired(vec![old_a]),
        ),
        (updated(&m, 30, vec![file(repository, 30, "n@26=1")], 2), PieceHistory::Kept),
        (
            piece(raw, ("", ""), 30, file(repository, 30, "r@0=2"), 1),
            PieceHistory::Retired(vec![updated(&r, 30, vec![], 1)]),
        ),
    ];
    publish(repository, Draft::from_previous(second), 30, pieces);
    repository.clone()
}

/// Returns the pairs at `ts` as `a=1 b=2`, or the error.
fn pairs_at(repository: &Repository, ts: u64) -> String {
    let read = async {
        let Some(manifest) = first_backup_since(repository, ts).await? else {
            return Ok("too late".into());
        };

        let moment = Moment::new(repository, &manifest, ts)?;
        let mut pairs = Vec::new();
        for piece in &moment.pieces {
            let text = |record: Record| {
                format!("{}={}", record.key.escape_ascii(), record.value.escape_ascii())
            };
            let take = async |records: Vec<Record>| {
                pairs.extend(records.into_iter().map(text));
                Ok(())
            };
            moment.read(piece, take).await?;
        }

        pairs.sort();
        Ok::<_, crate::Error>(pairs.join(" "))
    };

    block_on(read).unwrap_or_else(|error| error.to_string())
}

#[test]
fn every_moment_since_the_first_backup_can_be_read() {
    let repository = example();
    for (ts, pairs) in [
        (9, "backup 1 does not hold timestamp 9"),
        (10, "a=1 b=1 m=1 r=1"),
        (15, "a=2 b=1 m=1 r=1"),
        (17, "a=2 m=1 r=1"),
        (20, "a=3 m=1 r=1"),
        (25, "a=3 b=5 m=1 r=1"),
        (29, "a=4 b=5 m=1 n=1 r=1"),
        (30, "a=4 b=5 c=6 m=1 n=1 r=2"),
        (31, "too late"),
    ] {
        assert_eq!(pairs_at(&repository, ts), pairs, "at {ts}");
    }
}

#[test]
fn any_flipped_byte_is_found_and_its_file_named() {
    let repository = example();
    let files =
        block_on(repository.data_files()).unwrap().into_keys().map(|name| format!("data/{name}"));

    for name in files.chain((1..=3).map(|number| format!("backups/00000{number}"))) {
        let store = &repository.store;
        let path = name.as_str().into();
        let whole = block_on(async { store.get(&path).await?.bytes().await }).unwrap();

        for offset in (0..whole.len()).step_by(whole.len().div_ceil(40)).chain([whole.len() - 1]) {
            let mut flipped = whole.to_vec();
            flipped[offset] ^= 1;
            block_on(store.put(&path, flipped.into())).unwrap();

            let corrupted =
                block_on(verify(&repository, None, &ProgressMeter::silent())).unwrap().corrupted;
            assert_eq!(corrupted_files(&corrupted), [format!("memory/{name}")]);
        }

        block_on(store.put(&path, whole.into())).unwrap();
    }

    let verified = block_on(verify(&repository, None, &ProgressMeter::silent())).unwrap();
    assert_eq!((verified.backups, verified.files, verified.corrupted.len()), (3, 9, 0));

    assert!(block_on(verify(&Repository::in_memory(), None, &ProgressMeter::silent())).is_err());
}

#[test]
fn expiry_deletes_only_what_no_later_backup_needs() {
    let repository = example();
    let _interrupted = file(&repository, 25, "x@1=1");
    let under_way = file(&repository, 35, "y@1=1");
    let expired = |ts| block_on(expire(&repository, ts, 1)).unwrap();

    assert_eq!(
        expired(15),
        ExpireReport { backups: 1, files: 0, oldest: 2, has_kept_pinned: false }
    );
    assert_eq!(pairs_at(&repository, 15), "a=2 b=1 m=1 r=1");

    assert_eq!(
        expired(99),
        ExpireReport { backups: 1, files: 1, oldest: 3, has_kept_pinned: false },
        "the newest stays"
    );
    assert_eq!(pairs_at(&repository, 25), "a=3 b=5 m=1 r=1");
    assert!(block_on(repository.read_records(&under_way)).is_ok());
}

#[test]
fn a_pin_keeps_its_backup_until_it_is_removed() {
    let repository = example();
    let expire_all = || block_on(expire(&repository, 99, 1)).unwrap();
    let [slow, fast] = ["slow", "fast"].map(|reader| Pin::new(&repository, reader.to_string()));

    // The moment 15 lies between the first two backups, and needs both.
    block_on(slow.set(15));
    block_on(fast.set(20));
    assert_eq!(
        expire_all(),
        ExpireReport { backups: 0, files: 0, oldest: 1, has_kept_pinned: true }
    );
    assert!(!block_on(repository.has_expired(1)).unwrap());

    block_on(slow.set(30));
    assert_eq!(expire_all().oldest, 2);
    assert_eq!(pairs_at(&repository, 15), "a=2 b=1 m=1 r=1");
    assert!(block_on(repository.has_expired(1)).unwrap());

    block_on(fast.remove());
    assert_eq!(
        expire_all(),
        ExpireReport { backups: 1, files: 0, oldest: 3, has_kept_pinned: false }
    );
}

#[test]
fn a_pin_that_is_not_renewed_for_a_day_is_deleted() {
    let repository = example();
    block_on(Pin::new(&repository, "abandoned".to_string()).set(10));
    let now_ms = block_on(repository.published_ms(3)).unwrap().unwrap();
    let pinned_after =
        |hours: i64| block_on(repository.oldest_pinned_ts(now_ms + hours * 3_600_000)).unwrap();

    assert_eq!([pinned_after(23), pinned_after(25), pinned_after(0)], [Some(10), None, None]);
}

#[test]
fn a_lost_manifest_takes_no_other_backup_with_it() {
    let repository = example();
    block_on(repository.delete_manifest(2)).unwrap();
    assert_eq!(
        block_on(expire(&repository, 5, 1)).unwrap(),
        ExpireReport { backups: 0, files: 0, oldest: 1, has_kept_pinned: false }
    );
    assert_eq!(pairs_at(&repository, 10), "a=1 b=1 m=1 r=1");
}

#[test]
fn a_slow_backup_cannot_take_a_number_that_has_expired() {
    let repository = example();
    let second = block_on(repository.require_manifest(Some(2))).unwrap();
    block_on(expire(&repository, 30, 1)).unwrap();
    let refused = block_on(repository.publish(&second)).unwrap_err();
    assert_eq!(refused.to_string(), "another backup to memory finished first");
}

#[test]
fn only_one_of_two_concurrent_backups_is_completed() {
    let repository = example();
    let third = block_on(repository.require_manifest(None)).unwrap();
    block_on(repository.publish(&third)).expect("the same write may arrive twice");
    let refused = block_on(repository.publish(&Manifest { ts: 31, ..third })).unwrap_err();
    assert_eq!(refused.to_string(), "another backup to memory finished first");
}

#[test]
fn a_draft_updates_its_pieces_and_reads_the_gaps_between_them() {
    let middle = Piece { start: "d".into(), end: "m".into(), ..Piece::default() };
    let draft = Draft::from_unfinished(Manifest { pieces: vec![middle], ..Manifest::default() });
    let boundaries = ["", "b", "d", "f", "m", "t"].map(Bytes::from);
    let tasks = draft.tasks(Space::Transactional, &boundaries).into_iter().map(|task| match task {
        ExportTask::Read(_, start, end) => {
            format!("{}..{}", start.escape_ascii(), end.escape_ascii())
        }
        ExportTask::Update(_) => "update".to_string(),
    });
    assert_eq!(tasks.collect::<Vec<_>>(), ["..b", "b..d", "update", "m..t", "t.."]);
}

/// Regression test: an incremental backup asked all regions of an empty range one after the other.
#[test]
fn empty_pieces_are_read_in_parallel_and_merged_again() {
    let repository = &Repository::in_memory();
    let space = Space::Transactional;
    let filled = piece(space, ("", "d"), 10, file(repository, 10, "a@5=1"), 1);
    let empty = Piece { space, start: "d".into(), from: 10, until: 10, ..Piece::default() };
    let pieces = vec![filled, empty];
    let mut draft =
        Draft::from_unfinished(Manifest { pieces: pieces.clone(), ..Manifest::default() });
    block_on(draft.save(repository, 1, Default::default())).unwrap();

    draft.divide_empty_pieces(&["", "b", "d", "f", "m"].map(Bytes::from));
    let tasks = draft.tasks(space, &[]);
    let starts: Vec<_> =
        tasks.iter().map(|task| task.bounds().start.escape_ascii().to_string()).collect();
    assert_eq!(starts, ["", "d", "f", "m"]);

    block_on(draft.save(repository, 1, Default::default())).unwrap();
    let saved = block_on(repository.load_unfinished()).unwrap().unwrap();
    assert_eq!(saved.pieces, draft.to_manifest().pieces, "a resumed backup has the parts");

    assert_eq!(draft.finish(10, ClusterMetadata::default()).pieces, pieces);
}

#[test]
fn gaps_and_overlaps_between_ranges_are_found() {
    let gap_or_overlap = |ranges: &[(&'static str, &'static str)]| {
        first_gap_or_overlap(
            ranges.iter().map(|(start, end)| KeyBounds::new(start.as_bytes(), end.as_bytes())),
        )
    };
    assert_eq!(gap_or_overlap(&[("", "c"), ("c", "")]), None);
    assert_eq!(gap_or_overlap(&[]), Some(&b""[..]));
    assert_eq!(gap_or_overlap(&[("", "c")]), Some(&b"c"[..]));
    assert_eq!(gap_or_overlap(&[("", "c"), ("d", "")]), Some(&b"c"[..]));
    assert_eq!(gap_or_overlap(&[("", "c"), ("b", "")]), Some(&b"b"[..]));
    assert_eq!(gap_or_overlap(&[("", ""), ("b", "")]), Some(&b"b"[..]));
}

#[test]
fn json_lines_match_the_examples_in_the_module_header() {
    let shown = include_str!("json_lines.rs").lines().filter_map(|line| line.strip_prefix("//! {"));
    let pairs = [
        Pair {
            space: Space::Transactional,
            key: "alice".into(),
            value: "70".into(),
            expires_at: 0,
        },
        Pair {
            space: Space::Raw,
            key: "session".into(),
            value: vec![0xff, 0].into(),
            expires_at: 1_798_761_600,
        },
    ];
    assert_eq!(shown.clone().count(), 2);

    for (line, pair) in shown.map(|rest| format!("{{{rest}")).zip(pairs) {
        assert_eq!(json_lines::decode_line(&line).unwrap(), pair);
        assert_eq!(json_lines::encode_line(&pair), line);
    }

    let refused = json_lines::decode_line(r#"{"kind":"raw","key":"k"}"#).unwrap_err();
    assert_eq!(refused.to_string(), "it must have either value or value_base64");
}

#[test]
fn a_location_with_a_secret_is_refused_without_showing_it() {
    for location in ["s3://key:secret@bucket/path", "s3://bucket/path?secret-access-key=secret"] {
        let refused = Repository::open(location).err().expect("it would be stored").to_string();
        assert!(refused.contains("AWS_ACCESS_KEY_ID") && !refused.contains("secret"), "{refused}");
    }
}

#[test]
fn a_missing_file_is_found_at_once_and_a_corrupt_one_in_its_turn() {
    let repository = &Repository::in_memory();
    let mut files =
        ["a@1=1", "b@1=1", "c@1=1", "d@1=1"].map(|versions| file(repository, 10, versions));
    files.sort();

    // Corrupt the third file, and delete the fourth.
    let zeros = vec![0; files[2].stored_bytes as usize];
    block_on(repository.store.put(&format!("data/{}", files[2].name).into(), zeros.into()))
        .unwrap();
    block_on(repository.delete_data_file(&files[3].name)).unwrap();

    let mut verified_to = String::new();
    let found = [(); 7].map(|()| {
        block_on(verify_incrementally(
            repository,
            files.iter().collect(),
            None,
            4,
            &mut verified_to,
            &ProgressMeter::silent(),
        ))
        .unwrap()
        .len()
    });
    assert_eq!(found, [1, 1, 2, 1, 1, 1, 2]);
}

#[test]
fn expiry_keeps_a_number_of_backups_whatever_their_times() {
    assert_eq!(
        [9, 3, 2, 0].map(|count| block_on(expire(&example(), u64::MAX, count)).unwrap().oldest),
        [1, 1, 2, 3]
    );
}

/// Regression test: a file of five bytes with a valid checksum made a restore allocate 4 GiB.
#[test]
fn a_data_file_cannot_claim_more_than_it_could_hold() {
    let repository = Repository::in_memory();
    let zeros = vec![Record { value: vec![0; 4 << 20].into(), ..Default::default() }];
    let densest = block_on(repository.write_records(1, zeros.clone())).unwrap();
    assert!(block_on(repository.read_records(&densest)).unwrap() == zeros);

    let content = vec![0xff, 0xff, 0xff, 0xff, 0];
    let name = format!("1-{}", crate::encryption::sha256(&content));
    block_on(repository.store.put(&format!("data/{name}").into(), content.into())).unwrap();
    let refusal =
        block_on(repository.read_records(&DataFile { name, ..densest })).unwrap_err().to_string();
    assert!(refusal.contains("too short for the 4294967295 bytes"), "{refusal}");
}

#[test]
fn progress_is_saved_in_increments_and_stale_ones_are_ignored() {
    let repository = &Repository::in_memory();
    let mut draft = Draft::empty(1, 7, false);

    let save = |draft: &mut Draft, run, until| {
        let piece = Piece { until, ..Piece::default() };
        draft.record(ExportOutput {
            pieces: vec![piece.clone()],
            history: PieceHistory::Retired(vec![piece]),
            gaps: Vec::new(),
        });
        block_on(draft.save(repository, run, Default::default())).unwrap();

        let saved = block_on(repository.load_unfinished()).unwrap().unwrap();
        assert_eq!(Draft::from_unfinished(saved.clone()).to_manifest(), draft.to_manifest());
        saved.saves
    };

    assert_eq!(
        [10, 20, 30].map(|until| save(&mut draft, 1, until)),
        [1, 1, 3],
        "the second is an increment"
    );

    save(&mut Draft::empty(1, 7, false), 2, 40);
}

/// Regression test: a backup that took over a day counted as a stall, so no later backup could be incremental.
#[test]
fn the_duration_of_a_backup_does_not_count_as_a_stall() {
    let hour = |hours: u64| Ts::compose(hours * 3_600_000, 0);
    let pieces = vec![Piece { until: hour(1).get(), ..Piece::default() }];
    let slow =
        Manifest { ts: hour(1).get(), progress_ts: hour(30).get(), pieces, ..Manifest::default() };
    assert_eq!(Draft::from_previous(slow).stalled_for(hour(31)).as_secs(), 3_600);
}

#[test]
fn the_list_of_corrupted_files_keeps_its_stored_name() {
    let manifest: Manifest = serde_json::from_str(r#"{"damaged": ["a"]}"#).unwrap();
    assert_eq!(manifest.corrupted, ["a"]);
    assert_eq!(serde_json::json!(manifest)["damaged"][0], "a");
}

#[test]
fn verify_names_a_lost_manifest_but_no_expired_one() {
    let findings = |repository: &Repository| -> Vec<String> {
        let verified = block_on(verify(repository, None, &ProgressMeter::silent())).unwrap();
        corrupted_files(&verified.corrupted)
    };
    for number in [1, 2] {
        let repository = example();
        block_on(repository.delete_manifest(number)).unwrap();
        assert_eq!(findings(&repository), [format!("memory/backups/00000{number}")]);
    }

    let repository = example();
    block_on(expire(&repository, 30, 1)).unwrap();
    assert!(findings(&repository).is_empty());
}

#[test]
fn nothing_expires_while_the_newest_backup_is_damaged() {
    let repository = example();
    let newest = block_on(repository.require_manifest(None)).unwrap();
    let file = newest.files().find(|file| DataFile::written_at(&file.name) == Some(30)).unwrap();

    let same_size = vec![0; file.stored_bytes as usize];
    block_on(repository.store.put(&format!("data/{}", file.name).into(), same_size.into()))
        .unwrap();
    let meter = ProgressMeter::silent();
    let by_hand = block_on(crate::expire::verify_and_expire(
        &repository,
        std::time::Duration::ZERO,
        1,
        &meter,
    ));
    block_on(repository.delete_data_file(&file.name)).unwrap();
    let scheduled = block_on(expire(&repository, 30, 1));

    for refused in [by_hand, scheduled] {
        assert!(refused.unwrap_err().to_string().contains("Nothing was deleted"));
    }
    assert_eq!(pairs_at(&repository, 10), "a=1 b=1 m=1 r=1");
}

/// Returns the files that these errors report as corrupted.
fn corrupted_files(errors: &[crate::Error]) -> Vec<String> {
    let file_of = |error: &crate::Error| match error {
        crate::Error::Corrupted { file, .. } => file.clone(),
        other => panic!("expected corruption: {other}"),
    };
    errors.iter().map(file_of).collect()
}
