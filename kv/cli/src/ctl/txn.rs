//! `skerry ctl txn`: gets, puts, deletes and scans transactional pairs. Each command is one transaction.

use clap::Subcommand;
use skerry_client::Client;

use super::locks;
use super::output::CommandOutput;
use super::pairs::{ScanArguments, format_values, not_found_with_hint, ok_output, unescape_all};
use crate::error::{Error, Result};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print the value of KEY, or fail if it does not exist; with several keys, print the existing ones as `scan` does
    Get {
        /// The keys. \xNN is a byte
        #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Set each KEY to its VALUE atomically
    #[command(visible_alias = "set")]
    Put {
        /// One or more keys, each followed by its value. \xNN is a byte
        #[arg(allow_negative_numbers = true, required = true, num_args = 2.., value_names = ["KEY", "VALUE"])]
        pairs: Vec<String>,
        /// Not supported: only raw keys can expire
        #[arg(long, hide = true)]
        ttl: Option<String>,
    },
    /// Delete each KEY atomically; a key need not exist
    #[command(visible_alias = "del")]
    Delete {
        /// The keys. \xNN is a byte
        #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Print the keys of one snapshot in order, with their values
    Scan(ScanArguments),
    /// List the transactions that hold locks, the oldest first, or abort one
    Locks(locks::Arguments),
}

pub(super) async fn run(
    command: Command,
    client: &Client,
    schedulers: &[String],
) -> Result<CommandOutput> {
    match command {
        Command::Get { keys } => {
            let values = client.begin().await?.get_many(unescape_all(&keys)).await?;
            if values.is_empty() {
                let hint = "a raw key of that name exists: use `raw get`";
                return Err(
                    not_found_with_hint(client.raw().get_many(unescape_all(&keys)), hint).await
                );
            }
            format_values(&keys, &values)
        }
        Command::Put { ttl: Some(_), .. } => {
            Err(Error("only raw keys can expire; use `raw put` with --ttl".to_string()))
        }
        Command::Put { pairs, ttl: None } => {
            let keys_and_values = unescape_all(&pairs);
            let (pairs, []) = keys_and_values.as_chunks() else {
                return Err(Error("the last KEY has no VALUE".to_string()));
            };

            let pairs = pairs.iter().map(|[key, value]| (key, value.clone()));
            client.transaction(async |txn| txn.put_many(pairs.clone())).await?;
            Ok(ok_output())
        }
        Command::Delete { keys } => {
            let keys = unescape_all(&keys);
            client.transaction(async |txn| keys.iter().try_for_each(|key| txn.delete(key))).await?;
            Ok(ok_output())
        }
        Command::Locks(arguments) => locks::run(arguments, client, schedulers).await,
        Command::Scan(arguments) => {
            let txn = client.begin().await?;
            arguments.run(|scan| txn.stream(scan)).await
        }
    }
}
