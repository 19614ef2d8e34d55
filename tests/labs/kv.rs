//! The unnumbered tests of project `kv` that observe a store from outside: regions, epochs, initial messages, splits,
//! bootstrap and data paths.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use skerry_base::config::ByteSize;
use skerry_base::time::ManualClock;
use skerry_proto::codec::encode_bytes;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::raft_cmdpb::{
    BatchSplitRequest, ChangePeerRequest, ChangePeerV2Request, CompactLogRequest, SplitRequest,
    TransferLeaderRequest,
};
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId, StoreId};
use skerry_raftstore::config::{RaftConfig, RaftEngineConfig};
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryIdentity, DirectoryPurpose};
use skerry_raftstore::engine::keys::{apply_state, data_key, region_state};
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::engine::log::memory::MemoryLog;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{ColumnFamily, Engine, KeyRange, WriteBatch};
use skerry_raftstore::message::reply::Refusal;
use skerry_raftstore::message::{Consistency, RequestContext};
use skerry_raftstore::region::policy::RegionPolicies;
use skerry_raftstore::store::bootstrap::{bootstrap, clear_prepared};
use skerry_raftstore::store::{Store, StoreOptions};
use skerry_sim::lab::inspect::WAIT_TIMEOUT;
use skerry_sim::lab::{Lab, Setup, run};
use skerry_sim::script::{ScriptCommand, ScriptRequest, ScriptResponse};
use skerry_sim::trace::MILLISECOND;
use skerry_storage::error::WireError;

/// A region of these keys with a replica on store 1.
pub(crate) fn region(start: &'static str, end: &'static str) -> Region {
    Region {
        id: 4,
        start_key: start.into(),
        end_key: end.into(),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![Peer { id: 5, store_id: 1, role: PeerRole::Voter.into() }],
    }
}

/// Counts the keys of the family that holds region states.
fn states(engine: &MemoryEngine) -> usize {
    let view = engine.view();
    let mut cursor = view.cursor(ColumnFamily::Raft, &KeyRange::default()).expect("memory is read");
    let mut stands = cursor.seek_to_first().expect("memory is read");
    let mut count = 0;
    while stands {
        count += 1;
        stands = cursor.next().expect("memory is read");
    }
    count
}

/// The first region is written and can be taken back; a directory that belongs to a store refuses another.
#[test]
fn test_bootstrap_store() {
    let engine = MemoryEngine::new();
    let log = MemoryLog::new();
    let first = region("", "");
    bootstrap(&engine, &log, &first).expect("memory is written");
    for key in [region_state(first.id), apply_state(first.id)] {
        assert!(engine.get(ColumnFamily::Raft, &key).expect("memory is read").is_some());
    }
    assert!(log.state(first.id).expect("memory is read").is_some());
    clear_prepared(&engine, &log, first.id).expect("memory is written");
    assert_eq!((states(&engine), log.regions().expect("memory is read")), (0, vec![]));

    let home = tempfile::tempdir().expect("a temporary directory can be made");
    let purpose = DirectoryPurpose::replicated_store(&RaftEngineConfig::default());
    let directory = DataDirectory::open(home.path(), purpose).expect("an empty directory");
    let identity = |store| DirectoryIdentity {
        cluster_id: Some(1),
        store_id: Some(store),
        ..DirectoryIdentity::default()
    };
    directory.ensure_identity(identity(1)).expect("no store owns it yet");
    directory.ensure_identity(identity(2)).expect_err("it belongs to store 1");
}

#[test]
fn test_check_key_in_region() {
    let cases = [
        ("", "", "", true),
        ("", "", "6", true),
        ("", "3", "4", false),
        ("4", "", "3", false),
        ("3", "", "3", true),
        ("", "3", "3", false),
        ("2", "6", "3", true),
        ("2", "6", "2", true),
        ("2", "6", "6", false),
        ("2", "6", "1", false),
    ];

    for (start, end, key, is_inside) in cases {
        let region = region(start, end);
        assert_eq!(region.contains_key(key.as_bytes()), is_inside, "{key} in {}", region.bounds());
    }
}

