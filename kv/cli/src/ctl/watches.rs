//! `skerry ctl watches`: lists and removes named watches.

use clap::Subcommand;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::GcStatusResponse;

use super::globals::Globals;
use super::output::{CommandOutput, ok_output, text_row};
use crate::error::Result;
use crate::http::{WithJson, connect_scheduler};
use crate::output::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the named watches, with their lag
    List,
    /// Stop keeping old versions for a watch whose consumer is gone
    Remove {
        /// The name of the watch
        name: String,
    },
}

/// Lists or removes named watches. Each one is a barrier to garbage collection, so the GC status lists them.
pub(super) async fn run(command: Option<Command>, globals: &Globals) -> Result<CommandOutput> {
    let scheduler = &connect_scheduler(&globals.schedulers).await?;
    if let Some(Command::Remove { name }) = command {
        scheduler.set_watch_barrier(&name, None).await?;
        return Ok(ok_output());
    }

    let WithJson::<GcStatusResponse> { decoded: gc_status, mut json } =
        globals.http.get(paths::GC_STATUS).await?;
    let mut rows = vec![text_row(&["name", "lag", "kept for"])];
    for watch in gc_status.watches {
        rows.push(vec![
            watch.name,
            format!("{} s", watch.lag_seconds),
            format!("{} s", watch.seconds_left),
        ]);
    }
    Ok(CommandOutput { text: table(&rows), json: json["watches"].take() })
}
