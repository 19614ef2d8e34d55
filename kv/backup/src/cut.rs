//! Takes a *cut*: views of all regions that show the raw pairs of one moment. `kv/src/raw/cut.rs` has the stores' side,
//! and says why that is consistent.
//!
//! The backup's timestamp is taken while raw writes are held, so both kinds of data are of the same moment.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use skerry_client::{Client, Error, Options, Result};
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;

use crate::manifest::first_flaw;

/// Longer than a store waits for its regions. A store that hangs delays the cut by this much, but holds no write.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed attempt, in which an election or a split can end. It doubles, because an attempt may have
/// held writes.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Cut {
    pub(crate) id: u64,
    /// The timestamp of the backup.
    pub(crate) ts: u64,
    /// An upper bound on how long raw writes were held.
    pub(crate) pause: Duration,
    /// All regions in key order, each with the store that has its view.
    pub(crate) regions: Regions,
}

type Regions = Vec<(Region, StoreId)>;

impl Cut {
    /// Tries until the client's timeout. That needs a moment at which every region has a leader.
    pub(crate) async fn take(client: &Client) -> Result<Cut> {
        let options = Options { attempt_timeout: STEP_TIMEOUT, ..client.options() };
        let (client, clock) = (&client.with_options(options), client.carrier());
        let (end, mut stores) = (clock.now() + options.timeout, BTreeSet::new());
        let mut pause = PAUSE_MIN;
        loop {
            match Cut::attempt(client, &mut stores).await {
                Err(Error::Busy(reason)) if clock.now() >= end => {
                    return Err(Error::Busy(format!(
                        "no moment of all regions was found: {reason}"
                    )));
                }
                Err(Error::Busy(_)) => clock.sleep(pause).await,
                result => return result,
            }
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    async fn attempt(client: &Client, stores: &mut BTreeSet<StoreId>) -> Result<Cut> {
        let id = client.timestamp().await?.get();
        let taken = async {
            let leaders = stores_of(&prepare(client, id, stores).await?);
            let began = client.carrier().now();
            on_all(client, &leaders, id, Step::Hold).await.1?;
            let ts = client.timestamp().await?.get();
            let (regions, result) = on_all(client, &leaders, id, Step::Pin).await;
            let pause = client.carrier().now() - began;
            result?;
            match flaw_in(&regions) {
                None => Ok(Cut { id, ts, pause, regions }),
                Some(_) => Err(Error::Busy("a region has split or changed its leader".to_string())),
            }
        };
        let taken = taken.await;
        if taken.is_err() {
            // Some stores may still hold writes.
            let _ = on_all(client, stores, id, Step::Release).await;
        }
        taken
    }

    /// Returns the store that has the view of the region at `boundary`.
    pub(crate) fn store_at(&self, boundary: &[u8]) -> StoreId {
        let after = self.regions.partition_point(|(region, _)| region.start_key <= boundary);
        self.regions[after - 1].1
    }

    /// Sends [`Step::Keep`] or [`Step::Release`]. A store that misses it drops its views later by itself.
    pub(crate) async fn send_step(&self, client: &Client, step: Step) {
        let _ = on_all(client, &stores_of(&self.regions), self.id, step).await;
    }
}

/// Prepares the cut until the leaders cover all keys. Adds to `stores` those that it learns of on the way.
async fn prepare(client: &Client, id: u64, stores: &mut BTreeSet<StoreId>) -> Result<Regions> {
    loop {
        // A store that does not respond may well lead nothing, so its error matters only if a region is missing.
        let (regions, result) = on_all(client, stores, id, Step::Prepare).await;
        let Some(flaw) = flaw_in(&regions) else { return Ok(regions) };
        let (missing, known) = (client.look_up_region(flaw).await?, stores.len());
        let seen = regions.iter().map(|(region, _)| region).chain([&missing]);
        stores.extend(seen.flat_map(|region| &region.peers).map(|peer| peer.store()));
        if stores.len() == known {
            let cause = result.err().map_or(String::new(), |error| format!(" ({error})"));
            return Err(Error::Busy(format!("region {} has no leader{cause}", missing.id)));
        }
    }
}

/// Sends a step to all `stores` at once. Returns the regions that they name in key order, and the first failure.
async fn on_all(
    client: &Client,
    stores: &BTreeSet<StoreId>,
    id: u64,
    step: Step,
) -> (Regions, Result<()>) {
    let responses = join_all(stores.iter().map(|store| client.step_cut(*store, id, step))).await;
    let (mut regions, mut result) = (Regions::new(), Ok(()));
    for (store, response) in stores.iter().zip(responses) {
        match response {
            Ok(named) => regions.extend(named.into_iter().map(|region| (region, *store))),
            Err(error) => {
                result = result.and(Err(Error::Busy(format!("store {}: {error}", store.get()))));
            }
        }
    }
    regions.sort_by(|(one, _), (other, _)| one.start_key.cmp(&other.start_key));
    (regions, result)
}

fn stores_of(regions: &Regions) -> BTreeSet<StoreId> {
    regions.iter().map(|(_, store)| *store).collect()
}

fn flaw_in(regions: &Regions) -> Option<&[u8]> {
    first_flaw(regions.iter().map(|(region, _)| region.bounds()))
}
