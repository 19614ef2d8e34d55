//! Tests the checker on handwritten histories, good and bad, and against a brute-force checker.

use proptest::prelude::*;

use super::*;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(value: &str) -> Action {
    Action::Put(bytes(value))
}

fn found(value: &str) -> OperationResult {
    OperationResult::Found(Some(bytes(value)))
}

const NOTHING: OperationResult = OperationResult::Found(None);

fn set(expected: Option<&str>, new: &str) -> Action {
    Action::CompareAndSet { expected: expected.map(bytes), new: bytes(new) }
}

/// Builds a history of one key from (began, ended, action, result). Every operation has its own client.
fn history(operations: &[(u64, u64, Action, OperationResult)]) -> History {
    let mut history = History::default();
    for (client, (began, ended, action, result)) in operations.iter().enumerate() {
        let id = history.begin(client, bytes("k"), action.clone(), *began);
        if *result != OperationResult::Unknown {
            history.end(id, result.clone(), *ended);
        }
    }
    history
}

#[track_caller]
fn good(operations: &[(u64, u64, Action, OperationResult)]) {
    history(operations).check().unwrap_or_else(|violation| panic!("{violation}"));
}

#[track_caller]
fn bad(operations: &[(u64, u64, Action, OperationResult)], explanation: &str) {
    let violation = history(operations).check().expect_err("a bad history");
    assert_eq!(violation.explanation.trim(), explanation.trim());
}

const WRITTEN: OperationResult = OperationResult::Written;

#[test]
fn one_after_the_other() {
    good(&[
        (1, 2, Action::Get, NOTHING),
        (3, 4, put("a"), WRITTEN),
        (5, 6, Action::Get, found("a")),
        (7, 8, Action::Delete, WRITTEN),
        (9, 10, Action::Get, NOTHING),
    ]);
}

#[test]
fn of_two_at_once_either_is_first() {
    for last in ["a", "b"] {
        good(&[
            (1, 9, put("a"), WRITTEN),
            (2, 8, put("b"), WRITTEN),
            (10, 11, Action::Get, found(last)),
        ]);
    }
}

#[test]
fn a_read_during_a_write_may_see_it_or_not() {
    for seen in [NOTHING, found("a")] {
        good(&[(1, 9, put("a"), WRITTEN), (2, 3, Action::Get, seen)]);
    }
}

#[test]
fn a_stale_read() {
    let explanation = r#"
  1..2 client 0: put "a"
  3..4 client 1: put "b"
then the key holds "b", and none of these can be next:
  5..6 client 2: get -> "a""#;
    bad(
        &[(1, 2, put("a"), WRITTEN), (3, 4, put("b"), WRITTEN), (5, 6, Action::Get, found("a"))],
        explanation,
    );
}

#[test]
fn a_lost_write() {
    let explanation = r#"
  1..2 client 0: put "a"
then the key holds "a", and none of these can be next:
  3..4 client 1: get -> nothing"#;
    bad(&[(1, 2, put("a"), WRITTEN), (3, 4, Action::Get, NOTHING)], explanation);
}

#[test]
fn a_read_of_a_value_that_was_never_written() {
    let explanation = r#"
  1..2 client 0: put "a"
then the key holds "a", and none of these can be next:
  3..4 client 1: get -> "x", which no client wrote"#;
    bad(&[(1, 2, put("a"), WRITTEN), (3, 4, Action::Get, found("x"))], explanation);
}

#[test]
fn a_write_that_is_seen_and_then_not() {
    let explanation = r#"
  1..9 client 0: put "a"
  2..3 client 1: get -> "a"
then the key holds "a", and none of these can be next:
  4..5 client 2: get -> nothing"#;
    bad(
        &[(1, 9, put("a"), WRITTEN), (2, 3, Action::Get, found("a")), (4, 5, Action::Get, NOTHING)],
        explanation,
    );
}

#[test]
fn an_unknown_write_may_show_late_or_never() {
    let beginning = [
        (1, 0, put("late"), OperationResult::Unknown),
        (3, 4, put("a"), WRITTEN),
        (5, 6, put("b"), WRITTEN),
    ];
    let mut late = beginning.to_vec();
    late.push((100, 101, Action::Get, found("late")));
    good(&late);
    let mut never = beginning.to_vec();
    never.push((100, 101, Action::Get, found("b")));
    good(&never);
}

