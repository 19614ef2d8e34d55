//! `skerry ctl raw`: gets, puts, deletes and scans raw pairs.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use bytes::Bytes;
use clap::Subcommand;
use futures_util::TryStreamExt;
use serde_json::{Value, json};
use skerry_client::{Client, Scan, Swapped};

use super::output::CommandOutput;
use super::pairs::{
    ScanArguments, format_pairs, format_values, not_found, not_found_with_hint, ok_output,
    unescape_all,
};
use crate::duration_flags::parse_seconds;
use crate::error::{Error, Result};
use crate::output::text::{escape, unescape};

/// The most keys that `delete --prefix` counts for its output. The deletion costs the same for any number of keys, but
/// counting does not.
const COUNTED_KEYS_MAX: usize = 100_000;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print the value of KEY, or fail if it does not exist; with several keys, print the existing ones as `scan` does
    Get {
        /// The keys. \xNN is a byte; any other backslash is literal
        #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
        keys: Vec<String>,
        /// Print the exact bytes of the value, without escapes or a newline
        #[arg(long)]
        bytes: bool,
        /// Print every key that begins with KEY, with its value
        #[arg(long, conflicts_with = "bytes")]
        prefix: bool,
    },
    /// Set KEY to VALUE
    #[command(visible_alias = "set")]
    Put {
        /// The key. \xNN is a byte
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// The new value. \xNN is a byte, in keys too; any other backslash is literal
        #[arg(allow_negative_numbers = true, required_unless_present = "file")]
        value: Option<String>,
        /// Read the exact bytes of the value from FILE; - is standard input
        #[arg(long, value_name = "FILE", conflicts_with = "value")]
        file: Option<String>,
        /// Expire the key after this long, such as 10m or 1h30m; 0 means never
        #[arg(long, default_value_t = 0, value_name = "TIME", value_parser = parse_seconds::<u64>)]
        ttl: u64,
    },
    /// Compare and swap: set KEY to VALUE if its value equals --old; without --old, if KEY does not exist
    Cas {
        /// The key. \xNN is a byte
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// The new value
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// The expected current value
        #[arg(long, allow_negative_numbers = true, value_name = "VALUE")]
        old: Option<String>,
        /// Expire the key after this long, or never with 0; without this, the key keeps its expiry
        #[arg(long, value_name = "TIME", value_parser = parse_seconds::<u64>)]
        ttl: Option<u64>,
    },
    /// Load keys from a file, one per line as `scan` prints them: KEY, a tab, VALUE
    Load {
        /// The file to read; - is standard input
        #[arg(value_name = "FILE")]
        file: String,
    },
    /// Print the remaining TTL of KEY in seconds; 0 means that the key never expires
    Ttl {
        /// The key. \xNN is a byte
        #[arg(allow_negative_numbers = true)]
        key: String,
    },
    /// Delete each KEY; a key need not exist
    #[command(visible_alias = "del")]
    Delete {
        /// The keys. \xNN is a byte
        #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
        keys: Vec<String>,
        /// Delete every key that begins with KEY, however many there are
        #[arg(long)]
        prefix: bool,
    },
    /// Print keys in order, with their values
    Scan(ScanArguments),
}

pub(super) async fn run(command: Command, client: &Client) -> Result<CommandOutput> {
    match command {
        Command::Get { keys, prefix: true, .. } => {
            let pairs = client.raw().stream(Scan::prefix(unescape(single_key(&keys, "--prefix")?)));
            Ok(format_pairs(&pairs.try_collect::<Vec<_>>().await?))
        }
        Command::Get { keys, bytes: true, .. } => {
            let key = unescape(single_key(&keys, "--bytes")?);
            let value = client.raw().get(key).await?.ok_or_else(not_found)?;
            print_bytes(&value)
        }
        Command::Get { keys, .. } => {
            let values = client.raw().get_many(unescape_all(&keys)).await?;
            if values.is_empty() {
                let txn_lookup =
                    async { client.begin().await?.get_many(unescape_all(&keys)).await };
                let hint = "a transactional key of that name exists: use `txn get`";
                return Err(not_found_with_hint(txn_lookup, hint).await);
            }
            format_values(&keys, &values)
        }
        Command::Put { key, value, file, ttl } => {
            let value = match file {
                Some(file) => read_input(&file)?,
                None => unescape(&value.unwrap_or_default()),
            };
            client.raw().put_with_ttl(unescape(&key), value, ttl).await?;
            Ok(ok_output())
        }
        Command::Cas { key, value, old, ttl } => {
            let old = old.as_deref().map(unescape);
            let new = unescape(&value);
            let key = unescape(&key);
            let swapped = match ttl {
                Some(ttl) => {
                    client.raw().compare_and_swap(key, old.as_deref(), Some(&new), ttl).await?
                }
                None => {
                    client
                        .raw()
                        .compare_and_swap_keeping_ttl(key, old.as_deref(), Some(&new))
                        .await?
                }
            };

            match swapped {
                Swapped::Yes => Ok(ok_output()),
                Swapped::No(None) => Err(Error("not set: the key does not exist".to_string())),
                Swapped::No(Some(current)) => {
                    Err(Error(format!("not set: it has the value {}", escape(&current))))
                }
            }
        }
        Command::Load { file } => load(client, &read_input(&file)?).await,
        Command::Ttl { key } => {
            let ttl = client.raw().ttl(unescape(&key)).await?.ok_or_else(not_found)?;
            if ttl == 0 {
                eprintln!("skerry: the key never expires");
            }
            Ok(CommandOutput { text: format!("{ttl}\n"), json: json!({ "ttl": ttl }) })
        }
        Command::Delete { keys, prefix: false } => {
            client.raw().delete_many(unescape_all(&keys)).await?;
            Ok(ok_output())
        }
        Command::Delete { keys, prefix: true } => {
            delete_prefix(client, single_key(&keys, "--prefix")?).await
        }
        Command::Scan(arguments) => arguments.run(|scan| client.raw().stream(scan)).await,
    }
}

