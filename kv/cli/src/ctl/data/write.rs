//! The verbs that write: `put`, `delete`, `cas` and `load`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Read as _;
use std::path::PathBuf;

use serde_json::json;
use skerry_backup::json_lines::{self, LineError};
use skerry_client::{Client, Options, Pair, Scan, Swapped, Transaction};

use super::read::Reader;
use super::verbs::{PairArguments, PutArguments, warn_about_wildcards};
use super::{Context, KeyKind};
use crate::ctl::notation::Notation;
use crate::ctl::output::{CommandOutput, ok_output};
use crate::ctl::progress_display::with_client_progress;
use crate::error::{Error, Result};
use crate::output::text::printable;

/// The most raw keys that `delete --prefix` counts for its output. The deletion costs the same for any number of keys,
/// but counting does not.
const COUNTED_KEYS_MAX: usize = 100_000;

impl Context<'_> {
    pub(super) async fn put(&mut self, arguments: PutArguments) -> Result<CommandOutput> {
        let words = arguments.first.notation.parse_all(&arguments.more);
        let (more_pairs, []) = words.as_chunks::<2>() else {
            return Err(Error(
                "the last KEY has no VALUE; quote a value that contains spaces".to_string(),
            ));
        };
        let mut pairs = BTreeMap::from([self.read_pair(arguments.first)?]);
        pairs.extend(more_pairs.iter().map(|[key, value]| (key.clone(), value.clone())));

        // The count reveals a value with spaces that was not quoted, and so became further pairs. `ctl` keeps
        // the plain `ok`, which scripts compare.
        let mut output = ok_output();
        if self.is_shell && pairs.len() > 1 {
            output.text = format!("ok, {} keys\n", pairs.len());
        }

        if arguments.ttl.is_some() {
            self.check_ttl_supported()?;
        }
        match self.kind {
            KeyKind::Raw => {
                for (key, value) in pairs {
                    self.connection
                        .client
                        .raw()
                        .put_with_ttl(key, value, arguments.ttl.unwrap_or(0))
                        .await?;
                }
            }
            KeyKind::Txn => self.in_transaction(async |txn| txn.put_many(&pairs)).await?,
            KeyKind::Etcd(tenant) => tenant.put_many(&pairs).await?,
        }
        Ok(output)
    }

    /// Writes the pairs in a file. Only transactional keys are written atomically, but a failed load can be repeated.
    pub(super) async fn load(&mut self, file: &str, notation: Notation) -> Result<CommandOutput> {
        let kind = match self.kind {
            KeyKind::Raw => Some(json_lines::KeyKind::Raw),
            KeyKind::Txn => Some(json_lines::KeyKind::Txn),
            KeyKind::Etcd(_) => None,
        };
        let pairs = parse_pairs(&self.read_file(file)?, notation, kind)?;
        let count = pairs.len();

        // A store needs much longer for a full batch than for the few keys that `ctl`'s short timeouts are meant for.
        let client = self.connection.client.with_options(Options::default());
        let write = async |client: Client| -> Result<()> {
            match (self.kind, self.txn.as_deref_mut()) {
                (KeyKind::Raw, _) => client.raw().put_many(pairs).await?,
                (KeyKind::Txn, Some(txn)) => txn.put_many(pairs)?,
                (KeyKind::Txn, None) => {
                    client.transaction(async |txn| txn.put_many(&pairs)).await?
                }
                (KeyKind::Etcd(tenant), _) => tenant.load(pairs).await?,
            }
            Ok(())
        };
        with_client_progress(self.is_json, &client, write).await?;

        Ok(CommandOutput {
            text: format!("{count} keys\n"),
            json: json!({ "ok": true, "pairs": count }),
        })
    }

    pub(super) async fn delete(
        &mut self,
        keys: &[OsString],
        notation: Notation,
    ) -> Result<CommandOutput> {
        warn_about_wildcards(keys);
        let keys = notation.parse_all(keys);
        match self.kind {
            KeyKind::Raw => self.connection.client.raw().delete_many(keys).await?,
            KeyKind::Txn => {
                self.in_transaction(async |txn| keys.iter().try_for_each(|key| txn.delete(key)))
                    .await?
            }
            KeyKind::Etcd(tenant) => tenant.delete_many(&keys).await?,
        }
        Ok(ok_output())
    }

    pub(super) async fn delete_prefix(&mut self, prefix: Vec<u8>) -> Result<CommandOutput> {
        if prefix.is_empty() {
            return Err(Error("an empty prefix would remove every key".to_string()));
        }

        let scan = Scan::prefix(&prefix);
        let mut json = json!({ "ok": true });
        let count = match self.kind {
            KeyKind::Raw => {
                let client = &self.connection.client;
                let count =
                    Reader::Raw(client).count(scan.clone().with_limit(COUNTED_KEYS_MAX)).await?;
                json["regions"] = client.raw().delete_range(scan).await?.into();
                count
            }
            KeyKind::Txn => self.in_transaction(async |txn| txn.delete_range(&scan).await).await?,
            KeyKind::Etcd(tenant) => tenant.delete_range(&scan).await?,
        };

        json["keys_counted"] = count.into();
        let is_lower_bound = matches!(self.kind, KeyKind::Raw) && count == COUNTED_KEYS_MAX;
        let or_more = if is_lower_bound { " or more" } else { "" };
        let prefix = printable(&prefix);
        let text = format!("removed all keys that begin with {prefix}: {count}{or_more}\n");
        Ok(CommandOutput { text, json })
    }

    pub(super) async fn compare_and_swap(
        &mut self,
        pair: PairArguments,
        old: Option<OsString>,
        ttl: Option<u64>,
    ) -> Result<CommandOutput> {
        if ttl.is_some() {
            self.check_ttl_supported()?;
        }
        let old = old.map(|old| pair.notation.parse(old));
        let old = old.as_deref();
        let (key, new) = self.read_pair(pair)?;

        let raw = self.connection.client.raw();
        let swapped = match (self.kind, ttl) {
            (KeyKind::Raw, Some(ttl)) => raw.compare_and_swap(key, old, Some(&new), ttl).await?,
            (KeyKind::Raw, None) => raw.compare_and_swap_keeping_ttl(key, old, Some(&new)).await?,
            (KeyKind::Txn, _) => {
                self.in_transaction(async |txn| swap(txn, &key, old, &new).await).await?
            }
            (KeyKind::Etcd(tenant), _) => tenant.compare_and_swap(&key, old, &new).await?,
        };

        match swapped {
            Swapped::Yes => Ok(ok_output()),
            Swapped::No(None) => Err(Error("not set: the key does not exist".to_string())),
            Swapped::No(Some(current)) => {
                Err(Error(format!("not set: it has the value {}", printable(&current))))
            }
        }
    }

    /// Runs `work` in the open transaction. Without one, commits it at once, and retries after a conflict.
    async fn in_transaction<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Transaction) -> skerry_client::Result<T> + Clone,
    ) -> skerry_client::Result<T> {
        match self.txn.as_deref_mut() {
            Some(txn) => work(txn).await,
            None => self.connection.client.transaction(work).await,
        }
    }

    fn read_pair(&self, arguments: PairArguments) -> Result<Pair> {
        let value = match arguments.file {
            Some(file) => self.read_file(&file)?,
            None => arguments.notation.parse(arguments.value.unwrap_or_default()),
        };
        Ok((arguments.notation.parse(arguments.key), value))
    }

    /// Reads a file, or the standard input for `-`.
    fn read_file(&self, file: &str) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let result = match file {
            "-" if self.is_shell => {
                return Err(Error(
                    "the shell reads its commands from standard input; name a file".to_string(),
                ));
            }
            "-" => std::io::stdin().read_to_end(&mut bytes).map(|_| bytes),
            path => std::fs::read(expand_home(path)),
        };
        result.map_err(|error| Error(format!("{file} cannot be read: {error}")))
    }
}