#[test]
fn test_epoch_stale() {
    let epoch = |version, conf_ver| RegionEpoch { conf_ver, version };
    let current = epoch(10, 10);
    for stale in [epoch(9, 10), epoch(10, 9), epoch(9, 9), epoch(9, 11), epoch(11, 9)] {
        assert!(stale.is_stale(&current), "{stale} beside {current}");
    }
    for fresh in [current, epoch(11, 10), epoch(10, 11), epoch(11, 11)] {
        assert!(!fresh.is_stale(&current), "{fresh} beside {current}");
    }
}

/// A store that does not exist.
const NOWHERE: u64 = 99;

/// Which parts of the epoch must match: `version` for writes and reads, `conf_ver` for membership changes, both for
/// splits, and neither for compaction and leader transfer.
#[test]
fn test_check_region_epoch() {
    run(&Setup::new(3), async |lab| {
        lab.put("k", "v").await;
        lab.must_split("m").await;
        let region = lab.region_of(b"a").await;
        let current = region.epoch();
        let older = |version: u64, conf_ver: u64| RegionEpoch {
            version: current.version - version,
            conf_ver: current.conf_ver - conf_ver,
        };

        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Raw, data_key(b"a"), Bytes::from("v"));
        let write = ScriptCommand::Write(batch);
        let read = ScriptCommand::Read(Consistency::Leader);
        let learner = lab.new_learner(1);
        let change =
            change_of(ConfChangeType::AddLearnerNode, Peer { store_id: NOWHERE, ..learner });
        let split = SplitRequest {
            split_key: "b".into(),
            new_region_id: 1_000,
            new_peer_ids: vec![1_001, 1_002, 1_003],
        };
        let split = BatchSplitRequest { requests: vec![split], right_derive: false };
        let transferee = lab.leader_of(region.id).expect("it is led").1.peer;
        let transfer = TransferLeaderRequest { peer: Some(transferee), peers: Vec::new() };

        let cases = [
            (write, true, false),
            (read, true, false),
            (ScriptCommand::Admin(Command::ChangePeerV2(change)), false, true),
            (ScriptCommand::Admin(Command::Splits(split)), true, true),
            (ScriptCommand::Admin(Command::CompactLog(CompactLogRequest::default())), false, false),
            (ScriptCommand::Admin(Command::TransferLeader(transfer)), false, false),
        ];

        for (wish, needs_version, needs_conf_ver) in cases {
            let refused = is_refused(&lab, &region, older(1, 0), wish.clone()).await;
            assert_eq!(refused, needs_version, "{wish:?} with an old version");
            let refused = is_refused(&lab, &region, older(0, 1), wish.clone()).await;
            assert_eq!(refused, needs_conf_ver, "{wish:?} with an old conf_ver");
        }

        // The membership change passed the epoch check and was applied. Undo it, since that store does not exist.
        let learner = Peer { store_id: NOWHERE, ..learner };
        lab.wait_until("the change is carried out", WAIT_TIMEOUT, |lab| {
            lab.leader_of(region.id).is_some_and(|(_, status)| status.region.peers.len() == 4)
        })
        .await;
        while lab.region_of(b"a").await.peers.len() == 4 {
            lab.change_peer(region.id, ConfChangeType::RemoveNode, learner).await;
            lab.sleep(50 * MILLISECOND).await;
        }
    });
}

fn change_of(kind: ConfChangeType, peer: Peer) -> ChangePeerV2Request {
    ChangePeerV2Request {
        changes: vec![ChangePeerRequest { change_type: kind.into(), peer: Some(peer) }],
    }
}

