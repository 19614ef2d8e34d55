//! `skerry ctl recover`: rebuilds the regions that have lost their majority. It surveys the replicas of the surviving
//! stores, and [`skerry_scheduler::recovery::majority`] derives a plan from them. Without `--yes` the plan is only
//! printed. The command is safe to interrupt and to repeat.
//!
//! A *survey* asks every surviving store to list its replicas. An *order* is one step of the plan, for one store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use skerry_client_core::grpc::{describe_status, endpoint};
use skerry_net::DialerExt as _;
use skerry_proto::boundary::KeyFormatter;
use skerry_proto::metapb::Region;
use skerry_proto::repairpb::repair_client::RepairClient;
use skerry_proto::repairpb::{Inventory, Order, RebuildRequest, Receiver};
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::KeyRange;
use skerry_scheduler::api::paths;
use skerry_scheduler::recovery::majority::{RecoveryPlan, RecoveryPlanner, Survivor};
use skerry_server::scheduler_client::SchedulerClient;

use super::globals::Globals;
use super::output::{CommandOutput, text_row};
use super::region_keys;
use crate::error::{Error, Result};
use crate::http::connect_scheduler;
use crate::output::text::table;

/// The time between two surveys. It is long enough for a leader to notice that it has no majority, and for a region
/// with a majority to elect a leader.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// Limits both the surveys that wait for a stable plan and the rounds that execute it.
const SURVEYS_MAX: usize = 60;
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The most orders in one request, which keeps it below a store's message size limit.
const ORDERS_PER_CALL: usize = 64;
/// The most leaderless regions that an error message lists.
const LISTED_REGIONS_MAX: usize = 10;

const DATA_LOSS_WARNING: &str = "Writes that only the lost stores had are gone, even if they were acknowledged. A \
    transaction across several regions may be left half committed: check the data, or restore a backup.";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The stores that will never come back, separated by commas
    #[arg(long, required = true, value_delimiter = ',', value_name = "STORE,...")]
    lost: Vec<u64>,
    /// Also create empty regions for key ranges that have no surviving replica
    #[arg(long)]
    empty: bool,
    /// Execute the plan; the lost stores can never rejoin the cluster
    #[arg(long)]
    yes: bool,
}

/// Connections to all stores that were not declared lost.
struct SurvivingStores<'a> {
    scheduler: &'a SchedulerClient,
    cluster_id: u64,
    clients: BTreeMap<StoreId, RepairClient>,
}

pub(super) async fn run(arguments: Arguments, globals: &Globals) -> Result<CommandOutput> {
    let http = &globals.http;
    let scheduler = &connect_scheduler(&globals.schedulers).await?;
    let Arguments { lost, empty, yes } = arguments;

    let stores = SurvivingStores::connect(scheduler, &lost).await?;
    let known_regions = scheduler.scan_regions(b"", i32::MAX).await?;
    let known_regions: Vec<Region> =
        known_regions.into_iter().filter_map(|info| info.region).collect();
    let plan = RecoveryPlanner::new(&stores.survey_until_stable().await?).plan();
    let known_stores = http.all_stores().await?.iter().map(|info| info.store.id).collect();
    check_stores_accounted_for(&plan, &known_stores, &lost)?;

    let mut output =
        describe_plan(&plan, &known_regions, empty, region_keys::formatter(scheduler).await?);
    if !yes {
        output.text += "Nothing was changed. Add --yes to execute the plan and ban the lost stores permanently.\n";
        return Ok(output);
    }

    // Ban the lost stores first, so that their old replicas cannot return beside the rebuilt regions.
    for id in lost.iter().filter(|id| known_stores.contains(id)) {
        http.post(&paths::with_parameter(paths::STORE_LOST, id), &()).await?;
    }

    let version = known_regions.iter().map(|region| region.epoch().version).max().unwrap_or(0);
    let holes = stores.execute_plan(empty, version).await?;
    if holes > 0 {
        return Err(Error(format!(
            "{}{holes} ranges have no replica and stay unavailable; see --empty",
            output.text
        )));
    }

    output.text += "Done: every region has a leader. Add stores if replicas are missing: `skerry ctl health`.\n";
    Ok(output)
}

