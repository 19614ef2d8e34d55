//! Searches for a linearization of the operations on one key, by the method of Wing and Gong: pick an operation that
//! may be next, continue, and backtrack at a dead end. Used only by the checker.
//!
//! Four observations keep the search from trying every possible order:
//!
//! 1. The search state is just *which operations are ordered* and *the key's value*. No state is visited twice.
//! 2. An operation that changes nothing and matches the value is taken at once: postponing it never helps.
//! 3. An operation of unknown outcome is worth taking only if the next one in the order saw it; otherwise the order
//!    holds without it. So it must be followed by one that needs its value.
//! 4. Identical operations of unknown outcome are interchangeable: only the first that has begun is tried.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Operation, OperationResult, format_value};

/// How many operations of the longest order a failure shows.
const EXPLANATION_LINES: usize = 8;

/// A value, interned as a number that is cheap to compare and store.
type Value = u32;

/// The interned value of a key that does not exist.
const ABSENT: Value = 0;

/// The number of bits in each word of a bit set.
const WORD_BITS: usize = u64::BITS as usize;

/// An operation as the search sees it.
struct Step<'a> {
    operation: &'a Operation,
    began: u64,
    ended: u64,
    /// The value that the key must have before the operation, if that matters.
    needs: Option<Value>,
    /// The key's value after the operation, if it writes.
    writes: Option<Value>,
}

/// A state of the search.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    /// All done steps below this index are ordered.
    base: usize,
    /// A bit set of the ordered steps from `base` on, without trailing zeros.
    ordered: Vec<u64>,
    /// A bit set of the ordered steps of unknown outcome, without trailing zeros.
    ordered_unknown: Vec<u64>,
    /// The key's value after the ordered steps.
    value: Value,
    /// Whether the last step had an unknown outcome, so that the next must observe its value (observation 3).
    must_observe_value: bool,
}

/// The operations to be ordered.
struct Search<'a> {
    /// The operations that completed, sorted by start time. All of them must be ordered.
    done: Vec<Step<'a>>,
    /// The writes with an unknown outcome, sorted by start time. Any of them may be left out.
    unknown: Vec<Step<'a>>,
}

/// An index into one of the two lists of a [`Search`].
#[derive(Clone, Copy)]
enum StepId {
    Done(usize),
    Unknown(usize),
}

/// A position to backtrack to, with its untried choices.
struct ChoicePoint {
    position: Position,
    choices: Vec<StepId>,
    /// The length of the order at this position.
    length: usize,
}

/// The longest order found, for the failure message.
struct LongestOrder {
    length: usize,
    /// The last [`EXPLANATION_LINES`] steps of the order.
    end: Vec<StepId>,
    position: Position,
}

impl LongestOrder {
    fn new(order: &[StepId], position: Position) -> LongestOrder {
        let end = order[order.len().saturating_sub(EXPLANATION_LINES)..].to_vec();
        LongestOrder { length: order.len(), end, position }
    }
}

/// Succeeds if the operations are linearizable, and otherwise returns an explanation.
pub(super) fn find_order(operations: &[&Operation]) -> Result<(), String> {
    let search = Search::new(operations);
    let mut visited = BTreeSet::new();
    let mut order: Vec<StepId> = Vec::new();
    let mut longest = LongestOrder::new(&order, Position::start());
    let mut choice_points = Vec::new();
    let mut position = Position::start();

    loop {
        search.take_all_reads(&mut position, &mut order);
        if position.base == search.done.len() {
            return Ok(());
        }
        if order.len() > longest.length {
            longest = LongestOrder::new(&order, position.clone());
        }

        // A position that was visited before is a dead end (observation 1).
        let choices =
            if visited.insert(position.clone()) { search.choices(&position) } else { Vec::new() };
        choice_points.push(ChoicePoint { position, choices, length: order.len() });

        let Some((origin, step_id)) = next_choice(&mut choice_points, &mut order) else {
            return Err(search.explanation(&longest));
        };
        position = search.apply(origin, step_id);
        order.push(step_id);
    }
}

