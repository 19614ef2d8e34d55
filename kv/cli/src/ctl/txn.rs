//! `skerry ctl txn`: gets, puts, deletes and scans transactional pairs. Each of these is one transaction.

use clap::Subcommand;
use skerry_client::Client;

use super::locks;
use super::output::CommandOutput;
use super::pairs::{ScanArguments, format_values, not_found_with_hint, ok_output, unescape_all};
use crate::error::{Error, Result};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print the value of KEY, and fail if there is none; of several keys, print those that exist as `scan` does
    Get {
        /// The keys. \xNN is a byte
        #[arg(allow_negative_numbers = true, required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Set each KEY to its VALUE, all or none
    #[command(visible_alias = "set")]
    Put {
        /// One or more keys, each followed by its value. \xNN is a byte
        #[arg(allow_negative_numbers = true, required = true, num_args = 2.., value_names = ["KEY", "VALUE"])]
        pairs: Vec<String>,
        /// Refused: only raw keys can expire
        #[arg(long, hide = true)]
        ttl: Option<String>,
    },
    /// Delete each KEY, all or none; a key need not exist
    #[command(visible_alias = "del")]
    Delete {
        /// The keys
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
            let found = client.begin().await?.get_many(unescape_all(&keys)).await?;
            if found.is_empty() {
                let hint = "a raw key of that name exists: use `raw get`";
                return Err(not_found_with_hint(client.get_many(unescape_all(&keys)), hint).await);
            }
            format_values(&keys, &found)
        }
        Command::Put { ttl: Some(_), .. } => {
            Err(Error("only raw keys can expire; use `raw put` with --ttl".to_string()))
        }
        Command::Put { pairs, ttl: None } => {
            let words = unescape_all(&pairs);
            let (pairs, []) = words.as_chunks() else {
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
