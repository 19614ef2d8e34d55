//! Selects the lines of a text trace, as in `TRACE=region=6,show=leader+message`.

use std::fmt;
use std::str::FromStr;

use super::{Category, Event, contains, mentions};
use crate::text_from_environment;
use crate::trace::{Moment, SECOND};

/// Conditions that an event must all meet. The default selects everything except messages.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    region: Option<u64>,
    store: Option<u64>,
    key: Option<String>,
    categories: Option<Vec<&'static str>>,
    from: Moment,
    to: Option<Moment>,
}

/// A condition that could not be parsed.
#[derive(Debug)]
pub struct InvalidFilter(String);

impl fmt::Display for InvalidFilter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "`{}` is not one of region=ID, store=ID, key=KEY, from=SECONDS, to=SECONDS, show={}",
            self.0,
            Category::NAMES.join("+")
        )
    }
}

impl FromStr for Filter {
    type Err = InvalidFilter;

    fn from_str(text: &str) -> Result<Filter, InvalidFilter> {
        let mut filter = Filter::default();
        for condition in text.split(',') {
            filter.add(condition).ok_or_else(|| InvalidFilter(condition.to_string()))?;
        }
        Ok(filter)
    }
}

impl Filter {
    /// Returns the filter in the variable `TRACE`, if that is set. Panics if it is invalid.
    pub fn from_environment() -> Option<Filter> {
        let text = text_from_environment("TRACE")?;
        Some(text.parse::<Filter>().unwrap_or_else(|error| panic!("TRACE: {error}")))
    }

    /// Adds a condition. Returns `None` if it is invalid.
    fn add(&mut self, condition: &str) -> Option<()> {
        let (name, value) = condition.split_once('=')?;
        let moment =
            || value.parse::<f64>().ok().map(|seconds| (seconds * SECOND as f64) as Moment);
        match name {
            "region" => self.region = Some(value.parse().ok()?),
            "store" => self.store = Some(value.parse().ok()?),
            "key" => self.key = Some(value.to_string()),
            "from" => self.from = moment()?,
            "to" => self.to = Some(moment()?),
            "show" => {
                let find = |name: &str| Category::NAMES.into_iter().find(|known| *known == name);
                self.categories = Some(value.split('+').map(find).collect::<Option<Vec<_>>>()?);
            }
            _ => return None,
        }
        Some(())
    }

    /// Whether a moment is in the selected period.
    pub(super) fn covers(&self, at: Moment) -> bool {
        at >= self.from && self.to.is_none_or(|to| at <= to)
    }

    pub(super) fn selects(&self, event: &Event, has_encoded_keys: bool) -> bool {
        let is_shown = match &self.categories {
            Some(names) => names.contains(&event.category.name()),
            None => event.category != Category::Message || self.region.is_some(),
        };
        if !is_shown || !self.covers(event.at) {
            return false;
        }

        // A fault anywhere may explain what happens to the selected store, region or key.
        if event.category == Category::Fault {
            return true;
        }

        let region = event.region.as_deref();
        let has_store = |id: u64| {
            let name = format!("store {id}");
            let is_on_a_store = event.lane.starts_with("store ");
            event.lane == name
                || event.receiver == name
                || (!is_on_a_store && mentions(&event.text, &name))
        };
        let has_key = |key: &str| {
            if !event.keys.is_empty() {
                return event.keys.iter().any(|own| own.escape_ascii().to_string() == key);
            }
            mentions(&event.text, key)
                || region.is_some_and(|region| contains(region, key.as_bytes(), has_encoded_keys))
        };
        self.region.is_none_or(|id| region.is_some_and(|region| region.id == id))
            && self.store.is_none_or(has_store)
            && self.key.as_deref().is_none_or(has_key)
    }
}