/// Backtracks to the latest untried choice, and returns it with its position.
fn next_choice(
    choice_points: &mut Vec<ChoicePoint>,
    order: &mut Vec<StepId>,
) -> Option<(Position, StepId)> {
    while let Some(choice_point) = choice_points.last_mut() {
        if let Some(step_id) = choice_point.choices.pop() {
            order.truncate(choice_point.length);
            return Some((choice_point.position.clone(), step_id));
        }
        choice_points.pop();
    }
    None
}

impl<'a> Search<'a> {
    fn new(operations: &[&'a Operation]) -> Search<'a> {
        let mut interned: BTreeMap<Option<&Bytes>, Value> = BTreeMap::from([(None, ABSENT)]);
        let mut intern = |value: Option<&'a Bytes>| {
            let next = Value::try_from(interned.len()).expect("fewer values than operations");
            *interned.entry(value).or_insert(next)
        };

        let mut search = Search { done: Vec::new(), unknown: Vec::new() };
        for operation in operations {
            let step = Step {
                operation,
                began: operation.began,
                ended: operation.ended,
                needs: operation.required_value().map(&mut intern),
                writes: operation.written_value().map(&mut intern),
            };
            match operation.result {
                OperationResult::Written | OperationResult::Found(_) => search.done.push(step),
                OperationResult::Unknown if step.writes.is_some() => search.unknown.push(step),
                OperationResult::Unknown | OperationResult::Refused => {}
            }
        }

        search.done.sort_by_key(|step| step.began);
        search.unknown.sort_by_key(|step| step.began);
        search.drop_unseen();
        search
    }

    /// Drops the operations of unknown outcome whose value no operation saw (observation 3). This repeats, because a
    /// dropped compare-and-set may have been the only one to see another value.
    fn drop_unseen(&mut self) {
        loop {
            let steps = self.done.iter().chain(&self.unknown);
            let seen: BTreeSet<Value> = steps.filter_map(|step| step.needs).collect();
            let previous_len = self.unknown.len();
            self.unknown.retain(|step| step.writes.is_some_and(|value| seen.contains(&value)));
            if self.unknown.len() == previous_len {
                return;
            }
        }
    }

    /// Returns the indexes of the done steps that may come next, and the deadline: the earliest end of any unordered
    /// step. A step that began after the deadline must follow the step that ended then, so it cannot be next.
    fn candidates(&self, position: &Position) -> (Vec<usize>, u64) {
        let mut candidates = Vec::new();
        let mut deadline = u64::MAX;
        for (index, step) in self.done.iter().enumerate().skip(position.base) {
            if step.began > deadline {
                break;
            }
            if !position.is_ordered(index) {
                candidates.push(index);
                deadline = deadline.min(step.ended);
            }
        }
        candidates.retain(|index| self.done[*index].began <= deadline);
        (candidates, deadline)
    }

    /// Orders every step that may come next, sees the current value and leaves it unchanged (observation 2).
    fn take_all_reads(&self, position: &mut Position, order: &mut Vec<StepId>) {
        loop {
            let (candidates, _) = self.candidates(position);
            let is_matching_read = |index: &usize| {
                let step = &self.done[*index];
                step.writes.is_none_or(|value| step.needs == Some(value))
                    && step.needs == Some(position.value)
            };
            let reads: Vec<usize> = candidates.into_iter().filter(is_matching_read).collect();
            if reads.is_empty() {
                return;
            }

            for index in reads {
                position.order_done(index);
                position.must_observe_value = false;
                order.push(StepId::Done(index));
            }
            position.advance(self.done.len());
        }
    }

    /// Returns the writes that may come next. The most promising is last, because the search pops from the end.
    fn choices(&self, position: &Position) -> Vec<StepId> {
        let (candidates, deadline) = self.candidates(position);
        let is_applicable = |step: &Step<'_>| {
            step.writes.is_some()
                && match step.needs {
                    Some(needed) => needed == position.value,
                    None => !position.must_observe_value,
                }
        };

        let mut choices = Vec::new();
        let mut tried = BTreeSet::new();
        for (index, step) in self.unknown.iter().enumerate() {
            let has_begun = step.began <= deadline;
            let is_change = step.writes != Some(position.value);
            let is_available = has_begun && is_change && !position.is_used(index);
            // `tried` admits only the first of identical operations (observation 4).
            if is_available && is_applicable(step) && tried.insert((step.needs, step.writes)) {
                choices.push(StepId::Unknown(index));
            }
        }

        let done = candidates.into_iter().filter(|index| is_applicable(&self.done[*index]));
        choices.extend(done.map(StepId::Done).rev());
        choices
    }

