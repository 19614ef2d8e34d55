//! `skerry ctl recover`: rebuilds the regions that have lost their majority, by the plan of
//! [`skerry_scheduler::recovery::majority`]. Without `--yes` it only prints that plan. Safe to interrupt and to repeat.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use skerry_client_core::grpc::{describe_status, endpoint};
use skerry_net::DialerExt as _;
use skerry_net::pool::ConnectionPool;
use skerry_proto::boundary::KeyFormatter;
use skerry_proto::metapb::Region;
use skerry_proto::repairpb::repair_client::RepairClient;
use skerry_proto::repairpb::{Inventory, Order, RebuildRequest, Receiver};
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::KeyRange;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::StoreInfo;
use skerry_scheduler::recovery::majority::{RecoveryPlan, RecoveryPlanner, Survivor};
use skerry_server::scheduler_client::SchedulerClient;

use super::output::{CommandOutput, text_row};
use super::region_keys;
use crate::error::{Error, Result};
use crate::http::HttpClient;
use crate::output::text::table;

/// Between two surveys: long enough for a leader without a majority to notice, and for the others to elect one.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
const SURVEYS_MAX: usize = 60;
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Keeps a request below the size limit of a store.
const ORDERS_PER_CALL: usize = 64;

const DATA_LOSS_WARNING: &str = "Writes that only the lost stores had are gone, even if they were acknowledged. A transaction \
    across several regions may be left half committed: check the data, or restore a backup.";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The stores that will never come back, separated by commas
    #[arg(long, required = true, value_delimiter = ',', value_name = "STORE,...")]
    lost: Vec<u64>,
    /// Also create empty regions for keys of which no replica is left
    #[arg(long)]
    empty: bool,
    /// Carry the plan out; the lost stores are refused from then on
    #[arg(long)]
    yes: bool,
}

/// The stores that are left.
struct SurvivingStores<'a> {
    scheduler: &'a SchedulerClient,
    cluster_id: u64,
    addresses: BTreeMap<StoreId, String>,
    channels: ConnectionPool<StoreId>,
}

pub(super) async fn run(
    arguments: Arguments,
    http: &HttpClient,
    scheduler: &SchedulerClient,
) -> Result<CommandOutput> {
    let Arguments { lost, empty, yes } = arguments;
    for id in &lost {
        http.get::<StoreInfo>(&paths::with_parameter(paths::STORE, id)).await?;
    }
    let stores = SurvivingStores::connect(scheduler, &lost).await?;
    let known = scheduler.scan_regions(b"", i32::MAX).await?;
    let known: Vec<Region> = known.into_iter().filter_map(|found| found.region).collect();
    let plan = RecoveryPlanner::new(&stores.survey_until_stable().await?).plan();
    let mut answer = describe_plan(&plan, &known, empty, region_keys::formatter(scheduler).await?);
    if !yes {
        answer.text += "Nothing was changed. With --yes this is done, and the lost stores are refused for ever.\n";
        return Ok(answer);
    }
    for id in &lost {
        http.post(&paths::with_parameter(paths::STORE_LOST, id), &()).await?;
    }
    let version = known.iter().map(|region| region.epoch().version).max().unwrap_or(0);
    let holes = stores.execute_plan(empty, version).await?;
    if holes > 0 {
        return Err(Error(format!(
            "{}{holes} ranges have no replica and stay unavailable; see --empty",
            answer.text
        )));
    }
    answer.text += "Done: every region has a leader. Add stores if replicas are missing: `skerry ctl health`.\n";
    Ok(answer)
}