async fn delete_prefix(client: &Client, prefix: &str) -> Result<CommandOutput> {
    if prefix.is_empty() {
        return Err(Error("an empty prefix would remove every key".to_string()));
    }

    let scan = Scan::prefix(unescape(prefix)).with_keys_only(true).with_limit(COUNTED_KEYS_MAX);
    let key_count = client.raw().stream(&scan).try_fold(0, async |count, _| Ok(count + 1)).await?;
    let regions = client.raw().delete_range(&scan).await?;

    let or_more = if key_count == COUNTED_KEYS_MAX { " or more" } else { "" };
    let text = format!("removed all keys that begin with {prefix}: {key_count}{or_more}\n");
    Ok(CommandOutput {
        text,
        json: json!({ "ok": true, "regions": regions, "keys_counted": key_count }),
    })
}

/// Writes a value directly to standard output, because it need not be valid UTF-8. Returns an empty output.
fn print_bytes(value: &[u8]) -> Result<CommandOutput> {
    let mut stdout = std::io::stdout().lock();
    let result = stdout.write_all(value).and_then(|()| stdout.flush());
    result.map_err(|error| Error(format!("cannot print the value: {error}")))?;
    Ok(CommandOutput { text: String::new(), json: Value::Null })
}

/// Returns the only key, or an error that says that `flag` takes exactly one.
fn single_key<'a>(keys: &'a [String], flag: &str) -> Result<&'a str> {
    match keys {
        [key] => Ok(key),
        _ => Err(Error(format!("{flag} takes one KEY"))),
    }
}

/// Reads a file, or the standard input for `-`.
fn read_input(file: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let result = match file {
        "-" => std::io::stdin().read_to_end(&mut bytes).map(|_| bytes),
        path => std::fs::read(path),
    };
    result.map_err(|error| Error(format!("{file} cannot be read: {error}")))
}

/// Puts the pairs in `lines`. For a duplicate key, the last value wins. A line is what `scan` prints: the key, a tab,
/// the value. A load that fails may have written some of the keys, and can be repeated.
async fn load(client: &Client, lines: &[u8]) -> Result<CommandOutput> {
    let pairs = parse(lines)?;
    let count = pairs.len();
    client.raw().put_many(pairs).await?;
    Ok(CommandOutput {
        text: format!("{count} keys\n"),
        json: json!({ "ok": true, "pairs": count }),
    })
}

/// Parses the input of `load` into pairs.
fn parse(lines: &[u8]) -> Result<BTreeMap<Vec<u8>, Bytes>> {
    let text = std::str::from_utf8(lines)
        .map_err(|_| Error("the input is not valid text; write bytes as \\xNN".to_string()))?;

    let mut pairs = BTreeMap::new();
    for (index, line) in text.lines().enumerate() {
        let Some((key, value)) = line.split_once('\t') else {
            return Err(Error(format!("line {} is not a key, a tab and a value", index + 1)));
        };
        pairs.insert(unescape(key), Bytes::from(unescape(value)));
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_what_a_scan_prints() {
        let pairs = parse(b"a\t1\nb\\x00\t\na\t2\tx\n").unwrap();
        let expected = [(b"a".to_vec(), Bytes::from("2\tx")), (b"b\0".to_vec(), Bytes::new())];
        assert_eq!(pairs, BTreeMap::from(expected));
        for (wrong, line) in [("a\t1\nb", "line 2"), ("a 1", "line 1")] {
            let error = parse(wrong.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(line), "{error}");
        }
        assert_eq!(parse(b"\t1").unwrap()[&b""[..]], "1");
        assert!(parse(b"\xff\t1").is_err());
    }
}