    fn step(&self, step_id: StepId) -> &Step<'a> {
        match step_id {
            StepId::Done(index) => &self.done[index],
            StepId::Unknown(index) => &self.unknown[index],
        }
    }

    /// Returns the position after ordering one more step.
    fn apply(&self, mut position: Position, step_id: StepId) -> Position {
        if let Some(value) = self.step(step_id).writes {
            position.value = value;
        }
        position.must_observe_value = matches!(step_id, StepId::Unknown(_));
        match step_id {
            StepId::Done(index) => {
                position.order_done(index);
                position.advance(self.done.len());
            }
            StepId::Unknown(index) => set_bit(&mut position.ordered_unknown, index),
        }
        position
    }

    /// Describes the end of the longest order and the steps that cannot follow it.
    fn explanation(&self, longest: &LongestOrder) -> String {
        let position = &longest.position;
        let mut lines = Vec::new();
        let hidden = longest.length - longest.end.len();
        if hidden > 0 {
            lines.push(format!("  ({hidden} operations before these can be ordered)"));
        }
        for step_id in &longest.end {
            lines.push(format!("  {}", self.step(*step_id).operation));
        }

        // Recover the bytes of the interned value from any step that writes it.
        let steps = self.done.iter().chain(&self.unknown);
        let current_value = steps
            .filter(|step| step.writes == Some(position.value))
            .find_map(|step| step.operation.written_value())
            .flatten();
        lines.push(format!(
            "then the key holds {}, and none of these can be next:",
            format_value(current_value)
        ));

        let (candidates, _) = self.candidates(position);
        for index in candidates {
            let step = &self.done[index];
            let writes_needed_value =
                |other: &Step<'_>| other.writes.is_some() && other.writes == step.needs;
            let was_never_written = step.needs.is_some_and(|value| value != ABSENT)
                && !self.done.iter().chain(&self.unknown).any(writes_needed_value);
            let note = if was_never_written { ", which no client wrote" } else { "" };
            lines.push(format!("  {}{note}", step.operation));
        }
        lines.join("\n")
    }
}

impl Position {
    /// Returns the initial position, in which nothing is ordered and the key is absent.
    fn start() -> Position {
        Position {
            base: 0,
            ordered: Vec::new(),
            ordered_unknown: Vec::new(),
            value: ABSENT,
            must_observe_value: false,
        }
    }

    /// Whether the done step with this index is ordered.
    fn is_ordered(&self, index: usize) -> bool {
        index < self.base || has_bit(&self.ordered, index - self.base)
    }

    /// Whether the step of unknown outcome with this index is ordered.
    fn is_used(&self, index: usize) -> bool {
        has_bit(&self.ordered_unknown, index)
    }

    /// Marks the done step with this index as ordered.
    fn order_done(&mut self, index: usize) {
        set_bit(&mut self.ordered, index - self.base);
    }

    /// Moves the base past the leading ordered steps, whole words at a time, so that equal positions compare equal.
    /// Once all `steps` done steps are ordered, the base equals `steps`, which ends the search.
    fn advance(&mut self, steps: usize) {
        while self.ordered.first() == Some(&u64::MAX) {
            self.ordered.remove(0);
            self.base += WORD_BITS;
        }

        let remaining = steps - self.base;
        let is_complete =
            remaining < WORD_BITS && self.ordered.first() == Some(&((1 << remaining) - 1));
        if remaining == 0 || is_complete {
            self.base = steps;
            self.ordered.clear();
        }
    }
}

fn has_bit(words: &[u64], index: usize) -> bool {
    words.get(index / WORD_BITS).is_some_and(|word| word >> (index % WORD_BITS) & 1 == 1)
}

fn set_bit(words: &mut Vec<u64>, index: usize) {
    if words.len() <= index / WORD_BITS {
        words.resize(index / WORD_BITS + 1, 0);
    }
    words[index / WORD_BITS] |= 1 << (index % WORD_BITS);
}