impl SurvivingStores<'_> {
    async fn connect<'a>(
        scheduler: &'a SchedulerClient,
        lost: &[u64],
    ) -> Result<SurvivingStores<'a>> {
        let cluster_id = scheduler.cluster_id().await?;
        let addresses: BTreeMap<_, _> = scheduler
            .stores()
            .await?
            .into_iter()
            .filter(|store| !lost.contains(&store.id))
            .map(|store| (StoreId::new(store.id), store.address))
            .collect();
        if addresses.is_empty() {
            Err(Error("no store is left; restore a backup into a new cluster".to_string()))
        } else {
            Ok(SurvivingStores {
                scheduler,
                cluster_id,
                addresses,
                channels: ConnectionPool::default(),
            })
        }
    }

    /// Returns the receiver that requests to `store` must name, and a client of that store.
    fn client(&self, store: StoreId) -> Result<(Receiver, RepairClient)> {
        let dialer = self.scheduler.dialer();
        let pooled = self.channels.get_or_connect(&store, &self.addresses[&store], |address| {
            endpoint(address).map(|endpoint| dialer.connect_lazy(&endpoint.timeout(CALL_TIMEOUT)))
        })?;
        let receiver = Receiver { cluster_id: self.cluster_id, store_id: store.get() };
        let client = RepairClient::new(pooled.connection().clone());
        Ok((receiver, client.max_decoding_message_size(usize::MAX)))
    }

    async fn survey(&self) -> Result<Vec<Inventory>> {
        let mut inventories = Vec::new();
        for store in self.addresses.keys() {
            let (receiver, mut client) = self.client(*store)?;
            let listed = client.list_replicas(receiver).await.map_err(|status| {
                let id = receiver.store_id;
                let reason = describe_status(&status);
                Error(format!("store {id} does not list its replicas ({reason}); start it, or add it to --lost"))
            })?;
            inventories.push(listed.into_inner());
        }
        Ok(inventories)
    }

    /// Surveys the stores until the plan is the same twice in a row, and waits for nothing.
    async fn survey_until_stable(&self) -> Result<Vec<Inventory>> {
        let mut before = RecoveryPlanner::new(&self.survey().await?).plan();
        for _ in 0..SURVEYS_MAX {
            tokio::time::sleep(SURVEY_INTERVAL).await;
            let inventories = self.survey().await?;
            let plan = RecoveryPlanner::new(&inventories).plan();
            if plan == before && plan.unstable_regions.is_empty() {
                return Ok(inventories);
            }
            before = plan;
        }
        Err(Error(
            "regions on the lost stores are still working; are those stores really stopped?"
                .to_string(),
        ))
    }

    /// Returns how many holes are left.
    async fn execute_plan(&self, fills_holes: bool, known_version: u64) -> Result<usize> {
        let mut waiting = Vec::new();
        for _ in 0..SURVEYS_MAX {
            let inventories = self.survey_until_stable().await?;
            let survey = RecoveryPlanner::new(&inventories);
            let plan = survey.plan();
            waiting = survey.leaderless();
            if plan.is_done(fills_holes) && waiting.is_empty() {
                return Ok(plan.holes.len());
            }
            let ids = self
                .scheduler
                .allocate_ids(u32::try_from(plan.ids_needed().max(1)).unwrap_or(u32::MAX))
                .await?;
            self.send(plan.orders(
                fills_holes,
                survey.next_version(known_version),
                ids.into_iter(),
            ))
            .await?;
        }
        let waiting =
            waiting.iter().take(10).map(ToString::to_string).collect::<Vec<_>>().join(" ");
        Err(Error(format!(
            "the recovery does not come to an end; it is safe to repeat. Without a leader: {waiting}"
        )))
    }

    async fn send(&self, orders: Vec<(StoreId, Order)>) -> Result<()> {
        for store in self.addresses.keys() {
            let (receiver, mut client) = self.client(*store)?;
            let own: Vec<Order> =
                orders.iter().filter(|(to, _)| to == store).map(|(_, it)| it.clone()).collect();
            for orders in own.chunks(ORDERS_PER_CALL) {
                let sent = client
                    .rebuild(RebuildRequest { receiver: Some(receiver), orders: orders.to_vec() })
                    .await;
                sent.map_err(|status| {
                    Error(format!("store {} has failed: {}", store.get(), describe_status(&status)))
                })?;
            }
        }
        Ok(())
    }
}

/// Says for each range what happens to it, and what may be lost. `known` are the scheduler's regions.
fn describe_plan(
    plan: &RecoveryPlan,
    known: &[Region],
    fills_holes: bool,
    formatter: KeyFormatter,
) -> CommandOutput {
    let key = |key: &[u8], open: &str| {
        if key.is_empty() { open.to_string() } else { formatter.boundary(key) }
    };
    let row = |range: &KeyRange, (region, source, loss): (String, String, String)| {
        vec![region, key(&range.start, "(first)"), key(&range.end, "(last)"), source, loss]
    };
    let heading = ["region", "start", "end", "rebuilt from", "may be lost"];
    let mut fates = Vec::new();
    for survivor in &plan.survivors {
        fates.extend(
            survivor
                .provided_ranges
                .iter()
                .map(|range| (range, describe_survivor(survivor, known))),
        );
    }
    let nothing = if fills_holes { "nothing: it is made empty" } else { "nothing: see --empty" };
    let fate = || ("none".to_string(), nothing.to_string(), "everything".to_string());
    fates.extend(plan.holes.iter().map(|(hole, _)| (hole, fate())));
    fates.sort_by_key(|(range, _)| &range.start);
    let mut rows = vec![text_row(&heading)];
    rows.extend(fates.into_iter().map(|(range, fate)| row(range, fate)));
    let object = |row: &Vec<String>| {
        Value::from_iter(heading.iter().map(|it| it.replace(' ', "_")).zip(row.clone()))
    };
    let json = json!({ "ranges": rows[1..].iter().map(object).collect::<Value>() });
    match rows.len() {
        1 => CommandOutput {
            text: "Every region has a majority without these stores.\n".to_string(),
            json,
        },
        _ => CommandOutput { text: format!("{}{DATA_LOSS_WARNING}\n", table(&rows)), json },
    }
}

/// Returns the region, the source and the possible loss of the ranges that a replica provides.
fn describe_survivor(survivor: &Survivor, known: &[Region]) -> (String, String, String) {
    let replica = &survivor.replica;
    let region = survivor.replica.region.clone().unwrap_or_default();
    let source = match replica.last_index.saturating_sub(replica.applied_index) {
        0 => format!("store {}", survivor.store.get()),
        count => format!(
            "store {}, with {count} entries that may not have been committed",
            survivor.store.get()
        ),
    };
    let is_current =
        known.iter().any(|it| it.id == region.id && !region.epoch().is_stale(&it.epoch()));
    let loss = if is_current {
        format!("writes after entry {}", replica.last_index)
    } else {
        "much: this replica has missed a split, merge or move".to_string()
    };
    (region.id.to_string(), source, loss)
}
