//! *Pins* keep [expiry](crate::expire) from deleting what a restore or a standby is reading.
//!
//! A *location* is the directory or bucket that holds the backups. A pin is the empty file `pin-TS-READER` in it. While
//! it is there, expiry keeps the last backup at or before that timestamp, and all that follows it. A reader renews its
//! pin while it works, so the pin of an abandoned reader ages, and is finally ignored.
//!
//! Pins lie at the top of the location, and need no content. A directory or a file that a reader has created under
//! another account might be unreadable for the scheduler.
//!
//! **Invariant.** If a reader has pinned a backup and then finds it unexpired, no expiry deletes it. The reader writes
//! its pin before it reads the hint `oldest`, and an expiry writes that hint before it lists the pins, so at least one
//! of them sees the other. Checked by `a_pin_keeps_its_backup_until_it_is_removed`.

use std::time::Duration;

use bytes::Bytes;
use skerry_base::runtime::run_until;

use crate::cluster::{Cluster, sleep};
use crate::error::Result;
use crate::repository::Repository;

const PREFIX: &str = "pin-";

/// How often a reader renews its pin.
pub(crate) const RENEW_INTERVAL: Duration = Duration::from_secs(60);
/// How long a pin lasts without renewal. This leaves a day to resume an interrupted restore, or to restart a standby.
const TTL_MS: i64 = 86_400_000;

/// A pin, as a listing shows it.
struct PinFile {
    name: String,
    ts: u64,
    reader: String,
    modified_ms: i64,
}

/// One reader's pin in a location.
///
/// A reader may have no right to write there, and must be able to read all the same. So failures are ignored.
pub(crate) struct Pin<'a> {
    repository: &'a Repository,
    /// Identifies the reader. It is the same for all runs of a command, so that a later run takes over the pin.
    reader: String,
}

impl<'a> Pin<'a> {
    pub(crate) fn new(repository: &'a Repository, reader: String) -> Pin<'a> {
        Pin { repository, reader }
    }

    /// Pins all that is needed to restore `ts` and later moments, in place of what this reader had pinned before.
    pub(crate) async fn set(&self, ts: u64) {
        let name = format!("{PREFIX}{ts}-{}", self.reader);
        // The old pin is removed only once the new one exists, so that the reader is never without a pin.
        if self.repository.put(&name.as_str().into(), Bytes::new()).await.is_ok() {
            self.remove_all_but(Some(ts)).await;
        }
    }

    /// Runs `work`, and meanwhile renews the pin that was set at `ts`.
    pub(crate) async fn renew_during<T>(
        &self,
        cluster: &dyn Cluster,
        ts: u64,
        work: impl Future<Output = T>,
    ) -> T {
        let renew = async {
            loop {
                sleep(cluster, RENEW_INTERVAL).await;
                self.set(ts).await;
            }
        };
        run_until(renew, work).await.expect("the renewal never ends")
    }

    pub(crate) async fn remove(&self) {
        self.remove_all_but(None).await;
    }

    async fn remove_all_but(&self, kept_ts: Option<u64>) {
        for pin in self.repository.pins().await.unwrap_or_default() {
            if pin.reader == self.reader && Some(pin.ts) != kept_ts {
                let _ = self.repository.delete(&pin.name.into()).await;
            }
        }
    }
}

impl Repository {
    /// Returns the lowest timestamp that is pinned at `now_ms`, by the object store's clock. Deletes abandoned pins.
    pub(crate) async fn oldest_pinned_ts(&self, now_ms: i64) -> Result<Option<u64>> {
        let (live, abandoned): (Vec<_>, Vec<_>) =
            self.pins().await?.into_iter().partition(|pin| now_ms - pin.modified_ms < TTL_MS);
        for pin in abandoned {
            let _ = self.delete(&pin.name.into()).await;
        }
        Ok(live.iter().map(|pin| pin.ts).min())
    }

    /// Whether an expiry has deleted backup `number`, or is about to.
    pub(crate) async fn has_expired(&self, number: u64) -> Result<bool> {
        match self.read_oldest_hint().await? {
            // A location that has lost its backups numbers them from 1 again, but may still have the old hint.
            Some(oldest) if number < oldest => self.has_manifest(oldest).await,
            _ => Ok(false),
        }
    }

    async fn pins(&self) -> Result<Vec<PinFile>> {
        let listing = self.store.list_with_delimiter(None).await;
        let listing = listing.map_err(|error| self.storage_error("list", &"".into(), error))?;

        let pins = listing.objects.iter().filter_map(|object| {
            let name = object.location.filename()?;
            let (ts, reader) = name.strip_prefix(PREFIX)?.split_once('-')?;
            Some(PinFile {
                name: name.to_string(),
                ts: ts.parse().ok()?,
                reader: reader.to_string(),
                modified_ms: object.last_modified.timestamp_millis(),
            })
        });
        Ok(pins.collect())
    }
}
