//! Records a run, to print it as a text trace and to save it as one HTML page (`docs/learn/timeline.md`).
//!
//! 1. [`record`] installs a recorder on this thread, which is the only thread of a run. The recording therefore
//!    survives a panic of the code under test.
//! 2. The simulator reports what happens through `hooks`. They only read its state, so they cannot change a run.
//!    Without a recorder they return before they format or allocate anything.
//! 3. A [`Filter`] selects the events that are printed as they happen.
//! 4. `page` embeds the events in the viewer, `viewer.html` and `viewer.js`.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::metapb::Region;

pub use self::filter::{Filter, InvalidFilter};
use crate::trace::{Moment, SECOND};
use crate::{Failure, Summary};

mod filter;
pub(crate) mod hooks;
mod page;
#[cfg(test)]
mod tests;

/// A timeline keeps this many of the newest messages, so that the page of a simulated hour still opens quickly.
const MESSAGES_MAX: usize = 300_000;

/// A timeline keeps this many characters of an event's text. Values can be very long.
const TEXT_LENGTH_MAX: usize = 400;

thread_local! {
    static RECORDER: RefCell<Option<Timeline>> = const { RefCell::new(None) };
}

/// What an event is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Category {
    Fault,
    /// A replica's role and term.
    Leader,
    /// A split, a merge, a snapshot or a membership change.
    Region,
    Client,
    Message,
    #[default]
    Other,
}

impl Category {
    /// The names that users see, in the order of the variants.
    const NAMES: [&'static str; 6] = ["fault", "leader", "region", "client", "message", "other"];

    fn name(self) -> &'static str {
        Category::NAMES[self as usize]
    }
}

/// Something that happened at one moment, or that lasted for a while.
#[derive(Clone, Debug, Default)]
pub(crate) struct Event {
    at: Moment,
    /// `None` for an instant or a lost message, and `Moment::MAX` for a state that still holds.
    end: Option<Moment>,
    category: Category,
    /// Where the event happened, such as `store 2`.
    lane: String,
    /// The lane of a message's receiver.
    receiver: String,
    text: String,
    /// The event's region, in its newest version at that time.
    region: Option<Arc<Region>>,
    keys: Vec<Bytes>,
    /// How a failure message refers to this client operation.
    reference: String,
}

/// Formats a line of the text trace.
impl fmt::Display for Event {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Event { at, lane, text, .. } = self;
        write!(formatter, "{:3}.{:06} {lane:>9}  {text}", at / SECOND, at % SECOND)?;
        if !self.receiver.is_empty() {
            write!(formatter, " -> {}", self.receiver)?;
        }
        for key in &self.keys {
            write!(formatter, " [key {}]", key.escape_ascii())?;
        }
        if let Some(region) = &self.region {
            write!(formatter, " [region {}]", region.id)?;
        }
        Ok(())
    }
}

/// The recording of one run.
#[derive(Default)]
pub struct Timeline {
    /// Selects the events to print. Without it, nothing is printed.
    filter: Option<Filter>,
    now: Moment,
    /// Whether region boundaries are compared with encoded keys, as they are for transactions.
    has_encoded_keys: bool,
    events: Vec<Event>,
    messages: VecDeque<Event>,
    omitted_messages: u64,
    regions: BTreeMap<u64, Arc<Region>>,
    /// The index in `events` of each state that still holds, by lane and region id. The id 0 stands for the machine.
    states: BTreeMap<(String, u64), usize>,
    /// The index in `events` of each unfinished operation, by lane and operation id.
    operations: BTreeMap<(String, u64), usize>,
    /// The last observed condition of each machine, by node number.
    conditions: BTreeMap<usize, hooks::Condition>,
    /// The statistics of the run, if it passed.
    pub summary: Option<Summary>,
    /// The violation or panic that ended the run, if it failed.
    pub failure: Option<String>,
}

