//! The verb `inspect`: shows where a key is stored, and its versions and lock as far as its kind has them.

use serde_json::{Value, json};
use skerry_client_core::{ClientExt as _, InspectExt as _, KeyHistory, KeyLocation};
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdserverpb::KeyValue;
use skerry_proto::kvrpcpb::MvccLimit;
use skerry_scheduler::api::format_rfc3339;

use super::{Context, KeyKind};
use crate::ctl::output::{CommandOutput, text_row};
use crate::error::{Error, Result};
use crate::output::text::{bytes_to_json, escape, escape_truncated, table};

impl Context<'_> {
    pub(super) async fn inspect(&self, key: &[u8], limit: usize) -> Result<CommandOutput> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let client = &self.connection.client;
        let mut report = Report::new(&self.locate(key).await?);

        let is_stored = match self.kind {
            KeyKind::Raw => {
                let value = client.raw().get(key).await?;
                if let Some(value) = &value {
                    report.add("value", &escape_truncated(value), bytes_to_json(value));
                }
                match client.raw().ttl(key).await? {
                    Some(0) => report.add("ttl", "none", json!(0)),
                    Some(seconds) => report.add("ttl", &format!("{seconds} s"), json!(seconds)),
                    None => {}
                }
                value.is_some()
            }
            KeyKind::Txn => {
                let limit = MvccLimit { versions: limit as u64, value_bytes: u64::MAX };
                let history = client.key_history(key, limit).await?;
                report.add_history(&history);
                !history.versions.is_empty()
            }
            KeyKind::Etcd(tenant) => {
                // One version more shows whether there are older ones.
                let versions = tenant.versions(key, limit.saturating_add(1)).await?;
                report.add_revisions(&versions, limit);
                !versions.is_empty()
            }
        };

        if !is_stored {
            report.add("value", &self.not_found(&[key.to_vec()]).await.to_string(), Value::Null);
        }
        Ok(report.output)
    }

    async fn locate(&self, key: &[u8]) -> Result<KeyLocation> {
        let client = &self.connection.client;
        match self.kind {
            KeyKind::Raw => Ok(client.locate_key(client.raw_codec(), key).await?),
            KeyKind::Txn => Ok(client.locate_key(client.txn_codec(), key).await?),
            KeyKind::Etcd(tenant) => {
                let route =
                    self.connection.scheduler.region(&TenantId(tenant.id).start_key()).await?;
                let region =
                    route.region.ok_or_else(|| Error("the tenant has no region".to_string()))?;
                let leader =
                    route.leader.filter(|peer| peer.store_id != 0).map(|peer| peer.store());
                Ok(KeyLocation { region, leader })
            }
        }
    }
}

/// Builds the output: one line for each fact, and then a table of versions. Only the JSON has long values in full.
struct Report {
    output: CommandOutput,
}

impl Report {
    fn new(KeyLocation { region, leader }: &KeyLocation) -> Report {
        let leader = leader.map(|store| store.get());
        let leader_text = leader.map_or_else(|| "none".to_string(), |id| format!("store {id}"));
        let stores: Vec<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
        let stores_text = stores.iter().map(u64::to_string).collect::<Vec<_>>().join(",");

        let mut report = Report { output: CommandOutput::NONE };
        report.add("region", &region.id.to_string(), json!(region.id));
        report.add("leader", &leader_text, json!(leader));
        report.add("stores", &stores_text, json!(stores));
        report
    }

    fn add(&mut self, name: &str, text: &str, json: Value) {
        self.output.text += &format!("{name:8}{text}\n");
        self.output.json[name] = json;
    }

    fn add_history(&mut self, history: &KeyHistory) {
        match &history.lock {
            None => self.add("lock", "none", Value::Null),
            Some(lock) => {
                let start_ts = lock.start_ts.get();
                let text = format!(
                    "{}, held by transaction {start_ts} with the primary key {}",
                    lock.kind,
                    escape(&lock.primary)
                );
                let json = json!({
                    "kind": lock.kind,
                    "start_ts": start_ts,
                    "primary_key": bytes_to_json(&lock.primary),
                    "ttl_ms": lock.ttl_ms,
                });
                self.add("lock", &text, json);
            }
        }

        let mut rows = vec![text_row(&["commit ts", "time", "kind", "value"])];
        let mut entries = Vec::new();
        for version in &history.versions {
            rows.push(vec![
                version.commit_ts.get().to_string(),
                format_rfc3339(version.commit_ts.physical_ms()),
                version.kind.to_string(),
                version.value.as_deref().map(escape_truncated).unwrap_or_default(),
            ]);
            entries.push(json!({
                "commit_ts": version.commit_ts.get(),
                "start_ts": version.start_ts.get(),
                "kind": version.kind,
                "value": version.value.as_deref().map(bytes_to_json),
            }));
        }
        self.add_versions(&rows, entries, history.has_more);
    }

    fn add_revisions(&mut self, versions: &[KeyValue], limit: usize) {
        let mut rows = vec![text_row(&["revision", "version", "lease", "value"])];
        let mut entries = Vec::new();
        for kv in versions.iter().take(limit) {
            rows.push(vec![
                kv.mod_revision.to_string(),
                kv.version.to_string(),
                if kv.lease == 0 { "-".to_string() } else { format!("{:x}", kv.lease) },
                escape_truncated(&kv.value),
            ]);
            entries.push(json!({
                "revision": kv.mod_revision,
                "version": kv.version,
                "lease": kv.lease,
                "value": bytes_to_json(&kv.value),
            }));
        }
        self.add_versions(&rows, entries, versions.len() > limit);
    }

    fn add_versions(&mut self, rows: &[Vec<String>], entries: Vec<Value>, has_more: bool) {
        if !entries.is_empty() {
            self.output.text += &format!("\n{}", table(rows));
        }
        if has_more {
            self.output.text += "There are older versions: add --limit 0\n";
        }
        self.output.json["versions"] = entries.into();
        self.output.json["has_more"] = has_more.into();
    }
}
