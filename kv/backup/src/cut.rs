//! Takes a *cut*: engine snapshots (*views*) of all regions that show the raw pairs of one moment.
//! `kv/storage/src/raw/cut.rs` has the stores' side, and says why that is consistent.
//!
//! The backup's timestamp is taken while raw writes are held, so both kinds of data are of the same moment.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use skerry_base::backoff::Backoff;
use skerry_client::{Client, Error, Result};
use skerry_client_core::{BackupExt as _, ClientExt as _};
use skerry_proto::backuppb::CutRequest;
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::metapb::Region;
use skerry_proto::region::{KeyBounds, compare_ends};
use skerry_proto::types::StoreId;

use crate::manifest::first_gap_or_overlap;
use crate::range::skip_tenants;

/// The timeout of one step, which is longer than a store waits for its regions. A store that hangs delays the cut by
/// this much, but blocks no write.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The first delay after a failed attempt, in which an election or a split can finish. The delay doubles, because each
/// attempt may block writes.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// An attempt fails after this many consecutive rounds in which the stores confirm no further region.
const STALLS_MAX: usize = 4;
/// How long a new [`DeletionDelay`] waits for the range deletions that stores have already admitted.
const DELETION_DRAIN_TIME: Duration = Duration::from_millis(500);

/// Regions in key order, each with the store that has its view.
type Regions = Vec<(Region, StoreId)>;

/// A consistent set of region views. The stores keep them until the cut is released or no longer renewed.
pub(crate) struct Cut {
    /// A timestamp that identifies the cut at the stores.
    pub(crate) id: u64,
    /// The timestamp of the backup.
    pub(crate) ts: u64,
    /// An upper bound on how long raw writes were held.
    pub(crate) write_pause: Duration,
    /// How long the scheduler or the slowest store took to respond.
    pub(crate) round_trip: Duration,
    /// All regions but those of etcd's tenants, in key order, each with the store that has its view.
    pub(crate) regions: Regions,
    /// The stores that take part.
    stores: BTreeSet<StoreId>,
}

/// Makes range deletions wait at the stores, across all cuts of one backup. This only helps the backup to finish.
/// Correctness does not depend on it, because a deletion that gets through is still detected.
pub(crate) struct DeletionDelay {
    /// A timestamp that no cut has as its id.
    id: u64,
    stores: BTreeSet<StoreId>,
}

impl DeletionDelay {
    /// Returns a delay that has no effect until [`DeletionDelay::begin`] is called.
    pub(crate) fn new(id: u64) -> DeletionDelay {
        DeletionDelay { id, stores: BTreeSet::new() }
    }

    /// Extends the delay to the stores of `cut`, and gives the deletions in flight time to end.
    pub(crate) async fn begin(&mut self, client: &Client, cut: &Cut) {
        self.stores.extend(&cut.stores);
        self.renew(client).await;
        client.runtime().sleep(DELETION_DRAIN_TIME).await;
    }

    /// Keeps the delay from expiring at the stores.
    pub(crate) async fn renew(&self, client: &Client) {
        client.broadcast_cut_step(&self.stores, self.id, Step::DelayDeletions).await;
    }

    pub(crate) async fn end(&self, client: &Client) {
        client.broadcast_cut_step(&self.stores, self.id, Step::Release).await;
    }
}

impl Cut {
    /// Takes a cut, and retries until the client's timeout. Every region of raw or transactional keys needs a leader.
    pub(crate) async fn take(client: &Client) -> Result<Cut> {
        let options = client.options().with_attempt_timeout(STEP_TIMEOUT);
        let runtime = client.runtime();
        let client = &client.with_options(options);
        let deadline = runtime.now() + options.timeout;

        let mut stores = BTreeSet::new();
        let mut backoff = Backoff::exponential(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            match Cut::try_take(client, &mut stores).await {
                Err(Error::Busy(reason)) if runtime.now() >= deadline => {
                    return Err(Error::Busy(
                        reason.with_context("cannot take a consistent snapshot of all regions"),
                    ));
                }
                Err(Error::Busy(_)) => runtime.sleep(backoff.next_delay()).await,
                result => return result,
            }
        }
    }

