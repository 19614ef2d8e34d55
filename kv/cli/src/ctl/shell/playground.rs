//! The shell's `playground` command, which controls the stores and the sample load of a playground.

use serde_json::{Value, json};
use skerry_scheduler::api::paths;

use crate::ctl::output::{CommandOutput, format_value, text_row};
use crate::error::{Error, Result};
use crate::http::{HttpClient, decode_json};
use crate::output::text::table;
use crate::serve::playground::controls::{Action, LoadStatus, Status};

/// Carries out `action`, if there is one, and shows the playground's status.
pub(super) async fn run(http: &HttpClient, action: Option<Action>) -> Result<CommandOutput> {
    let json: Value = match action {
        Some(action) => http.post_unprefixed(paths::PLAYGROUND, &action).await?,
        None => http.get_unprefixed(paths::PLAYGROUND).await?,
    };
    let Some(status) = decode_json::<Option<Status>>(json.clone())? else {
        return Err(Error("this cluster is not a playground".to_string()));
    };

    let mut rows = vec![text_row(&["store", "address", "state"])];
    for store in status.stores {
        rows.push(vec![store.id.to_string(), store.address, format_value(&json!(store.state))]);
    }

    let load = match status.load {
        None => "off".to_string(),
        Some(LoadStatus { committed, failed, error }) => {
            let error = error.map(|error| format!(" ({error})")).unwrap_or_default();
            format!("on, {committed} committed, {failed} failed{error}")
        }
    };
    Ok(CommandOutput { text: format!("{}sample load: {load}\n", table(&rows)), json })
}
