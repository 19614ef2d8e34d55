//! Large writes on links with little bandwidth. `LAB_SEEDS=100` runs more seeds.

use bytes::Bytes;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::keys::data_key;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};
use skerry_raftstore::message::RequestContext;
use skerry_sim::lab::{self, Lab, Setup};
use skerry_sim::script::{ScriptCommand, ScriptRequest};
use skerry_sim::trace::{Moment, SECOND};

const BYTES_PER_SECOND: u64 = 400_000;
/// One such value takes three election timeouts to cross a link.
const LARGE_VALUE_BYTES: usize = 3 * BYTES_PER_SECOND as usize;
/// Two large values need six seconds. If either were sent twice, they would need nine.
const LARGE_WRITE_TIME_MAX: Moment = 8 * SECOND;
const SMALL_WRITE_TIME_MAX: Moment = 3 * SECOND / 2;
/// A key of each region.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const LEADER: usize = 1;

/// Proposes a write once, and checks that every store has applied it within `time_max`.
async fn write(lab: Lab, key: &'static str, value: Bytes, time_max: Moment) {
    let region = lab.region_of(key.as_bytes()).await;
    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Raw, data_key(key.as_bytes()), value.clone());
    let request = ScriptRequest {
        store: lab.store_id(LEADER),
        context: RequestContext::for_region(&region),
        command: ScriptCommand::Write(batch),
    };

    // The request may time out before the write completes.
    let deadline = lab.now() + time_max;
    lab.request(request).await;
    lab.wait_until(&format!("all stores have {key}"), deadline - lab.now(), |lab| {
        lab.stores().all(|store| lab.value_on(store, key).as_ref() == Some(&value))
    })
    .await;
}

#[test]
fn large_writes_on_thin_links_cause_no_elections_and_do_not_delay_small_ones() {
    let mut setup = Setup::new(3);
    setup.config.tick_ms = RaftConfig::default().tick_ms;

    lab::run(&setup, async |lab: Lab| {
        lab.must_split_at_all(&KEYS.map(Bytes::from)).await;
        let mut region_ids = Vec::new();
        for key in KEYS {
            let region_id = lab.region_of(key.as_bytes()).await.id;
            lab.must_transfer_leader(region_id, LEADER).await;
            lab.put(key, "initial").await;
            region_ids.push(region_id);
        }
        let terms = || -> Vec<_> {
            region_ids.iter().map(|id| lab.leader_of(*id).map(|(_, status)| status.term)).collect()
        };
        let terms_before = terms();

        lab.limit_bandwidth(BYTES_PER_SECOND);
        let large = Bytes::from(vec![7; LARGE_VALUE_BYTES]);
        let large_writes = ["a", "b"]
            .map(|key| lab.spawn(write(lab.clone(), key, large.clone(), LARGE_WRITE_TIME_MAX)));
        for number in 0..8 {
            lab.sleep(SECOND / 2).await;
            write(lab.clone(), "c", Bytes::from(vec![number]), SMALL_WRITE_TIME_MAX).await;
        }
        lab.join_all(Vec::from(large_writes)).await;

        assert_eq!(terms(), terms_before);
    });
}
