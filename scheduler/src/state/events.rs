//! What has happened to the cluster: a bounded list of events for the page, `ctl events` and bug reports.
//!
//! 1. Every few seconds, the leading scheduler describes the cluster as [`Observation`]s, one for each *subject*: a
//!    process, a problem, a setting (`api/events.rs`).
//! 2. The [`EventLog`] remembers the state of each subject. One that is new, has changed or is gone makes an event.
//! 3. The log is saved with these states, so the next leader goes on where this one stopped, and repeats nothing.
//!
//! **Invariant.** The number of events and the length of each are bounded. Checked by `the_list_is_bounded`.
//!
//! What it does not do: it misses whatever begins and ends between two observations, and is no audit log. No decision
//! depends on it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// The whole log is written with each change, so it stays at some tens of kilobytes.
const EVENTS_MAX: usize = 200;
/// Names and versions come from other machines.
const TEXT_CHARS_MAX: usize = 200;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Fault,
    Warning,
    #[default]
    #[serde(other)]
    Info,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// In Unix milliseconds.
    pub at_ms: u64,
    pub level: Severity,
    pub text: String,
}

/// What is seen of one subject.
pub(crate) struct Observation {
    pub(crate) state: String,
    /// Recorded if the state is new.
    pub(crate) event: Event,
    /// Recorded when the subject is gone.
    pub(crate) end_message: String,
}

/// By subject. `None` means that the subject exists, but its state is not known now.
pub(crate) type Observations = BTreeMap<String, Option<Observation>>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventLog {
    /// The last recorded first.
    events: VecDeque<Event>,
    /// The state and the ending of each subject.
    subjects: BTreeMap<String, (String, String)>,
}

impl EventLog {
    /// Records the differences from the last observations, and returns whether there were any.
    pub(crate) fn observe(&mut self, observations: Observations, now_ms: u64) -> bool {
        let mut new = Vec::new();
        self.subjects.retain(|subject, (_, end_message)| {
            let exists = observations.contains_key(subject);
            if !exists {
                new.push(Event { at_ms: now_ms, level: Severity::Info, text: end_message.clone() });
            }
            exists
        });
        for (subject, observation) in observations {
            let Some(Observation { state, event, end_message }) = observation else { continue };
            if self.subjects.get(&subject).is_none_or(|(known, _)| *known != state) {
                self.subjects.insert(subject, (state, end_message));
                new.push(event);
            }
        }
        for event in &new {
            let text = event.text.chars().filter(|it| !it.is_control()).take(TEXT_CHARS_MAX);
            self.events.push_front(Event { text: text.collect(), ..*event });
        }
        self.events.truncate(EVENTS_MAX);
        !new.is_empty()
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = &String> {
        self.subjects.keys()
    }

    /// Returns the newest first. A start has its own time, which is before it was observed.
    pub(crate) fn into_events(self) -> Vec<Event> {
        let mut events = Vec::from(self.events);
        events.sort_by_key(|event| Reverse(event.at_ms));
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(state: Option<&str>, at_ms: u64) -> Observations {
        let observation = state.map(|state| Observation {
            state: state.into(),
            event: Event { at_ms, level: Severity::Info, text: state.into() },
            end_message: format!("end of {state}"),
        });
        [("subject".to_string(), observation)].into()
    }

    #[test]
    fn only_changes_are_events_and_an_unknown_state_is_none() {
        let mut log = EventLog::default();
        let states = [None, Some("a"), Some("a"), None, Some("a"), Some("b")];
        assert_eq!(
            states.map(|it| log.observe(seen(it, 0), 0)),
            [false, true, false, false, false, true]
        );
        assert_eq!([1, 2].map(|at_ms| log.observe(Observations::new(), at_ms)), [true, false]);
        assert_eq!(
            Vec::from_iter(log.into_events().into_iter().map(|it| it.text)),
            ["end of b", "b", "a"]
        );
    }

    #[test]
    fn the_list_is_bounded() {
        let mut log = EventLog::default();
        for at_ms in 0..300 {
            log.observe(seen(Some(&format!("\x1b{}{at_ms}", "é".repeat(999))), at_ms), at_ms);
        }
        let events = log.into_events();
        assert_eq!((events.len(), events[0].at_ms), (EVENTS_MAX, 299));
        assert_eq!(events[0].text, "é".repeat(TEXT_CHARS_MAX));
    }
}
