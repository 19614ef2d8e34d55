//! `skerry ctl events`: the scheduler's list of events.

use serde_json::json;
use skerry_scheduler::api::{format_rfc3339, paths};
use skerry_scheduler::state::events::Event;

use super::output::{CommandOutput, format_value, text_row};
use crate::error::Result;
use crate::http::{HttpClient, WithJson};
use crate::output::text::table;

/// The text has the newest last, as a log does.
pub(super) async fn run(http: &HttpClient) -> Result<CommandOutput> {
    let WithJson::<Vec<Event>> { shape, json } = http.get(paths::EVENTS).await?;
    let mut rows = vec![text_row(&["time", "level", "event"])];
    rows.extend(
        shape
            .into_iter()
            .rev()
            .map(|it| vec![format_rfc3339(it.at_ms), format_value(&json!(it.level)), it.text]),
    );
    Ok(CommandOutput { text: table(&rows), json })
}
