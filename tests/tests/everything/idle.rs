//! Many regions that hibernate most of the time, and a load that now and then wakes one of them.
//!
//! Every write adds a new key, so no later write can hide a lost one. Reads come from another client than writes, whose
//! route to a region may be many faults old.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use skerry_base::random::Rng;
use skerry_client::{Client, Options, Result};
use skerry_client_core::blocking::block_on;
use skerry_proto::codec::encode_bytes;
use skerry_tests::wait::sleep_for_async;

use crate::SETTINGS;
use crate::deployment::{Deployment, REPAIR_SECONDS};
use crate::record::{now, progress, record, within};

const WORKERS: usize = 3;
const PAUSE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);
const SPLIT_KEYS_MAX: usize = 100;

/// A write, whose value is the name of the phase in which it was sent.
struct Write {
    key: String,
    is_raw: bool,
    phase: &'static str,
}

/// Returns the first key of a region. It has under eight bytes, so the boundary also separates raw keys.
fn prefix(region: u64) -> String {
    format!("i{region:06}")
}

pub(crate) fn create_regions(cluster: &Deployment) {
    progress(format!("{} regions are created", SETTINGS.idle_regions));
    let scheduler = cluster.scheduler_client("admin");
    let boundaries: Vec<Bytes> = (0..=SETTINGS.idle_regions)
        .map(|region| encode_bytes(prefix(region).as_bytes()).into())
        .collect();

    for keys in boundaries.chunks(SPLIT_KEYS_MAX) {
        let split = || block_on(scheduler.split_regions(keys.to_vec())).is_ok_and(|done| done);
        assert!(within(REPAIR_SECONDS, split), "the idle regions cannot be created");
    }
}

pub(crate) fn run(cluster: &Deployment) {
    let writer = cluster.client();
    let reader = cluster.client();
    let workers: Vec<_> = (0..WORKERS)
        .map(|number| {
            let options = Options::default().with_replica_reads(number == 0);
            work(writer.as_async(), reader.as_async().with_options(options), number)
        })
        .collect();
    let acknowledged: Vec<Write> = block_on(join_all(workers)).into_iter().flatten().collect();

    let mut counts = BTreeMap::<&str, usize>::new();
    for write in &acknowledged {
        block_on(read_back(reader.as_async(), write)).expect("the cluster serves");
        *counts.entry(write.phase).or_default() += 1;
    }
    let covers_all_phases = record().phases.iter().all(|phase| counts.contains_key(phase));
    let reason = format!(
        "all acknowledged writes to {} regions were read back; by phase: {counts:?}",
        SETTINGS.idle_regions
    );
    record().judge("idle", covers_all_phases, reason);
}

/// Returns the acknowledged writes.
async fn work(writer: &Client, reader: Client, number: usize) -> Vec<Write> {
    let mut rng = Rng::for_purpose(SETTINGS.seed, &format!("idle {number}"));
    let mut acknowledged = Vec::new();
    let mut sequence = 0;
    while !record().are_loads_over {
        sequence += 1;
        let key = format!("{}/{number}-{sequence}", prefix(rng.below(SETTINGS.idle_regions)));
        let phase = record().phase();
        let write = Write { key, is_raw: rng.percent(50), phase };

        let began = now();
        let is_done = send(&writer.with_deadline(TIMEOUT), &write).await.is_ok();
        record().count("idle", is_done, now() - began);
        if is_done {
            acknowledged.push(write);
        }

        // A deposed leader would lack the newest write. The region of an older one hibernates.
        if let Some(newest) = acknowledged.last() {
            for write in [newest, &acknowledged[rng.index(acknowledged.len())]] {
                let began = now();
                let is_done = read_back(&reader.with_deadline(TIMEOUT), write).await.is_ok();
                record().count("idle reads", is_done, now() - began);
            }
        }
        sleep_for_async(PAUSE).await;
    }
    acknowledged
}

async fn send(client: &Client, write: &Write) -> Result<()> {
    if write.is_raw {
        return client.raw().put(&write.key, write.phase).await;
    }
    let mut txn = client.begin().await?;
    txn.put(&write.key, write.phase)?;
    txn.commit().await.map(drop)
}

/// Reads an acknowledged write, and gives a bad verdict unless it is there.
async fn read_back(client: &Client, write: &Write) -> Result<()> {
    let Write { key, is_raw, phase } = write;
    let found =
        if *is_raw { client.raw().get(key).await? } else { client.begin().await?.get(key).await? };
    if found.as_deref() != Some(phase.as_bytes()) {
        let reason = format!("{key} (raw: {is_raw}), written in the phase {phase}, is {found:?}");
        record().judge("idle", false, reason);
    }
    Ok(())
}