/// Records a run, and meanwhile prints the events that `filter` selects. A panic counts as the run's failure.
pub fn record(filter: Option<Filter>, run: impl FnOnce() -> Result<Summary, Failure>) -> Timeline {
    RECORDER.set(Some(Timeline { filter, ..Timeline::default() }));
    let outcome = catch_unwind(AssertUnwindSafe(run));
    let mut timeline = RECORDER.take().expect("recordings are not nested");

    match outcome {
        Ok(Ok(summary)) => {
            timeline.now = timeline.now.max(summary.simulated_time);
            timeline.summary = Some(summary);
        }
        Ok(Err(failure)) => {
            timeline.now = timeline.now.max(failure.at);
            timeline.failure = Some(failure.message);
        }
        Err(panic) => {
            let formatted = panic.downcast_ref::<String>().map(String::as_str);
            let message = formatted.or(panic.downcast_ref::<&str>().copied());
            timeline.failure = Some(message.unwrap_or("the run panicked").to_string());
        }
    }
    timeline
}

impl Timeline {
    fn print(&self, event: &Event) {
        if self.filter.as_ref().is_some_and(|filter| filter.selects(event, self.has_encoded_keys)) {
            println!("{event}");
        }
    }

    /// Prints and keeps an event.
    fn add(&mut self, mut event: Event) {
        self.now = self.now.max(event.at);
        self.print(&event);
        shorten(&mut event.text);

        if event.category != Category::Message {
            self.events.push(event);
        } else if self.filter.as_ref().is_none_or(|filter| filter.covers(event.at)) {
            self.messages.push_back(event);
            if self.messages.len() > MESSAGES_MAX {
                self.messages.pop_front();
                self.omitted_messages += 1;
            }
        } else {
            self.omitted_messages += 1;
        }
    }

    /// Replaces the state of a replica or a machine, unless it is unchanged.
    fn set_state(&mut self, event: Event) {
        let region_id = event.region.as_ref().map_or(0, |region| region.id);
        let subject = (event.lane.clone(), region_id);
        if let Some(index) = self.states.get(&subject) {
            let previous = &mut self.events[*index];
            let version =
                |state: &Event| state.region.as_ref().map(|region| region.epoch().version);
            if previous.text == event.text && version(previous) == version(&event) {
                return;
            }
            previous.end = Some(event.at);
        }

        self.states.insert(subject, self.events.len());
        self.add(Event { end: Some(Moment::MAX), ..event });
    }

    /// Ends those states in a lane whose region id satisfies `has_ended`.
    fn end_states(&mut self, now: Moment, lane: &str, has_ended: impl Fn(u64) -> bool) {
        self.states.retain(|(state_lane, region_id), index| {
            let ends = state_lane == lane && has_ended(*region_id);
            if ends {
                self.events[*index].end = Some(now);
            }
            !ends
        });
    }

    /// Returns the newest region that contains a key.
    fn region_of(&self, key: &[u8]) -> Option<Arc<Region>> {
        let owners =
            self.regions.values().filter(|region| contains(region, key, self.has_encoded_keys));
        owners.max_by_key(|region| region.epoch().version).cloned()
    }
}

/// Whether a region contains a user's key.
fn contains(region: &Region, key: &[u8], has_encoded_keys: bool) -> bool {
    if has_encoded_keys {
        region.contains_key(&skerry_proto::codec::encode_bytes(key))
    } else {
        region.contains_key(key)
    }
}

fn shorten(text: &mut String) {
    if let Some((end, _)) = text.char_indices().nth(TEXT_LENGTH_MAX) {
        *text = format!("{}…", &text[..end]);
    }
}

/// Whether `text` contains `phrase` as whole words, so that `store 1` is not found in `store 12`.
fn mentions(text: &str, phrase: &str) -> bool {
    !phrase.is_empty()
        && text.match_indices(phrase).any(|(start, _)| {
            !text[..start].ends_with(char::is_alphanumeric)
                && !text[start + phrase.len()..].starts_with(char::is_alphanumeric)
        })
}

/// Returns the first region id in a text, written as `region 6` or `r6`.
fn first_region_id(text: &str) -> Option<u64> {
    let text = text.replace("region ", "r");
    let mut words = text.split([' ', ':', ',', ';']);
    words.find_map(|word| word.strip_prefix('r')?.parse().ok())
}
