//! `skerry ctl events`: the scheduler's list of events.

use serde_json::json;
use skerry_scheduler::api::{calendar, paths};
use skerry_scheduler::state::events::Event;

use super::answer::{Answer, shown, titled};
use crate::error::Result;
use crate::http::{Http, WithJson};
use crate::text::table;

/// The text has the newest last, as a log does.
pub(super) async fn run(http: &Http) -> Result<Answer> {
    let WithJson::<Vec<Event>> { shape, json } = http.get(paths::EVENTS).await?;
    let mut rows = vec![titled(&["time", "level", "event"])];
    rows.extend(
        shape
            .into_iter()
            .rev()
            .map(|it| vec![calendar(it.at_ms), shown(&json!(it.level)), it.text]),
    );
    Ok(Answer { text: table(&rows), json })
}
