//! Explains a read that has found nothing. Most often, the keys were written as another kind.

use std::io::{IsTerminal as _, stderr};
use std::time::Duration;

use skerry_client::Scan;

use super::read::Reader;
use super::{Context, KeyKind, Tenant};
use crate::error::Error;

/// How long the lookup for a hint may take. A hint is not worth a long wait for a lock.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a read was looking for.
#[derive(Clone, Copy)]
enum Missing<'a> {
    Keys(&'a [Vec<u8>]),
    Range(&'a Scan),
}

impl Context<'_> {
    /// Returns the error for missing keys. It says so if one of them exists as another kind of key.
    pub(super) async fn not_found(&self, keys: &[Vec<u8>]) -> Error {
        match self.hint(Missing::Keys(keys)).await {
            Some(hint) => Error(format!("not found; {hint}")),
            None => Error("not found".to_string()),
        }
    }

    /// Prints the likely reason why a range has no keys, if there is one.
    pub(super) async fn explain_empty_range(&self, range: &Scan) {
        // For a script, an empty range is an ordinary result, and not worth further requests.
        if !stderr().is_terminal() {
            return;
        }

        if !range.end.is_empty() && range.start >= range.end {
            eprintln!("skerry: the range is empty; START must be less than END, also in reverse");
        } else if let Some(hint) = self.hint(Missing::Range(range)).await {
            eprintln!("skerry: no keys; {hint}");
        }
    }

    /// Says which other kind of key has what is missing, and how to read it.
    async fn hint(&self, missing: Missing<'_>) -> Option<String> {
        let kind =
            tokio::time::timeout(HINT_TIMEOUT, self.other_kind_with(missing)).await.ok()??;
        let (description, selection, command) = match kind {
            KeyKind::Raw => ("a raw", "raw", "raw"),
            KeyKind::Txn => ("a transactional", "txn", "txn"),
            KeyKind::Etcd(_) => ("an etcd", "etcd", "etcd kv"),
        };
        let (finding, verb) = match missing {
            Missing::Keys(_) => ("of that name exists", "get"),
            Missing::Range(_) => ("exists in that range", "scan"),
        };

        let advice = if self.is_shell {
            format!("switch with `use {selection}`")
        } else {
            format!("use `{command} {verb}`")
        };
        Some(format!("{description} key {finding}: {advice}"))
    }

    /// Looks among the other kinds of key. Of etcd's tenants, it tries only the default one.
    async fn other_kind_with(&self, missing: Missing<'_>) -> Option<KeyKind> {
        for kind in [KeyKind::Raw, KeyKind::Txn] {
            if self.exists_instead_as(&kind, missing).await {
                return Some(kind);
            }
        }

        let kind = KeyKind::Etcd(Box::new(Tenant::existing_default(self.connection).await.ok()?));
        self.exists_instead_as(&kind, missing).await.then_some(kind)
    }

    async fn exists_instead_as(&self, kind: &KeyKind, missing: Missing<'_>) -> bool {
        if std::mem::discriminant(kind) == std::mem::discriminant(self.kind) {
            return false;
        }
        let Ok(reader) = Reader::open(&self.connection.client, kind, None).await else {
            return false;
        };

        match missing {
            Missing::Keys(keys) => {
                reader.get_many(keys).await.is_ok_and(|values| !values.is_empty())
            }
            Missing::Range(range) => {
                reader.keys(range.clone().with_limit(1)).await.is_ok_and(|keys| !keys.is_empty())
            }
        }
    }
}
