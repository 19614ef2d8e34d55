//! A limited client that sends the fuzzer's requests, with timestamps next to those of the other loads.
//!
//! It leaves out two attacks that `docs/operate/security.md` admits, which make backups fail: it removes its locks
//! after each wave, and deletes a transactional range only now and then.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use prost::Message as _;
use skerry_base::random::Rng;
use skerry_client_core::blocking::block_on;
use skerry_client_core::grpc::{SchedulerClient, endpoint};
use skerry_net::DialerExt as _;
use skerry_proto::codec::KeyMode;
use skerry_proto::kvrpcpb::{BatchRollbackRequest, ScanLockRequest, ScanLockResponse};
use tonic::transport::Channel;

use crate::deployment::Deployment;
use crate::generator::{Generator, Wave};
use crate::keys::{Keys, SECRET};
use crate::record::{now, record, sleep};
use crate::schema::Schema;
use crate::{SETTINGS, wire};

const REQUESTS_PER_WAVE: usize = 40;
/// After so many waves their keys repeat, which bounds the data.
const WAVES: u64 = 20;

struct Hostile {
    schema: Schema,
    rng: Rng,
    scheduler: SchedulerClient,
    /// By address.
    channels: BTreeMap<String, Channel>,
    sent: u64,
    accepted: u64,
}

pub(crate) fn run(cluster: &Deployment) {
    let owner = cluster.client();
    let targets = Keys::Range.targets(KeyMode::Raw);
    let secrets: BTreeMap<_, _> =
        targets.iter().map(|key| (key.clone(), Vec::from(SECRET))).collect();
    owner.raw().put_many(secrets.clone()).expect("the cluster serves");
    owner.transaction(|txn| txn.put_many(secrets.clone())).expect("the cluster serves");

    let scheduler = cluster.scheduler_client("hostile");
    let addresses = cluster
        .nodes
        .stores()
        .flat_map(|node| [node.store_address().to_string(), node.scheduler_address().to_string()]);
    let dial = |address: &str| {
        block_on(async { scheduler.dialer().connect_lazy(&endpoint(address).expect("an address")) })
    };
    let channels = addresses.map(|address| (address.clone(), dial(&address))).collect();

    let schema = Schema::read();
    let rng = Rng::for_purpose(SETTINGS.seed, "hostile");
    let mut hostile = Hostile { schema, rng, scheduler, channels, sent: 0, accepted: 0 };

    while !record().are_loads_over {
        block_on(hostile.send_wave(cluster));
        sleep(2.0);
    }

    let kept =
        [owner.raw().get_many(&targets), owner.begin().and_then(|txn| txn.get_many(&targets))];
    for values in kept {
        assert_eq!(values.expect("the cluster serves"), secrets);
    }

    let Hostile { sent, accepted, .. } = hostile;
    let reason = format!(
        "{sent} requests, {accepted} accepted, have neither seen nor changed the keys beside its own"
    );
    record().judge("hostile", accepted > 0, reason);
}

impl Hostile {
    async fn send_wave(&mut self, cluster: &Deployment) -> Option<()> {
        let stores = self.scheduler.stores().await.ok()?.into_iter();
        let stores: BTreeMap<_, _> =
            stores.map(|store| (store.id, self.channels[&store.address].clone())).collect();

        let foreign_ts = self.scheduler.timestamp().await.ok()?.get() - 1;
        let ids = stores.keys().copied().collect();
        let number = self.rng.below(WAVES);
        let wave = Wave::new(&self.scheduler, Keys::Range, ids, number, foreign_ts).await?;

        let mut calls = Vec::new();
        while calls.len() < REQUESTS_PER_WAVE {
            let call = self.schema.pick(&mut self.rng);
            if call.path.ends_with("/KvDeleteRange") && !self.rng.one_in(10) {
                continue;
            }

            let (store, request) = Generator::request(&self.schema, &wave, &mut self.rng, call);
            let any = cluster
                .nodes
                .store(self.rng.index(cluster.nodes.stores().count()))
                .scheduler_address()
                .to_string();
            let channel =
                if call.is_for_store() { stores.get(&store)? } else { &self.channels[&any] };

            calls.push(async move {
                let began = now();
                let responses = wire::send(channel.clone(), call.path.clone(), request).await;
                let all = responses.concat().escape_ascii().to_string();
                assert!(!all.contains(SECRET), "{} has returned {all}", call.path);
                let is_accepted =
                    responses.first().is_some_and(|response| call.is_success(response));
                record().count("hostile", is_accepted, now() - began);
                u64::from(is_accepted)
            });
        }

        self.sent += calls.len() as u64;
        self.accepted += join_all(calls).await.iter().sum::<u64>();

        remove_locks(stores.get(&wave.transactional.peer?.store_id)?, &wave).await
    }
}

async fn remove_locks(store: &Channel, wave: &Wave) -> Option<()> {
    let send = |call, request| wire::send(store.clone(), format!("/tikvpb.Tikv/{call}"), request);
    let context = || Some(wave.transactional.clone());

    let start_key = "m".into();
    let end_key = "n".into();
    let scan = ScanLockRequest {
        context: context(),
        max_version: u64::MAX,
        limit: 1_000,
        start_key,
        end_key,
    };
    let response = send("KvScanLock", scan.encode_to_vec()).await.concat();

    for lock in ScanLockResponse::decode(&response[..]).ok()?.locks {
        for holder in lock.shared_lock_infos.iter().chain([&lock]) {
            let mut rollback = BatchRollbackRequest { context: context(), ..Default::default() };
            (rollback.start_version, rollback.keys) = (holder.lock_version, vec![lock.key.clone()]);
            send("KvBatchRollback", rollback.encode_to_vec()).await;
        }
    }

    Some(())
}
