//! Waits until every region of a playground has its replicas and a leader.
//!
//! Polls the scheduler. If that takes long, a line on stderr says what is missing, and whether the disk is the cause: a
//! nearly full store gets no replicas.

use std::path::Path;
use std::time::Duration;

use skerry_kv::config::Config;
use skerry_kv::net::SchedulerClient;
use skerry_kv::net::patiently;
use skerry_kv::storage::ApiVersion;
use skerry_proto::metapb::PeerRole;
use skerry_proto::pdpb;
use skerry_raftstore::engine::disk::Disk;
use slog::Logger;

use crate::error::Result;

/// Polling interval.
const PAUSE: Duration = Duration::from_millis(5);
/// Polls between lines on stderr: one line every five seconds.
const QUESTIONS_PER_LINE: u32 = 1_000;
/// More regions than a playground will have.
const REGIONS_MAX: i32 = 1 << 20;

/// Waits until every region has a leader and the configured number of replicas, capped at `stores`.
pub(super) async fn until_ready(
    config: &Config,
    stores: usize,
    data: &Path,
    logger: &Logger,
) -> Result<()> {
    let replicas = stores.min(config.scheduler.replicas_max as usize);
    let scheduler = SchedulerClient::new(&config.server.schedulers())?;
    let cluster_id = patiently(logger, || scheduler.cluster_id()).await?;
    scheduler.expect_cluster(cluster_id);
    let version = ApiVersion::from_number(config.storage.api_version).unwrap_or_default();
    let mut questions = 0;
    loop {
        let regions = patiently(logger, || scheduler.regions(b"", REGIONS_MAX)).await;
        let missing = match regions {
            Ok(regions) => missing(&regions, version, replicas),
            // The scheduler has no region yet.
            Err(failure) => Some(failure.to_string()),
        };
        let Some(missing) = missing else { return Ok(()) };
        questions += 1;
        if questions % QUESTIONS_PER_LINE == 0 {
            eprintln!("skerry: waiting, {missing}{}", full_disk(data, config).unwrap_or_default());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Describes what is still missing, if anything.
fn missing(regions: &[pdpb::Region], version: ApiVersion, replicas: usize) -> Option<String> {
    let (count, wanted) = (regions.len(), version.region_count());
    if count < wanted {
        return Some(format!("{count} of {wanted} regions are there"));
    }
    let is_led = |region: &&pdpb::Region| region.leader.is_some_and(|leader| leader.id != 0);
    let led = regions.iter().filter(is_led).count();
    let whole = regions.iter().filter(|region| has_replicas(region, replicas)).count();
    (led < count || whole < count).then(|| {
        format!("of {count} regions {led} have a leader and {whole} their {replicas} replicas")
    })
}

/// Returns a hint if the disk is nearly full.
fn full_disk(data: &Path, config: &Config) -> Option<String> {
    let free = Disk::of(data).ok()?.free;
    (free < config.storage.disk_free_min.bytes()).then(|| {
        format!(
            "; the disk of {} is nearly full ({} MiB are free), and such a store is given no replicas: make room, or \
             name another place with --data-dir",
            data.display(),
            free >> 20,
        )
    })
}

fn has_replicas(region: &pdpb::Region, replicas: usize) -> bool {
    let peers = region.region.iter().flat_map(|region| &region.peers);
    let voters = peers.filter(|peer| peer.role() == PeerRole::Voter).count();
    voters >= replicas && region.pending_peers.is_empty()
}
