//! Searches for a linearization of the operations on one key, by the method of Wing and Gong: pick an operation that
//! may be next, continue, and backtrack at a dead end. Used only by the checker.
//!
//! Four observations keep it from growing with the number of orders:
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

/// An operation as the search sees it.
struct Step<'a> {
    operation: &'a Operation,
    began: u64,
    ended: u64,
    /// The value required before.
    needs: Option<Value>,
    /// The value after, if the operation writes.
    writes: Option<Value>,
}

/// A state of the search.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    /// All steps below this one are ordered.
    base: usize,
    /// A bit set of the ordered steps from `base` on, without trailing zeros.
    ordered: Vec<u64>,
    /// A bit set of the ordered steps of unknown outcome, without trailing zeros.
    ordered_unknown: Vec<u64>,
    value: Value,
    /// The last step was of unknown outcome: the next one must need what it wrote.
    must_observe_value: bool,
}

struct Search<'a> {
    /// Those that happened, by when they began.
    done: Vec<Step<'a>>,
    /// Those that may have happened, by when they began.
    unknown: Vec<Step<'a>>,
}

/// Which step of a [`Search`].
#[derive(Clone, Copy)]
enum StepId {
    Done(usize),
    Unknown(usize),
}

/// A position to backtrack to, with its untried choices.
struct ChoicePoint {
    position: Position,
    choices: Vec<StepId>,
    /// How long the order was.
    length: usize,
}

/// The longest order found, for the failure message.
struct LongestOrder {
    length: usize,
    /// Its last steps.
    end: Vec<StepId>,
    position: Position,
}

impl LongestOrder {
    fn new(order: &[StepId], position: Position) -> LongestOrder {
        let end = order[order.len().saturating_sub(EXPLANATION_LINES)..].to_vec();
        LongestOrder { length: order.len(), end, position }
    }
}

/// Succeeds if there is an order, and otherwise returns an explanation.
pub(super) fn find_order(operations: &[&Operation]) -> Result<(), String> {
    let search = Search::new(operations);
    let mut seen = BTreeSet::new();
    let mut order: Vec<StepId> = Vec::new();
    let mut longest = LongestOrder::new(&order, Position::start());
    let mut forks = Vec::new();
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
            if seen.insert(position.clone()) { search.choices(&position) } else { Vec::new() };
        forks.push(ChoicePoint { position, choices, length: order.len() });
        let Some((next, which)) = next_choice(&mut forks, &mut order) else {
            return Err(search.explanation(&longest));
        };
        position = search.apply(next, which);
        order.push(which);
    }
}

/// Backtracks to the latest untried choice, and returns it with its position.
fn next_choice(
    forks: &mut Vec<ChoicePoint>,
    order: &mut Vec<StepId>,
) -> Option<(Position, StepId)> {
    while let Some(fork) = forks.last_mut() {
        if let Some(which) = fork.choices.pop() {
            order.truncate(fork.length);
            return Some((fork.position.clone(), which));
        }
        forks.pop();
    }
    None
}