/// Checks that no store is taken for lost only because the scheduler has forgotten it, and that all `lost` ones exist.
fn check_stores_accounted_for(
    plan: &RecoveryPlan,
    known: &BTreeSet<u64>,
    lost: &[u64],
) -> Result<()> {
    let regions = plan.survivors.iter().filter_map(|survivor| survivor.replica.region.as_ref());
    let named: BTreeSet<u64> =
        regions.flat_map(|region| &region.peers).map(|peer| peer.store_id).collect();

    if let Some(id) = lost.iter().find(|id| !known.contains(id) && !named.contains(id)) {
        return Err(Error(format!("there is no store {id}")));
    }
    if let Some(id) = named.difference(known).find(|id| !lost.contains(id)) {
        return Err(Error(format!(
            "store {id} has replicas, but the scheduler does not know it; start it, or add it to --lost"
        )));
    }
    Ok(())
}

impl SurvivingStores<'_> {
    async fn connect<'a>(
        scheduler: &'a SchedulerClient,
        lost: &[u64],
    ) -> Result<SurvivingStores<'a>> {
        let cluster_id = scheduler.cluster_id().await?;
        let mut clients = BTreeMap::new();
        for store in scheduler.stores().await?.iter().filter(|store| !lost.contains(&store.id)) {
            let endpoint = endpoint(&store.address)?.timeout(CALL_TIMEOUT);
            let client = RepairClient::new(scheduler.dialer().connect_lazy(&endpoint));
            clients.insert(StoreId::new(store.id), client.max_decoding_message_size(usize::MAX));
        }
        if clients.is_empty() {
            return Err(Error("no store is left; restore a backup into a new cluster".to_string()));
        }

        Ok(SurvivingStores { scheduler, cluster_id, clients })
    }

    /// Returns the receiver that requests to `store` must name.
    fn receiver(&self, store: StoreId) -> Receiver {
        Receiver { cluster_id: self.cluster_id, store_id: store.get() }
    }

    /// Lists the replicas of every surviving store. Fails if any store does not respond.
    async fn survey(&self) -> Result<Vec<Inventory>> {
        let mut inventories = Vec::new();
        for (store, client) in &self.clients {
            let receiver = self.receiver(*store);
            let response = client.clone().list_replicas(receiver).await.map_err(|status| {
                let id = receiver.store_id;
                let reason = describe_status(&status);
                Error(format!("store {id} does not list its replicas ({reason}); start it, or add it to --lost"))
            })?;
            inventories.push(response.into_inner());
        }
        Ok(inventories)
    }

    /// Surveys the stores until two consecutive surveys give the same plan, and that plan has no unstable regions.
    async fn survey_until_stable(&self) -> Result<Vec<Inventory>> {
        let mut previous_plan = RecoveryPlanner::new(&self.survey().await?).plan();
        for _ in 0..SURVEYS_MAX {
            tokio::time::sleep(SURVEY_INTERVAL).await;
            let inventories = self.survey().await?;
            let plan = RecoveryPlanner::new(&inventories).plan();
            if plan == previous_plan && plan.unstable_regions.is_empty() {
                return Ok(inventories);
            }
            previous_plan = plan;
        }
        Err(Error(
            "regions on the lost stores are still working; are those stores really stopped?"
                .to_string(),
        ))
    }

    /// Plans and sends orders in rounds, until nothing is left to do and every region has a leader. Returns the number
    /// of remaining holes, which are key ranges without a replica. `known_version` is the highest region version that
    /// the scheduler knows.
    async fn execute_plan(&self, fills_holes: bool, known_version: u64) -> Result<usize> {
        let mut leaderless = Vec::new();
        for _ in 0..SURVEYS_MAX {
            let inventories = self.survey_until_stable().await?;
            let planner = RecoveryPlanner::new(&inventories);
            let plan = planner.plan();
            leaderless = planner.leaderless();
            if plan.is_done(fills_holes) && leaderless.is_empty() {
                return Ok(plan.holes.len());
            }

            let id_count = u32::try_from(plan.ids_needed().max(1)).unwrap_or(u32::MAX);
            let ids = self.scheduler.allocate_ids(id_count).await?;
            let version = planner.next_version(known_version);
            self.send(plan.orders(fills_holes, version, ids.into_iter())).await?;
        }

        let region_ids: Vec<_> =
            leaderless.iter().take(LISTED_REGIONS_MAX).map(ToString::to_string).collect();
        let region_ids = region_ids.join(" ");
        Err(Error(format!(
            "the recovery did not finish; it is safe to repeat. Regions without a leader: {region_ids}"
        )))
    }

    /// Sends each store its orders, in batches.
    async fn send(&self, orders: Vec<(StoreId, Order)>) -> Result<()> {
        for (store, client) in &self.clients {
            let receiver = self.receiver(*store);
            let store_orders: Vec<Order> = orders
                .iter()
                .filter(|(target, _)| target == store)
                .map(|(_, order)| order.clone())
                .collect();

            for batch in store_orders.chunks(ORDERS_PER_CALL) {
                let request = RebuildRequest { receiver: Some(receiver), orders: batch.to_vec() };
                client.clone().rebuild(request).await.map_err(|status| {
                    Error(format!("store {} has failed: {}", store.get(), describe_status(&status)))
                })?;
            }
        }
        Ok(())
    }
}

