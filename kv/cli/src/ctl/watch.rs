//! `skerry ctl watch` prints changes as they happen. `skerry ctl watches` lists and removes named watches.

use std::io::{ErrorKind, Write as _};
use std::sync::Arc;

use clap::{Args, Subcommand};
use skerry_client::grpc::{GrpcOptions, SchedulerClient};
use skerry_client::{Client, KeyspaceId, WatchOptions};
use skerry_proto::keyspacepb::KeyspaceState;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::shapes::GcShape;
use skerry_server::http_api::messages::{Body, Item, Message, Messages};

use super::answer::{Answer, titled};
use super::pairs::done;
use crate::error::{Error, Result};
use crate::http::{Http, WithJson};
use crate::text::{escape, table, unescape};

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
pub(super) struct Named {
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
) -> Result<Answer> {
    let client = connect(scheduler.into(), arguments.keyspace.as_deref()).await?;
    let mut messages = Messages::new(client.watch(arguments.options()).await?);
    let mut left = arguments.limit.unwrap_or(u64::MAX);
    while left > 0 {
        let message = messages.next().await?;
        left -= u64::from(!matches!(message.body, Body::Start | Body::Checkpoint));
        let text = if is_json { serde_json::to_string(&message)? + "\n" } else { lines(&message) };
        match std::io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
            written => written?,
        }
    }
    std::process::exit(0)
}

async fn connect(scheduler: Arc<SchedulerClient>, keyspace: Option<&str>) -> Result<Client> {
    let client = Client::over_grpc(scheduler.clone(), GrpcOptions::CALLS).await?;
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
fn lines(Message { body, ts, .. }: &Message) -> String {
    let line = |verb: &str, fields: &[&[u8]]| {
        let first = ts.iter().cloned().chain([verb.to_string()]);
        Vec::from_iter(first.chain(fields.iter().map(|it| escape(it)))).join("\t") + "\n"
    };
    let change = |Item { key, value, .. }: &Item| match value {
        Some(value) => line("put", &[&key.0, &value.0]),
        None => line("delete", &[&key.0]),
    };
    match body {
        Body::Start | Body::Checkpoint => String::new(),
        Body::Commit { changes } => changes.iter().map(change).collect(),
        Body::DeleteRange { start, end } => line("delete_range", &[&start.0, &end.0]),
        Body::Reload { start, end, pairs } => {
            line("reload", &[&start.0, &end.0]) + &String::from_iter(pairs.iter().map(change))
        }
    }
}

pub(super) async fn named(
    named: Named,
    http: &Http,
    scheduler: &SchedulerClient,
) -> Result<Answer> {
    if let Some(Command::Remove { name }) = named.command {
        scheduler.set_watch_barrier(&name, None).await?;
        return Ok(done());
    }
    let WithJson::<GcShape> { shape, mut json } = http.get(paths::GC_STATUS).await?;
    let mut rows = vec![titled(&["name", "lag", "kept for"])];
    for watch in shape.watches {
        rows.push(vec![
            watch.name,
            format!("{} s", watch.lag_seconds),
            format!("{} s", watch.seconds_left),
        ]);
    }
    Ok(Answer { text: table(&rows), json: json["watches"].take() })
}