impl<'a> Search<'a> {
    fn new(operations: &[&'a Operation]) -> Search<'a> {
        let mut numbers: BTreeMap<Option<&Bytes>, Value> = BTreeMap::from([(None, 0)]);
        let mut number = |value: Option<&'a Bytes>| {
            let next = Value::try_from(numbers.len()).expect("fewer values than operations");
            *numbers.entry(value).or_insert(next)
        };
        let mut search = Search { done: Vec::new(), unknown: Vec::new() };
        for operation in operations {
            let step = Step {
                operation,
                began: operation.began,
                ended: operation.ended,
                needs: operation.required_value().map(&mut number),
                writes: operation.written_value().map(&mut number),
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

    /// Repeatedly drops operations of unknown outcome whose value no operation saw (observation 3).
    fn drop_unseen(&mut self) {
        loop {
            let steps = self.done.iter().chain(&self.unknown);
            let seen: BTreeSet<Value> = steps.filter_map(|step| step.needs).collect();
            let before = self.unknown.len();
            self.unknown.retain(|step| step.writes.is_some_and(|value| seen.contains(&value)));
            if self.unknown.len() == before {
                return;
            }
        }
    }

    /// Returns the done steps that may be next, and the earliest end of any unordered step, by which they had begun.
    fn candidates(&self, position: &Position) -> (Vec<usize>, u64) {
        let mut callable = Vec::new();
        let mut deadline = u64::MAX;
        for (index, step) in self.done.iter().enumerate().skip(position.base) {
            if step.began > deadline {
                break;
            }
            if !position.is_ordered(index) {
                callable.push(index);
                deadline = deadline.min(step.ended);
            }
        }
        callable.retain(|index| self.done[*index].began <= deadline);
        (callable, deadline)
    }

    /// Observation 2.
    fn take_all_reads(&self, position: &mut Position, order: &mut Vec<StepId>) {
        loop {
            let (callable, _) = self.candidates(position);
            let fits = |index: &usize| {
                let step = &self.done[*index];
                step.writes.is_none_or(|value| step.needs == Some(value))
                    && step.needs == Some(position.value)
            };
            let reads: Vec<usize> = callable.into_iter().filter(fits).collect();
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

    /// Steps that change the key and may be next; the most promising last.
    fn choices(&self, position: &Position) -> Vec<StepId> {
        let (callable, deadline) = self.candidates(position);
        let fits = |step: &Step<'_>| {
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
            let is_free = has_begun && is_change && !position.is_used(index);
            // `tried` admits only the first of identical operations (observation 4).
            if is_free && fits(step) && tried.insert((step.needs, step.writes)) {
                choices.push(StepId::Unknown(index));
            }
        }
        let done = callable.into_iter().filter(|index| fits(&self.done[*index]));
        choices.extend(done.map(StepId::Done).rev());
        choices
    }

    fn step(&self, which: StepId) -> &Step<'a> {
        match which {
            StepId::Done(index) => &self.done[index],
            StepId::Unknown(index) => &self.unknown[index],
        }
    }

    fn apply(&self, mut position: Position, which: StepId) -> Position {
        if let Some(value) = self.step(which).writes {
            position.value = value;
        }
        position.must_observe_value = matches!(which, StepId::Unknown(_));
        match which {
            StepId::Done(index) => {
                position.order_done(index);
                position.advance(self.done.len());
            }
            StepId::Unknown(index) => set(&mut position.ordered_unknown, index),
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
        for which in &longest.end {
            lines.push(format!("  {}", self.step(*which).operation));
        }
        let steps = self.done.iter().chain(&self.unknown);
        let holder = steps
            .filter(|step| step.writes == Some(position.value))
            .find_map(|step| step.operation.written_value())
            .flatten();
        lines.push(format!(
            "then the key holds {}, and none of these can be next:",
            format_value(holder)
        ));
        let (callable, _) = self.candidates(position);
        for index in callable {
            let step = &self.done[index];
            let written = |other: &Step<'_>| other.writes.is_some() && other.writes == step.needs;
            let is_invented = step.needs.is_some_and(|value| value != 0)
                && !self.done.iter().chain(&self.unknown).any(written);
            let note = if is_invented { ", which no client wrote" } else { "" };
            lines.push(format!("  {}{note}", step.operation));
        }
        lines.join("\n")
    }
}

impl Position {
    /// Nothing is ordered and the key is absent.
    fn start() -> Position {
        Position {
            base: 0,
            ordered: Vec::new(),
            ordered_unknown: Vec::new(),
            value: 0,
            must_observe_value: false,
        }
    }

    fn is_ordered(&self, index: usize) -> bool {
        index < self.base || contains(&self.ordered, index - self.base)
    }

    fn is_used(&self, index: usize) -> bool {
        contains(&self.ordered_unknown, index)
    }

    fn order_done(&mut self, index: usize) {
        set(&mut self.ordered, index - self.base);
    }

    /// Moves the base past the leading ordered steps, whole words at a time, so that equal positions compare equal.
    fn advance(&mut self, steps: usize) {
        while self.ordered.first() == Some(&u64::MAX) {
            self.ordered.remove(0);
            self.base += 64;
        }
        let rest = steps - self.base;
        let is_complete = rest < 64 && self.ordered.first() == Some(&((1 << rest) - 1));
        if rest == 0 || is_complete {
            self.base = steps;
            self.ordered.clear();
        }
    }
}

fn contains(words: &[u64], index: usize) -> bool {
    words.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
}

fn set(words: &mut Vec<u64>, index: usize) {
    if words.len() <= index / 64 {
        words.resize(index / 64 + 1, 0);
    }
    words[index / 64] |= 1 << (index % 64);
}
