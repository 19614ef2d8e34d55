//! `skerry ctl events`: prints the scheduler's event log.

use serde_json::json;
use skerry_scheduler::api::{format_rfc3339, paths};
use skerry_scheduler::state::events::Event;

use super::output::{CommandOutput, format_value, text_row};
use crate::error::Result;
use crate::http::{HttpClient, WithJson};
use crate::output::text::table;

/// Lists the events. The scheduler returns the newest first, but the table shows it last, as a log file would.
pub(super) async fn run(http: &HttpClient) -> Result<CommandOutput> {
    let WithJson::<Vec<Event>> { decoded: events, json } = http.get(paths::EVENTS).await?;

    let mut rows = vec![text_row(&["time", "level", "event"])];
    for event in events.into_iter().rev() {
        let level = format_value(&json!(event.level));
        rows.push(vec![format_rfc3339(event.at_ms), level, event.text]);
    }
    Ok(CommandOutput { text: table(&rows), json })
}
