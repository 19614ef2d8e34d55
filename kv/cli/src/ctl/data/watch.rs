//! The verb `watch`: prints changes until its limit is reached or standard output is closed.

use std::io::IsTerminal as _;
use std::ops::ControlFlow;
use std::time::Duration;

use serde_json::json;
use skerry_client::{Options, WatchOptions};
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse};
use skerry_proto::region::is_before_end;
use skerry_server::http_api::watch_messages::{
    WatchItem, WatchMessage, WatchMessageBody, WatchMessages,
};

use super::verbs::WatchArguments;
use super::{Context, KeyKind, Tenant};
use crate::ctl::notation::OutputFormat;
use crate::ctl::output::{CommandOutput, print_bytes};
use crate::error::{Error, Result};
use crate::output::text::bytes_to_json;

/// How often the log of an etcd tenant is read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a watch waits for an etcd tenant that is unavailable.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

impl Context<'_> {
    pub(super) async fn watch(&self, arguments: WatchArguments) -> Result<CommandOutput> {
        let printer = EventPrinter {
            remaining: arguments.limit.unwrap_or(u64::MAX),
            is_json: self.is_json,
            format: arguments.notation.output_format(),
        };
        match self.kind {
            KeyKind::Etcd(tenant) => watch_tenant(tenant, arguments, printer).await?,
            KeyKind::Raw | KeyKind::Txn => self.watch_keyspace(arguments, printer).await?,
        }
        Ok(CommandOutput::NONE)
    }

    async fn watch_keyspace(
        &self,
        arguments: WatchArguments,
        mut printer: EventPrinter,
    ) -> Result<()> {
        let is_raw = matches!(self.kind, KeyKind::Raw);
        let range = arguments.range();
        let mut options = WatchOptions::range(range.start, range.end);
        options.from = arguments.from.as_str().into();
        options.name = arguments.name;
        if is_raw {
            options = options.raw();
        }

        // A watch should outlast faults, so it does not use the short timeouts of the other verbs.
        let client = self.connection.client.with_options(Options::default());
        let mut messages = WatchMessages::new(client.watch(options).await?);
        announce(if is_raw { "raw" } else { "transactional" });

        while printer.remaining > 0 {
            printer.print_message(&messages.next().await?)?;
        }
        Ok(())
    }
}