/// Whether the leader refuses a command because of this epoch. Retries if the answer is lost.
async fn is_refused(lab: &Lab, region: &Region, epoch: RegionEpoch, wish: ScriptCommand) -> bool {
    let context =
        RequestContext { region_id: region.region_id(), epoch, ..RequestContext::default() };

    loop {
        let (leader, _) = lab.leader_of(region.id).expect("nothing disturbs the leader");
        let store = lab.store_id(leader);
        match lab.request(ScriptRequest { store, context, command: wish.clone() }).await {
            Some(ScriptResponse::Refused(Refusal::EpochNotMatch(regions))) => {
                assert!(regions.iter().any(|shown| shown.id == region.id), "{regions:?}");
                return true;
            }
            Some(_) => return false,
            None => {}
        }
    }
}

/// Delivers a message to an empty store, and returns how many replicas it has then.
fn hears(message: &Message) -> usize {
    let snapshots = tempfile::tempdir().expect("a temporary directory can be made");
    let mut store = Store::open(StoreOptions {
        store_id: StoreId::new(2),
        engine: Arc::new(MemoryEngine::new()),
        log: Arc::new(MemoryLog::new()),
        snapshots: snapshots.path().to_path_buf(),
        clock: Arc::new(ManualClock::default()),
        config: RaftConfig::default(),
        policies: RegionPolicies::default(),
        seed: 1,
        logger: slog::Logger::root(slog::Discard, slog::o!()),
    })
    .expect("an empty disk is opened");

    let peer = |id, store_id| Peer { id, store_id, role: PeerRole::Voter.into() };
    store.receive(RaftMessage {
        region_id: 4,
        from_peer: Some(peer(5, 1)),
        to_peer: Some(peer(6, 2)),
        message: message.write_to_bytes().expect("a message has a size").into(),
        region_epoch: Some(RegionEpoch { conf_ver: 2, version: 1 }),
        ..RaftMessage::default()
    });

    while let Some(actor) = (0..store.actor_count()).find(|actor| store.has_work(*actor)) {
        store.run_actor(actor).expect("memory does not fail");
    }
    store.peer_statuses().len()
}

/// Only a vote request and a leader's first heartbeat create a replica.
#[test]
fn test_is_initial_msg() {
    let message = |msg_type, commit| Message {
        msg_type,
        commit,
        from: 5,
        to: 6,
        term: 6,
        ..Message::default()
    };

    let initial = [
        message(MessageType::MsgRequestVote, 0),
        message(MessageType::MsgRequestPreVote, 0),
        message(MessageType::MsgHeartbeat, 0),
    ];
    for message in initial {
        assert_eq!(hears(&message), 1, "{message:?}");
    }

    let others = [
        message(MessageType::MsgHeartbeat, 1),
        message(MessageType::MsgAppend, 0),
        message(MessageType::MsgTimeoutNow, 0),
    ];
    for message in others {
        assert_eq!(hears(&message), 0, "{message:?}");
    }
}

/// A region is split between keys, never between the versions of one key.
#[test]
fn test_split_check() {
    let mut setup = Setup::new(1);
    setup.config = RaftConfig {
        region_size_max: ByteSize(100),
        split_size: ByteSize(50),
        split_check_size: ByteSize(1),
        ..setup.config
    };

    run(&setup, async |lab| {
        let mut batch = WriteBatch::new();
        for number in 0..5 {
            let mut key = encode_bytes(format!("k{number}").as_bytes());
            key.extend_from_slice(&(!10_u64).to_be_bytes());
            batch.put(ColumnFamily::Write, data_key(&key), Bytes::from("abcd"));
        }
        lab.request_with_retry(b"k", ScriptCommand::Write(batch)).await;

        lab.wait_until("the region was cut", WAIT_TIMEOUT, |lab| lab.regions().len() == 2).await;
        let regions = lab.regions();
        // At 22 bytes a pair, the midpoint falls within the third key.
        assert_eq!(regions[1].start_key, encode_bytes(b"k3"));
        assert_eq!(regions[0].end_key, regions[1].start_key);
    });
}