#[test]
fn an_unknown_write_happens_at_most_once() {
    let explanation = r#"
  3..4 client 1: put "a"
  1.. client 0: put "late" -> unknown
  5..6 client 2: get -> "late"
  7..8 client 3: put "b"
then the key holds "b", and none of these can be next:
  9..10 client 4: get -> "late""#;
    bad(
        &[
            (1, 0, put("late"), OperationResult::Unknown),
            (3, 4, put("a"), WRITTEN),
            (5, 6, Action::Get, found("late")),
            (7, 8, put("b"), WRITTEN),
            (9, 10, Action::Get, found("late")),
        ],
        explanation,
    );
}

#[test]
fn an_unknown_write_does_not_happen_before_it_began() {
    let explanation = r#"
then the key holds nothing, and none of these can be next:
  1..2 client 0: get -> "early""#;
    bad(
        &[(1, 2, Action::Get, found("early")), (3, 0, put("early"), OperationResult::Unknown)],
        explanation,
    );
}

#[test]
fn a_refused_write_leaves_no_trace() {
    good(&[(1, 2, put("no"), OperationResult::Refused), (3, 4, Action::Get, NOTHING)]);
    let explanation = r#"
then the key holds nothing, and none of these can be next:
  3..4 client 1: get -> "no", which no client wrote"#;
    bad(
        &[(1, 2, put("no"), OperationResult::Refused), (3, 4, Action::Get, found("no"))],
        explanation,
    );
}

#[test]
fn a_write_that_is_applied_twice() {
    let explanation = r#"
  1..2 client 0: put "a"
  3..4 client 1: put "b"
  5..6 client 2: get -> "b"
then the key holds "b", and none of these can be next:
  7..8 client 3: get -> "a""#;
    bad(
        &[
            (1, 2, put("a"), WRITTEN),
            (3, 4, put("b"), WRITTEN),
            (5, 6, Action::Get, found("b")),
            (7, 8, Action::Get, found("a")),
        ],
        explanation,
    );
}

#[test]
fn a_delete_that_is_forgotten() {
    let explanation = r#"
  1..2 client 0: put "a"
  3..4 client 1: delete
then the key holds nothing, and none of these can be next:
  5..6 client 2: get -> "a""#;
    bad(
        &[
            (1, 2, put("a"), WRITTEN),
            (3, 4, Action::Delete, WRITTEN),
            (5, 6, Action::Get, found("a")),
        ],
        explanation,
    );
}

#[test]
fn of_two_that_compare_and_set_the_same_one_wins() {
    good(&[
        (1, 9, set(None, "a"), NOTHING),
        (2, 8, set(None, "b"), found("a")),
        (10, 11, Action::Get, found("a")),
    ]);
    let explanation = r#"
  1..9 client 0: set nothing to "a" -> nothing
then the key holds "a", and none of these can be next:
  2..8 client 1: set nothing to "b" -> nothing"#;
    bad(&[(1, 9, set(None, "a"), NOTHING), (2, 8, set(None, "b"), NOTHING)], explanation);
}

#[test]
fn unknown_operations_may_build_on_each_other() {
    good(&[
        (1, 0, put("a"), OperationResult::Unknown),
        (2, 0, set(Some("a"), "b"), OperationResult::Unknown),
        (3, 0, set(Some("b"), "c"), OperationResult::Unknown),
        (4, 5, Action::Get, found("c")),
    ]);
    // Without the middle operation, the key can never become "c".
    let violation = history(&[
        (1, 0, put("a"), OperationResult::Unknown),
        (3, 0, set(Some("b"), "c"), OperationResult::Unknown),
        (4, 5, Action::Get, found("c")),
    ]);
    assert!(violation.check().is_err());
}

#[test]
fn keys_do_not_disturb_each_other() {
    let mut history = History::default();
    for (began, key) in ["k", "l"].into_iter().enumerate() {
        let began = began as u64;
        let id = history.begin(0, bytes(key), put(key), began);
        history.end(id, OperationResult::Written, began + 10);
        let id = history.begin(1, bytes(key), Action::Get, began + 11);
        history.end(id, found(key), began + 12);
    }
    let refused = history.begin(2, bytes("m"), put("x"), 30);
    history.end(refused, OperationResult::Refused, 31);
    history.begin(3, bytes("m"), put("y"), 30);
    let checked = history.check().expect("both keys are fine");
    assert_eq!(checked, CheckStats { keys: 3, done: 4, unknown: 1, refused: 1 });
}

