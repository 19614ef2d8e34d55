//! `skerry ctl watch` prints changes as they happen. `skerry ctl watches` lists and removes named watches.

use std::io::{ErrorKind, Write as _};
use std::sync::Arc;

use clap::{Args, Subcommand};
use skerry_client::{Client, KeyspaceId, WatchOptions};
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions, SchedulerClient};
use skerry_proto::keyspacepb::KeyspaceState;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::GcStatusResponse;
use skerry_server::http_api::watch_messages::{
    WatchItem, WatchMessage, WatchMessageBody, WatchMessages,
};

use super::output::{CommandOutput, text_row};
use super::pairs::ok_output;
use crate::error::{Error, Result};
use crate::http::{HttpClient, WithJson};
use crate::output::text::{escape, table, unescape};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The key to watch, or the start of a range
    key: String,
    /// The end of the range, exclusive
    end: Option<String>,
    /// Watch all keys that begin with KEY
    #[arg(long, conflicts_with = "end")]
    prefix: bool,
    /// Watch raw keys instead of transactional keys
    #[arg(long)]
    raw: bool,
    /// Start "now", with a "snapshot" of all pairs, after a timestamp, or after a resume token printed by --json
    #[arg(long, value_name = "START", default_value = "now")]
    from: String,
    /// The keyspace, with API version 2; default: DEFAULT
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Keep old versions under this name, so that --from can resume the watch for a day
    #[arg(long)]
    name: Option<String>,
    /// Exit after this many events, not counting checkpoints
    #[arg(long, value_name = "COUNT")]
    limit: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct WatchesArguments {
    /// Default: list
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the named watches, with their lag
    List,
    /// Stop keeping old versions for a watch whose consumer is gone
    Remove {
        /// The name of the watch
        name: String,
    },
}

impl Arguments {
    fn options(&self) -> WatchOptions {
        let key = unescape(&self.key);
        let mut options = match &self.end {
            Some(end) => WatchOptions::range(key, unescape(end)),
            None if self.prefix => WatchOptions::prefix(key),
            None => WatchOptions::key(key),
        };
        options.from = self.from.as_str().into();
        options.name = self.name.clone();
        if self.raw { options.raw() } else { options }
    }
}

/// Prints events until the limit is reached or standard output is closed, and then exits the process, so that the
/// caller prints nothing more. Returns only on an error.
pub(super) async fn run(
    arguments: Arguments,
    scheduler: SchedulerClient,
    is_json: bool,
) -> Result<CommandOutput> {
    let client = connect(scheduler.into(), arguments.keyspace.as_deref()).await?;
    let mut messages = WatchMessages::new(client.watch(arguments.options()).await?);

    let mut remaining_events = arguments.limit.unwrap_or(u64::MAX);
    while remaining_events > 0 {
        let message = messages.next().await?;
        if !matches!(message.body, WatchMessageBody::Start | WatchMessageBody::Checkpoint) {
            remaining_events -= 1;
        }

        let text = if is_json {
            serde_json::to_string(&message)? + "\n"
        } else {
            format_message(&message)
        };
        match std::io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
            result => result?,
        }
    }
    std::process::exit(0)
}

/// Connects a client to the named keyspace, which must be enabled, or to the default one.
async fn connect(scheduler: Arc<SchedulerClient>, keyspace: Option<&str>) -> Result<Client> {
    let client = Client::from_scheduler(scheduler.clone(), GrpcOptions::UNARY).await?;
    let Some(name) = keyspace else { return Ok(client) };
    if client.keyspace().is_none() {
        return Err(Error("only a cluster of API version 2 has keyspaces".into()));
    }

    let metadata = scheduler.keyspace(name).await?;
    let id = metadata.id.filter(|_| metadata.state() == KeyspaceState::Enabled);
    match id.and_then(|id| KeyspaceId::try_from(id).ok()) {
        None => Err(Error(format!("the keyspace {name} is not enabled"))),
        Some(id) => Ok(client.in_keyspace(Some(id))),
    }
}

/// Formats a message as one line per change. The tab-separated columns are the timestamp, if there is one, the
/// operation, and its keys or values.
fn format_message(WatchMessage { body, ts, .. }: &WatchMessage) -> String {
    let format_line = |operation: &str, fields: &[&[u8]]| {
        let mut columns: Vec<String> = ts.iter().cloned().collect();
        columns.push(operation.to_string());
        columns.extend(fields.iter().map(|field| escape(field)));
        columns.join("\t") + "\n"
    };
    let format_change = |WatchItem { key, value, .. }: &WatchItem| match value {
        Some(value) => format_line("put", &[&key.0, &value.0]),
        None => format_line("delete", &[&key.0]),
    };

    match body {
        WatchMessageBody::Start | WatchMessageBody::Checkpoint => String::new(),
        WatchMessageBody::Commit { changes } => changes.iter().map(format_change).collect(),
        WatchMessageBody::DeleteRange { start, end } => {
            format_line("delete_range", &[&start.0, &end.0])
        }
        WatchMessageBody::Reload { start, end, pairs } => {
            format_line("reload", &[&start.0, &end.0])
                + &pairs.iter().map(format_change).collect::<String>()
        }
    }
}

/// Lists or removes named watches. Each one is a barrier to garbage collection, so the GC status lists them.
pub(super) async fn run_watches(
    arguments: WatchesArguments,
    http: &HttpClient,
    scheduler: &SchedulerClient,
) -> Result<CommandOutput> {
    if let Some(Command::Remove { name }) = arguments.command {
        scheduler.set_watch_barrier(&name, None).await?;
        return Ok(ok_output());
    }

    let WithJson::<GcStatusResponse> { decoded: gc_status, mut json } =
        http.get(paths::GC_STATUS).await?;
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