/// Replaces a leading `~/` with the home directory. For a line of our own shell, no other shell has done so.
fn expand_home(path: &str) -> PathBuf {
    match (path.strip_prefix("~/"), std::env::home_dir()) {
        (Some(relative), Some(home)) => home.join(relative),
        _ => PathBuf::from(path),
    }
}

/// Sets a key if its value is `old`. If another transaction changes the key meanwhile, the commit fails.
async fn swap(
    txn: &mut Transaction,
    key: &[u8],
    old: Option<&[u8]>,
    new: &[u8],
) -> skerry_client::Result<Swapped> {
    let current = txn.get(key).await?;
    if current.as_deref() != old {
        return Ok(Swapped::No(current));
    }
    txn.put(key, new)?;
    Ok(Swapped::Yes)
}

/// Parses lines as `scan` or `export` writes them. For a duplicate key, the last value wins.
fn parse_pairs(
    text: &[u8],
    notation: Notation,
    kind: Option<json_lines::KeyKind>,
) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let lines = (1..).zip(text.split(|byte| *byte == b'\n'));
    let parse = |(number, line): (usize, &[u8])| {
        notation.parse_pair(line, kind).map_err(|error| match error {
            LineError::Json(_) => Error(format!("line {number} is not a key, a tab and a value")),
            error => Error(format!("line {number}: {error}")),
        })
    };
    lines.filter(|(_, line)| !line.is_empty()).map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_what_a_scan_prints() {
        let parse = |text: &[u8]| parse_pairs(text, Notation::default(), None);

        let pairs = parse(b"a\t1\n\nb\\x00\xff\t\na\t2\tx\n\t3").unwrap();
        let expected: [(&[u8], &[u8]); 3] = [(b"a", b"2\tx"), (b"b\\x00\xff", b""), (b"", b"3")];
        assert_eq!(pairs, expected.map(|(key, value)| (key.to_vec(), value.to_vec())).into());

        for (wrong, line) in [("a\t1\nb", "line 2"), ("a 1", "line 1")] {
            let error = parse(wrong.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(line), "{error}");
        }
    }
}