/// Eight concurrent clients use one key, and a tenth of the outcomes are unknown. This test would not finish without
/// the pruning that `search` describes.
#[test]
fn a_long_history_of_one_key_is_checked() {
    const OPERATIONS: usize = 20_000;
    let long = long_history(OPERATIONS);
    let checked = long.check().unwrap_or_else(|violation| panic!("{violation}"));
    assert_eq!(checked.done + checked.unknown, OPERATIONS);

    // Append a stale read, which sees the very first write again.
    let mut stale = long_history(OPERATIONS);
    let id = stale.begin(9, bytes("k"), Action::Get, u64::MAX / 2);
    stale.end(id, found("v0"), u64::MAX / 2 + 1);
    let violation = stale.check().expect_err("the first write was overwritten");
    assert!(violation.explanation.contains("get -> \"v0\""), "{violation}");
}

/// Overlapping operations of eight clients. One in ten has an unknown outcome, and half of those never happen.
fn long_history(operations: usize) -> History {
    let mut history = History::default();
    let mut value = None;
    let mut ends = Vec::new();
    for number in 0..operations {
        let client = number % 8;
        let moment = number as u64 * 10;
        let is_unknown = number % 10 == 9;
        let is_lost = number % 20 == 19;
        let action = match number % 3 {
            0 => put(&format!("v{number}")),
            1 if number % 7 == 0 => Action::Delete,
            _ => Action::Get,
        };
        let id = history.begin(client, bytes("k"), action.clone(), moment);
        let result = match action {
            Action::Get => OperationResult::Found(value.clone()),
            _ => OperationResult::Written,
        };
        if !is_lost {
            match action {
                Action::Put(new) => value = Some(new),
                Action::Delete => value = None,
                _ => {}
            }
        }
        if !is_unknown {
            // The operation takes effect at its start, but ends only after later ones have begun.
            ends.push((id, result, moment + 35));
        }
    }
    for (id, result, ended) in ends {
        history.end(id, result, ended);
    }
    history
}

/// The brute-force checker: tries every order, with every subset of the operations of unknown outcome.
fn has_order(operations: &[&Operation], value: Option<&Bytes>) -> bool {
    if operations.iter().all(|operation| operation.result == OperationResult::Unknown) {
        return true;
    }
    operations.iter().enumerate().any(|(index, operation)| {
        let others: Vec<_> =
            operations.iter().enumerate().filter(|(at, _)| *at != index).map(|(_, o)| *o).collect();
        let must_wait = others.iter().any(|other| other.is_done() && other.ended < operation.began);
        let fits = operation.required_value().is_none_or(|needed| needed == value);
        let after = operation.written_value().unwrap_or(value);
        // Besides happening now, an operation of unknown outcome may never happen.
        (!must_wait && fits && has_order(&others, after))
            || (operation.result == OperationResult::Unknown && has_order(&others, value))
    })
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let value = || prop::option::of(prop::sample::select(vec!["a", "b"]));
    let action = prop_oneof![
        4 => Just(Action::Get),
        3 => prop::sample::select(vec!["a", "b"]).prop_map(put),
        1 => Just(Action::Delete),
        2 => (value(), prop::sample::select(vec!["a", "b"])).prop_map(|(old, new)| set(old, new)),
    ];
    let times = (0..12_u64, 1..6_u64);
    (action, times, value(), 0..10).prop_map(|(action, (began, length), seen, roll)| {
        let result = match &action {
            _ if roll < 2 => OperationResult::Unknown,
            _ if roll < 3 => OperationResult::Refused,
            Action::Get | Action::CompareAndSet { .. } => OperationResult::Found(seen.map(bytes)),
            Action::Put(_) | Action::Delete => OperationResult::Written,
        };
        let ended = if result == OperationResult::Unknown { u64::MAX } else { began + length };
        Operation { client: 0, action, began, ended, result }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn it_agrees_with_one_that_tries_everything(
        operations in prop::collection::vec(any_operation(), 0..7),
    ) {
        let possible: Vec<&Operation> = operations
            .iter()
            .filter(|operation| operation.result != OperationResult::Refused)
            .collect();
        let expected = has_order(&possible, None);
        let all: Vec<&Operation> = operations.iter().collect();
        let found = search::find_order(&all);
        prop_assert_eq!(found.is_ok(), expected, "{:?}", found);
    }
}