/// Five stores on real disks each keep their data and log in their own directory.
#[test]
fn test_different_db_path() {
    let home = tempfile::tempdir().expect("a temporary directory can be made");
    let open = |store: u64| -> (DataDirectory, [PathBuf; 3]) {
        let path = home.path().join(format!("store-{store}"));
        let purpose = DirectoryPurpose::replicated_store(&RaftEngineConfig::default());
        let directory = DataDirectory::open(&path, purpose).expect("an empty directory");
        let paths = [directory.path().to_path_buf(), directory.data_path(), path.join("log")];
        (directory, paths)
    };
    let stores: Vec<_> = (1..=5).map(open).collect();
    let paths: BTreeSet<&PathBuf> = stores.iter().flat_map(|(_, paths)| paths).collect();
    assert_eq!(paths.len(), 15);

    // A second store in the same place is refused while the first runs.
    let taken = home.path().join("store-1");
    let purpose = DirectoryPurpose::replicated_store(&RaftEngineConfig::default());
    assert!(DataDirectory::open(&taken, purpose).is_err());
}

/// Every raftstore refusal reaches the client in the matching error field, or as a message if there is no such field.
#[test]
fn test_raftstore_err_to_pb_error() {
    let region = Arc::new(Region {
        id: 7,
        start_key: Bytes::from("b"),
        end_key: Bytes::from("d"),
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 3 }),
        ..Region::default()
    });
    let wire = |refusal: Refusal| match skerry_storage::Error::from(refusal).into_wire() {
        WireError::Region(error) => *error,
        other => panic!("it is for clients: {other:?}"),
    };

    let leader = Some(Peer { id: 9, store_id: 2, ..Peer::default() });
    let region_id = RegionId::new(7);

    let error = wire(Refusal::NotLeader { region_id, leader });
    assert_eq!(
        error.not_leader.map(|details| (details.region_id, details.leader)),
        Some((7, leader))
    );

    let error = wire(Refusal::RegionNotFound(region_id));
    assert_eq!(error.region_not_found.map(|details| details.region_id), Some(7));

    let error = wire(Refusal::KeyNotInRegion { key: Bytes::from("z"), region: region.clone() });
    let error = error.key_not_in_region.expect("the key's own field");
    assert_eq!((error.region_id, &error.key[..]), (7, &b"z"[..]));
    assert_eq!((&error.start_key[..], &error.end_key[..]), (&b"b"[..], &b"d"[..]));

    let error = wire(Refusal::EpochNotMatch(vec![region.clone()]));
    let current = error.epoch_not_match.expect("the epoch's own field").current_regions;
    assert_eq!(current, [Region::clone(&region)]);

    assert!(wire(Refusal::StaleCommand).stale_command.is_some());

    let requested = PeerId::new(1);
    let actual = PeerId::new(2);
    let error = wire(Refusal::PeerMismatch { requested, actual }).mismatch_peer_id;
    assert_eq!(error.map(|details| (details.request_peer_id, details.store_peer_id)), Some((1, 2)));

    let requested = StoreId::new(3);
    let actual = StoreId::new(4);
    let error = wire(Refusal::StoreMismatch { requested, actual }).store_not_match;
    assert_eq!(
        error.map(|details| (details.request_store_id, details.actual_store_id)),
        Some((3, 4))
    );

    let error = wire(Refusal::EntryTooLarge { region_id, bytes: 10, bytes_max: 9 });
    assert_eq!(
        error.raft_entry_too_large.map(|details| (details.region_id, details.entry_size)),
        Some((7, 10))
    );

    // Clients hand `ServerIsBusy` to the application; a region between two leaders is not that.
    let error = wire(Refusal::Busy("the leader is handing over"));
    assert!(error.server_is_busy.is_none() && error.message.contains("handing over"), "{error:?}");
}
