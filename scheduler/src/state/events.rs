//! The cluster's event log: a bounded list of events for the web UI, `ctl events` and bug reports.
//!
//! 1. Every few seconds, the leading scheduler describes the cluster as [`Observation`]s, one for each *subject*: a
//!    process, a problem, a setting (`api/events.rs`).
//! 2. The [`EventLog`] remembers the state of each subject. It records an event when one appears, changes or is gone.
//! 3. The log is saved with these states, so the next leader continues where this one stopped, and repeats nothing.
//!
//! **Invariant.** The number of events and the length of each are bounded. Checked by `the_event_list_is_bounded`.
//!
//! The log misses whatever begins and ends between two observations, and is not an audit log. No decision
//! depends on it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// The maximum number of events. It keeps the log, which is rewritten with each change, at some tens of kilobytes.
const EVENTS_MAX: usize = 200;
/// The maximum length of an event's text, which may include names and versions that other machines have sent.
const TEXT_CHARS_MAX: usize = 200;

/// The prefix of the subjects that stand for health findings. The name of the check follows, after a space.
pub(crate) const PROBLEM_PREFIX: &str = "problem";

/// How serious an event is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Fault,
    Warning,
    #[default]
    #[serde(other)]
    Info,
}

/// One entry of the event log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When the event happened, in Unix milliseconds.
    pub at_ms: u64,
    pub level: Severity,
    pub text: String,
    /// The health check that found the problem, or `cluster` for other events. Empty in old saved events.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub origin: String,
}

/// The current state of one subject, with the events to record for it.
pub(crate) struct Observation {
    pub(crate) state: String,
    /// The event to record if `state` differs from the last observation.
    pub(crate) event: Event,
    /// The text of the event to record when the subject is gone.
    pub(crate) end_message: String,
}

/// Observations by subject. `None` means that the subject exists, but its state is not known now.
pub(crate) type Observations = BTreeMap<String, Option<Observation>>;

/// The recent events, and the states from which the next ones are derived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventLog {
    /// The events, most recently recorded first.
    events: VecDeque<Event>,
    /// The last state and the end message of each subject.
    subjects: BTreeMap<String, (String, String)>,
}

impl EventLog {
    /// Records the differences from the last observations, and returns whether there were any.
    pub(crate) fn observe(&mut self, observations: Observations, now_ms: u64) -> bool {
        let mut new_events = Vec::new();
        self.subjects.retain(|subject, (_, end_message)| {
            let exists = observations.contains_key(subject);
            if !exists {
                new_events.push(Event {
                    at_ms: now_ms,
                    level: Severity::Info,
                    text: end_message.clone(),
                    origin: origin_of(subject),
                });
            }
            exists
        });

        for (subject, observation) in observations {
            let Some(Observation { state, event, end_message }) = observation else { continue };
            if self.subjects.get(&subject).is_none_or(|(known, _)| *known != state) {
                new_events.push(Event { origin: origin_of(&subject), ..event });
                self.subjects.insert(subject, (state, end_message));
            }
        }

        for event in &new_events {
            let text =
                event.text.chars().filter(|letter| !letter.is_control()).take(TEXT_CHARS_MAX);
            self.events.push_front(Event { text: text.collect(), ..event.clone() });
        }
        self.events.truncate(EVENTS_MAX);
        !new_events.is_empty()
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = &String> {
        self.subjects.keys()
    }

    /// Returns the events, newest first. That can differ from the order of recording: the start of a process carries
    /// its own time, which is before it was observed.
    pub(crate) fn into_events(self) -> Vec<Event> {
        let mut events = Vec::from(self.events);
        events.sort_by_key(|event| Reverse(event.at_ms));
        events
    }
}

/// Returns the [`Event::origin`] of a subject's events.
fn origin_of(subject: &str) -> String {
    let check =
        subject.strip_prefix(PROBLEM_PREFIX).and_then(|rest| rest.split_whitespace().next());
    check.unwrap_or("cluster").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(state: Option<&str>, at_ms: u64) -> Observations {
        let observation = state.map(|state| Observation {
            state: state.into(),
            event: Event { at_ms, level: Severity::Info, text: state.into(), ..Event::default() },
            end_message: format!("end of {state}"),
        });
        [("subject".to_string(), observation)].into()
    }

    #[test]
    fn only_changes_are_events_and_an_unknown_state_is_none() {
        let mut log = EventLog::default();
        let states = [None, Some("a"), Some("a"), None, Some("a"), Some("b")];
        assert_eq!(
            states.map(|state| log.observe(seen(state, 0), 0)),
            [false, true, false, false, false, true]
        );
        assert_eq!([1, 2].map(|at_ms| log.observe(Observations::new(), at_ms)), [true, false]);
        let texts: Vec<_> = log.into_events().into_iter().map(|event| event.text).collect();
        assert_eq!(texts, ["end of b", "b", "a"]);
    }

    #[test]
    fn the_event_list_is_bounded() {
        let mut log = EventLog::default();
        for at_ms in 0..300 {
            log.observe(seen(Some(&format!("\x1b{}{at_ms}", "é".repeat(999))), at_ms), at_ms);
        }
        let events = log.into_events();
        assert_eq!((events.len(), events[0].at_ms), (EVENTS_MAX, 299));
        assert_eq!(events[0].text, "é".repeat(TEXT_CHARS_MAX));
    }
}
