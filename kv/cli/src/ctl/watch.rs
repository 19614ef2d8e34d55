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
    /// The key, or the first of a range
    key: String,
    /// The first key beyond the range
    end: Option<String>,
    /// All keys that begin with KEY
    #[arg(long, conflicts_with = "end")]
    prefix: bool,
    /// Raw keys, and not those of transactions
    #[arg(long)]
    raw: bool,
    /// Begin "now", with a "snapshot" of all pairs, after a timestamp, or after a token that --json has printed
    #[arg(long, value_name = "START", default_value = "now")]
    from: String,
    /// With API version 2, another keyspace than DEFAULT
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
        (options.from, options.name) = (self.from.as_str().into(), self.name.clone());
        if self.raw { options.raw() } else { options }
    }
}

/// Returns only an error: it has printed all else.
pub(super) async fn run(
    arguments: Arguments,
    scheduler: SchedulerClient,
    is_json: bool,
) -> Result<CommandOutput> {
    let client = connect(scheduler.into(), arguments.keyspace.as_deref()).await?;
    let mut messages = WatchMessages::new(client.watch(arguments.options()).await?);
    let mut left = arguments.limit.unwrap_or(u64::MAX);
    while left > 0 {
        let message = messages.next().await?;
        left -= u64::from(!matches!(
            message.body,
            WatchMessageBody::Start | WatchMessageBody::Checkpoint
        ));
        let text = if is_json {
            serde_json::to_string(&message)? + "\n"
        } else {
            format_message(&message)
        };
        match std::io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
            written => written?,
        }
    }
    std::process::exit(0)
}

async fn connect(scheduler: Arc<SchedulerClient>, keyspace: Option<&str>) -> Result<Client> {
    let client = Client::from_scheduler(scheduler.clone(), GrpcOptions::UNARY).await?;
    let Some(name) = keyspace else { return Ok(client) };
    if client.keyspace().is_none() {
        return Err(Error("only a cluster of API version 2 has keyspaces".into()));
    }
    let found = scheduler.keyspace(name).await?;
    let id = found.id.filter(|_| found.state() == KeyspaceState::Enabled);
    match id.and_then(|id| KeyspaceId::try_from(id).ok()) {
        None => Err(Error(format!("the keyspace {name} is not enabled"))),
        id => Ok(client.in_keyspace(id)),
    }
}

/// Returns a line for each change, with tabs between its timestamp, if it has one, a verb, and keys or values.
fn format_message(WatchMessage { body, ts, .. }: &WatchMessage) -> String {
    let line = |verb: &str, fields: &[&[u8]]| {
        let first = ts.iter().cloned().chain([verb.to_string()]);
        first.chain(fields.iter().map(|it| escape(it))).collect::<Vec<_>>().join("\t") + "\n"
    };
    let change = |WatchItem { key, value, .. }: &WatchItem| match value {
        Some(value) => line("put", &[&key.0, &value.0]),
        None => line("delete", &[&key.0]),
    };
    match body {
        WatchMessageBody::Start | WatchMessageBody::Checkpoint => String::new(),
        WatchMessageBody::Commit { changes } => changes.iter().map(change).collect(),
        WatchMessageBody::DeleteRange { start, end } => line("delete_range", &[&start.0, &end.0]),
        WatchMessageBody::Reload { start, end, pairs } => {
            line("reload", &[&start.0, &end.0]) + &pairs.iter().map(change).collect::<String>()
        }
    }
}

pub(super) async fn run_watches(
    named: WatchesArguments,
    http: &HttpClient,
    scheduler: &SchedulerClient,
) -> Result<CommandOutput> {
    if let Some(Command::Remove { name }) = named.command {
        scheduler.set_watch_barrier(&name, None).await?;
        return Ok(ok_output());
    }
    let WithJson::<GcStatusResponse> { shape, mut json } = http.get(paths::GC_STATUS).await?;
    let mut rows = vec![text_row(&["name", "lag", "kept for"])];
    for watch in shape.watches {
        rows.push(vec![
            watch.name,
            format!("{} s", watch.lag_seconds),
            format!("{} s", watch.seconds_left),
        ]);
    }
    Ok(CommandOutput { text: table(&rows), json: json["watches"].take() })
}