    /// Makes one attempt. `stores` collects the stores that were discovered, so that the next attempt starts with them.
    async fn try_take(client: &Client, stores: &mut BTreeSet<StoreId>) -> Result<Cut> {
        let started_at = client.runtime().now();
        let id = client.timestamp().await?.get();
        let timestamp_latency = client.runtime().now() - started_at;

        let attempt = async {
            let (participants, store_latency) = prepare(client, id, stores).await?;
            let round_trip = store_latency.max(timestamp_latency).min(STEP_TIMEOUT);
            // Stores hold writes for four round trips: one from `Hold` to `Pin`, one for the timestamp, one for lagging
            // regions to catch up, and one to spare.
            let extra_time = 4 * round_trip;
            let options = client.options().with_attempt_timeout(STEP_TIMEOUT + extra_time);
            let client = &client.with_options(options);
            let hold = CutRequest {
                context: None,
                cut: id,
                step: Step::Hold.into(),
                extra_hold_millis: extra_time.as_millis() as u32,
            };

            // Raw writes wait from `Hold` to `Pin`. The timestamp is taken in between, so it matches the views.
            if let Some(error) = broadcast(client, &participants, &hold).await.error {
                return Err(error);
            }
            let ts = client.timestamp().await?.get();
            let responses = broadcast_step(client, &participants, id, Step::Pin).await;

            Ok(Cut {
                id,
                ts,
                write_pause: responses.held_for,
                round_trip,
                regions: confirm_all(client, id, responses).await?,
                stores: participants,
            })
        };

        let result = attempt.await;
        if result.is_err() {
            // Some stores may still hold writes.
            let _ = broadcast_step(client, stores, id, Step::Release).await;
        }
        result
    }

    /// Returns the store that has the view of the region at `boundary`.
    pub(crate) fn store_at(&self, boundary: &[u8]) -> StoreId {
        let (_, store) = &self.regions_from(boundary)[0];
        *store
    }

    /// Returns the region at `boundary`, and all after it.
    pub(crate) fn regions_from(&self, boundary: &[u8]) -> &[(Region, StoreId)] {
        let next_index = self.regions.partition_point(|(region, _)| region.start_key <= boundary);
        &self.regions[next_index - 1..]
    }

    /// Sends [`Step::Keep`] or [`Step::Release`]. A store that misses it drops its views later by itself.
    pub(crate) async fn send_step(&self, client: &Client, step: Step) {
        let _ = broadcast_step(client, &self.stores, self.id, step).await;
    }
}

/// Sends [`Step::Prepare`] until no further store is discovered, and adds the discovered ones to `stores`. Returns the
/// stores that responded in the last round, and how long the slowest of them took.
async fn prepare(
    client: &Client,
    id: u64,
    stores: &mut BTreeSet<StoreId>,
) -> Result<(BTreeSet<StoreId>, Duration)> {
    loop {
        // Failures are ignored, because a store that does not respond may not lead any region.
        let StepResponses { regions, stores: responding_stores, latency, .. } =
            broadcast_step(client, stores, id, Step::Prepare).await;
        let missing_region = match find_uncovered_key(&regions) {
            Some(uncovered_key) => Some(client.look_up_region(uncovered_key).await?),
            None => None,
        };

        // Any store with a replica may be a leader, and may know about further regions.
        let known_regions = regions.iter().map(|(region, _)| region).chain(&missing_region);
        let previous_store_count = stores.len();
        stores.extend(known_regions.flat_map(|region| &region.peers).map(|peer| peer.store()));
        if stores.len() == previous_store_count {
            return Ok((responding_stores, latency));
        }
    }
}