/// What the recovery does to one key range, as the cells of a table row.
struct RangeOutcome {
    region: String,
    rebuilt_from: String,
    possible_loss: String,
}

/// Describes how each key range is rebuilt, and what may be lost. `known_regions` are the scheduler's regions.
fn describe_plan(
    plan: &RecoveryPlan,
    known_regions: &[Region],
    fills_holes: bool,
    formatter: KeyFormatter,
) -> CommandOutput {
    let mut outcomes: Vec<(&KeyRange, RangeOutcome)> = Vec::new();
    for survivor in &plan.survivors {
        for range in &survivor.provided_ranges {
            outcomes.push((range, describe_survivor(survivor, known_regions)));
        }
    }
    for (range, _) in &plan.holes {
        outcomes.push((range, describe_hole(fills_holes)));
    }
    outcomes.sort_by_key(|(range, _)| &range.start);

    let mut rows = vec![text_row(&["region", "start", "end", "rebuilt from", "may be lost"])];
    let mut entries: Vec<Value> = Vec::new();
    for (range, RangeOutcome { region, rebuilt_from, possible_loss }) in outcomes {
        let [start, end] = region_keys::format_range(&formatter, &range.start, &range.end);
        entries.push(json!({
            "region": region,
            "start": start,
            "end": end,
            "rebuilt_from": rebuilt_from,
            "may_be_lost": possible_loss,
        }));
        rows.push(vec![region, start, end, rebuilt_from, possible_loss]);
    }

    let text = if entries.is_empty() {
        "Every region has a majority without these stores.\n".to_string()
    } else {
        format!("{}{DATA_LOSS_WARNING}\n", table(&rows))
    };
    CommandOutput { text, json: json!({ "ranges": entries }) }
}

/// Returns the outcome for a range that has no surviving replica.
fn describe_hole(fills_holes: bool) -> RangeOutcome {
    let source = if fills_holes { "nothing: it is made empty" } else { "nothing: see --empty" };
    RangeOutcome {
        region: "none".to_string(),
        rebuilt_from: source.to_string(),
        possible_loss: "everything".to_string(),
    }
}

/// Returns the outcome for the ranges that are rebuilt from a surviving replica.
fn describe_survivor(survivor: &Survivor, known_regions: &[Region]) -> RangeOutcome {
    let replica = &survivor.replica;
    let region = survivor.replica.region.clone().unwrap_or_default();
    let rebuilt_from = match replica.last_index.saturating_sub(replica.applied_index) {
        0 => format!("store {}", survivor.store.get()),
        count => format!(
            "store {}, with {count} entries that may not have been committed",
            survivor.store.get()
        ),
    };

    let is_current = known_regions
        .iter()
        .any(|known| known.id == region.id && !region.epoch().is_stale(&known.epoch()));
    let possible_loss = if is_current {
        format!("writes after entry {}", replica.last_index)
    } else {
        "much: this replica has missed a split, merge or move".to_string()
    };
    RangeOutcome { region: region.id.to_string(), rebuilt_from, possible_loss }
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::{Peer, RegionEpoch};
    use skerry_proto::repairpb::Replica;

    use super::*;

    #[test]
    fn a_store_that_the_scheduler_has_forgotten_must_be_named_as_lost() {
        let peers = [1, 2, 3].map(|id| Peer { id, store_id: id, ..Peer::default() });
        let region_epoch = Some(RegionEpoch { conf_ver: 3, version: 1 });
        let region = Region { id: 9, region_epoch, peers: peers.into(), ..Region::default() };
        let replica = Replica { region: Some(region), ..Replica::default() };
        let inventory = Inventory { store_id: 1, replicas: vec![replica] };
        let plan = RecoveryPlanner::new(&[inventory]).plan();
        let check = |lost: &[u64]| {
            check_stores_accounted_for(&plan, &[1, 2].into(), lost).map_err(|error| error.0)
        };

        assert!(check(&[2]).unwrap_err().starts_with("store 3 has replicas"));
        assert_eq!(check(&[2, 3]), Ok(()));
        assert_eq!(check(&[2, 3, 4]), Err("there is no store 4".to_string()));
    }
}