/// Follows a tenant's log, as a continuous backup does. Each revision that changes a watched key is one event.
async fn watch_tenant(
    tenant: &Tenant,
    arguments: WatchArguments,
    mut printer: EventPrinter,
) -> Result<()> {
    if arguments.name.is_some() {
        return Err(Error("only a watch of transactional keys can have a --name".to_string()));
    }
    let revision = match arguments.from.as_str() {
        "now" | "snapshot" => tenant.latest_revision().await?,
        text => text.parse::<i64>().map_err(|_| {
            Error("for etcd keys, --from takes now, snapshot or a revision".to_string())
        })?,
    };
    announce("etcd");

    let range = arguments.range();
    if arguments.from == "snapshot" {
        let mut pairs = Vec::new();
        let collect = |pair| {
            pairs.push(pair);
            ControlFlow::Continue(())
        };
        tenant.scan(&range, Some(revision), collect).await?;
        printer.print_revision(
            revision,
            pairs.iter().map(|(key, value)| (&key[..], Some(&value[..]))),
        )?;
    }

    let mut request =
        ChangesRequest { tenant_id: tenant.id, revision, ..ChangesRequest::default() };
    while printer.remaining > 0 {
        let response = tokio::time::timeout(STALL_TIMEOUT, read_log(tenant, request)).await;
        let response = response.map_err(|_| {
            Error(format!("the tenant is unavailable; resume with --from {}", request.revision))
        })??;

        // The log has the changes of all keys of the tenant.
        let mut changes = response.load.unwrap_or_default().changes;
        changes.retain(|kv| kv.key[..] >= range.start[..] && is_before_end(&kv.key, &range.end));
        for event in changes.chunk_by(|one, next| one.mod_revision == next.mod_revision) {
            // The log marks a deletion with version 0.
            let changes =
                event.iter().map(|kv| (&kv.key[..], (kv.version != 0).then_some(&kv.value[..])));
            printer.print_revision(event[0].mod_revision, changes)?;
        }

        // The fingerprint lets the store check that the next read continues the same history.
        request.revision = response.revision;
        request.fingerprint = response.fingerprint;
        if !response.has_more {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Reads the next revisions of a tenant, and retries for as long as it is unavailable.
async fn read_log(tenant: &Tenant, request: ChangesRequest) -> Result<ChangesResponse> {
    loop {
        match tenant.admin.changes(request).await {
            Err(skerry_admin::Error::Unavailable(_) | skerry_admin::Error::Scheduler(_)) => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(response) if response.needs_export => {
                return Err(Error(format!(
                    "the changes after revision {} are compacted, too large or not in this tenant's history; \
                     start again with --from snapshot",
                    request.revision
                )));
            }
            result => return Ok(result?),
        }
    }
}

/// Tells a user at a terminal what is watched, because a watch of the wrong kind of key just stays silent.
fn announce(kind: &str) {
    if std::io::stderr().is_terminal() {
        eprintln!("Watching {kind} keys. Press Ctrl-C to stop.");
    }
}

struct EventPrinter {
    /// How many more events to print. It becomes 0 when standard output is closed.
    remaining: u64,
    is_json: bool,
    format: OutputFormat,
}

impl EventPrinter {
    fn print_message(&mut self, message: &WatchMessage) -> Result<()> {
        if !matches!(message.body, WatchMessageBody::Start | WatchMessageBody::Checkpoint) {
            self.remaining -= 1;
        }
        let text = if self.is_json {
            (serde_json::to_string(message)? + "\n").into()
        } else {
            format_message(self.format, message)
        };
        self.write(&text)
    }

    /// Prints the changes of an etcd revision. A key without a value was deleted.
    fn print_revision<'a>(
        &mut self,
        revision: i64,
        changes: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Result<()> {
        if self.remaining == 0 {
            return Ok(());
        }
        self.remaining -= 1;

        if self.is_json {
            let changes: Vec<_> = changes
                .map(|(key, value)| json!({ "key": bytes_to_json(key), "value": value.map(bytes_to_json) }))
                .collect();
            return self.write(
                format!("{}\n", json!({ "revision": revision, "changes": changes })).as_bytes(),
            );
        }

        let revision = revision.to_string();
        let lines = changes
            .flat_map(|(key, value)| format_change(self.format, Some(&revision), key, value));
        self.write(&lines.collect::<Vec<u8>>())
    }

    fn write(&mut self, text: &[u8]) -> Result<()> {
        if !print_bytes(text)? {
            self.remaining = 0;
        }
        Ok(())
    }
}

/// Formats a message as one line per change. The tab-separated columns are the timestamp, if there is one, the
/// operation, and its keys or values.
fn format_message(format: OutputFormat, WatchMessage { body, ts, .. }: &WatchMessage) -> Vec<u8> {
    let ts = ts.as_deref();
    let format_range = |operation, start: &[u8], end: &[u8]| {
        format_event(format, ts, operation, &[("start", start), ("end", end)])
    };
    let format_changes = |changes: &[WatchItem]| -> Vec<u8> {
        let lines = changes.iter().flat_map(|WatchItem { key, value, .. }| {
            format_change(format, ts, &key.0, value.as_ref().map(|value| &value.0[..]))
        });
        lines.collect()
    };

    match body {
        WatchMessageBody::Start | WatchMessageBody::Checkpoint => Vec::new(),
        WatchMessageBody::Commit { changes } => format_changes(changes),
        WatchMessageBody::DeleteRange { start, end } => {
            format_range("delete_range", &start.0, &end.0)
        }
        WatchMessageBody::Reload { start, end, pairs } => {
            [format_range("reload", &start.0, &end.0), format_changes(pairs)].concat()
        }
    }
}

/// Formats a put, or a delete if there is no value.
fn format_change(
    format: OutputFormat,
    ts: Option<&str>,
    key: &[u8],
    value: Option<&[u8]>,
) -> Vec<u8> {
    match value {
        Some(value) => format_event(format, ts, "put", &[("key", key), ("value", value)]),
        None => format_event(format, ts, "delete", &[("key", key)]),
    }
}

fn format_event(
    format: OutputFormat,
    ts: Option<&str>,
    operation: &str,
    fields: &[(&str, &[u8])],
) -> Vec<u8> {
    let ts_column = ts.map(|ts| format!("{ts}\t")).unwrap_or_default();
    [format!("{ts_column}{operation}\t").into_bytes(), format.line(fields)].concat()
}