/// Repeats [`Step::Pin`] until the confirmed views cover all keys. `responses` are the responses to the first `Pin`.
async fn confirm_all(client: &Client, id: u64, mut responses: StepResponses) -> Result<Regions> {
    let mut backoff = Backoff::linear(Duration::ZERO, RETRY_DELAY_MIN);
    let mut stalls = 0;
    let mut confirmed_max = responses.regions.len();
    while let Some(uncovered_key) = find_uncovered_key(&responses.regions) {
        if stalls == STALLS_MAX || responses.error.is_some() {
            let region = client.look_up_region(uncovered_key).await?.id;
            let cause = responses.error.map_or(String::new(), |error| format!(" ({error})"));
            return Err(Error::Busy(
                format!("region {region} has no leader, or its leader has changed{cause}").into(),
            ));
        }

        client.runtime().sleep(backoff.next_delay()).await;
        responses = broadcast_step(client, &responses.stores, id, Step::Pin).await;
        if responses.regions.len() > confirmed_max {
            confirmed_max = responses.regions.len();
            stalls = 0;
            backoff.reset();
        } else {
            stalls += 1;
        }
    }
    Ok(responses.regions)
}

/// The responses of all stores to one step.
#[derive(Default)]
struct StepResponses {
    /// The regions that the stores contribute, in key order. No region lies within another.
    regions: Regions,
    /// The stores that have completed the step.
    stores: BTreeSet<StoreId>,
    /// The longest time for which a store held raw writes. Only [`Step::Pin`] reports it.
    held_for: Duration,
    /// How long the slowest successful response took.
    latency: Duration,
    /// The first failure.
    error: Option<Error>,
}

/// Sends a step to all `stores` at once.
async fn broadcast_step(
    client: &Client,
    stores: &BTreeSet<StoreId>,
    id: u64,
    step: Step,
) -> StepResponses {
    let request = CutRequest { cut: id, step: step.into(), ..CutRequest::default() };
    broadcast(client, stores, &request).await
}

/// Sends a request to all `stores` at once, and merges their responses.
async fn broadcast(
    client: &Client,
    stores: &BTreeSet<StoreId>,
    request: &CutRequest,
) -> StepResponses {
    let started_at = client.runtime().now();
    let send = |store: StoreId| async move {
        let response = client.send_cut_request(store, request.clone()).await;
        (response, client.runtime().now() - started_at)
    };
    let responses = join_all(stores.iter().copied().map(send)).await;

    let mut merged = StepResponses::default();
    for (store, (response, latency)) in stores.iter().zip(responses) {
        match response {
            Ok(response) => {
                merged.stores.insert(*store);
                merged.latency = merged.latency.max(latency);
                merged.held_for =
                    merged.held_for.max(Duration::from_micros(response.held_micros()));
                merged.regions.extend(response.regions.into_iter().map(|region| (region, *store)));
            }
            Err(error) => {
                let reason = format!("store {}: {error}", store.get());
                merged.error.get_or_insert(Error::Busy(reason.into()));
            }
        }
    }

    merged.regions.retain(|(region, _)| !bounds_without_tenants(region).is_empty());

    // After a move, a split or a merge, several stores may have views of the same keys. Any one of these views is
    // sufficient.
    merged.regions.sort_by(|(one, _), (other, _)| {
        one.start_key.cmp(&other.start_key).then(compare_ends(&other.end_key, &one.end_key))
    });
    merged.regions.dedup_by(|(next, _), (previous, _)| {
        compare_ends(&next.end_key, &previous.end_key).is_le()
    });
    merged
}

/// Returns the first boundary at which the regions leave a gap or overlap. The etcd tenants are ignored.
fn find_uncovered_key(regions: &Regions) -> Option<&[u8]> {
    first_gap_or_overlap(regions.iter().map(|(region, _)| bounds_without_tenants(region)))
}

fn bounds_without_tenants(region: &Region) -> KeyBounds<'_> {
    KeyBounds::new(skip_tenants(&region.start_key), skip_tenants(&region.end_key))
}
