//! The three streams: timestamps, lookups, heartbeats; and their end when the server stops.

use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::ManualClock;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{Peer, PeerRole, RegionEpoch};
use skerry_proto::pdpb::*;
use skerry_raftstore::engine::memory::MemoryEngine;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

use super::browsers::follower_of;
use super::control::cluster_of_four;
use super::harness::{Served, region, store, with_timeout};
use super::http::call_api;
use crate::config::SchedulerConfig;

/// The smallest and the largest version of a response.
fn versions(answer: &TsoResponse) -> (i64, i64) {
    let timestamp = answer.timestamp.as_ref().expect("every answer has one");
    assert_eq!(timestamp.suffix_bits, 0);
    assert!(timestamp.logical < 1 << 18);
    let largest = (timestamp.physical << 18) | timestamp.logical;
    let count = i64::from(answer.count);
    assert!(timestamp.logical >= count, "the whole run is in one millisecond");
    (largest - count + 1, largest)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_timestamp_request_gets_one_response_in_order() {
    let served = Served::start().await;
    // Opening the stream waits for response headers, and no request has been sent yet.
    let (requests, mut answers) = served.timestamps().await;
    let counts: Vec<u32> = (1..=500).map(|number| number % 64 + 1).collect();

    for count in &counts {
        let request = TsoRequest { header: served.header(), count: *count };
        requests.send(request).await.expect("the stream is open");
    }

    let mut newest = 0;
    for count in counts {
        let response = with_timeout(answers.message()).await.expect("good").expect("open");
        assert_eq!(response.header.as_ref().expect("always").cluster_id, served.cluster_id);
        assert_eq!(response.count, count);
        let (smallest, largest) = versions(&response);
        assert!(smallest > newest, "{smallest} after {newest}");
        newest = largest;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_streams_and_calls_never_get_the_same_timestamp() {
    let served = std::sync::Arc::new(Served::start().await);

    let mut tasks = Vec::new();
    for _ in 0..4 {
        let served = std::sync::Arc::clone(&served);
        tasks.push(tokio::spawn(async move {
            let (requests, mut answers) = served.timestamps().await;
            let mut runs = Vec::new();
            for _ in 0..100 {
                let request = TsoRequest { header: served.header(), count: 50 };
                requests.send(request).await.expect("open");
                let response = with_timeout(answers.message()).await.expect("good").expect("open");
                runs.push(versions(&response));
            }
            runs
        }));
    }

    let mut client = served.client().await;
    let lowest = client.get_min_ts(GetMinTsRequest { header: served.header() }).await;
    let lowest = lowest.expect("GetMinTS").into_inner().timestamp.expect("always");
    let lowest = (lowest.physical << 18) | lowest.logical;

    let mut runs = vec![(lowest, lowest)];
    for task in tasks {
        runs.extend(task.await.expect("no panic"));
    }

    runs.sort_unstable();
    assert!(runs.windows(2).all(|pair| pair[0].1 < pair[1].0), "two runs overlap");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_request_for_timestamps_ends_the_stream_behind_the_good_ones() {
    let served = Served::start().await;
    let good = TsoRequest { header: served.header(), count: 1 };
    let other = RequestHeader { cluster_id: 1, ..RequestHeader::default() };
    let cases = [
        (TsoRequest { header: served.header(), count: 0 }, Code::InvalidArgument),
        (TsoRequest { header: served.header(), count: 1 << 18 }, Code::InvalidArgument),
        (TsoRequest { header: Some(other), count: 1 }, Code::FailedPrecondition),
        (TsoRequest { header: None, count: 1 }, Code::FailedPrecondition),
    ];

    for (bad, code) in cases {
        let (requests, mut answers) = served.timestamps().await;
        // Reserved first, because the bad request may end the stream before the last one is sent.
        let places = requests.reserve_many(3).await.expect("open");
        for (place, request) in places.zip([good.clone(), bad, good.clone()]) {
            place.send(request);
        }

        let first = with_timeout(answers.message()).await.expect("good").expect("open");
        assert_eq!(first.count, 1);

        let refused = with_timeout(answers.message()).await.expect_err("bad");
        assert_eq!(refused.code(), code);
        assert!(with_timeout(answers.message()).await.expect("the end").is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_query_returns_one_result_for_each_requested_item() {
    let served = Served::start().await;
    let (sender, receiver) = mpsc::channel(10);
    let responses = served.client().await.query_region(ReceiverStream::new(receiver)).await;
    let mut responses = responses.expect("the stream opens").into_inner();
    let query = QueryRegionRequest {
        header: served.header(),
        ids: vec![4, 99],
        keys: vec!["a".into(), "x".into(), "h".into()],
        prev_keys: vec!["a".into(), "x".into()],
    };
    sender.send(query.clone()).await.expect("open");
    let early = with_timeout(responses.message()).await.expect("good").expect("open");
    let error = early.header.expect("always").error.expect("a refusal");
    assert_eq!(error.r#type(), ErrorType::NotBootstrapped);

    served.bootstrap().await;
    let regions = vec![region(2, 2, "", "g"), region(4, 2, "g", "p")];
    let report = ReportBatchSplitRequest { header: served.header(), regions };
    served.client().await.report_batch_split(report).await.expect("report");
    sender.send(query).await.expect("open");
    let found = with_timeout(responses.message()).await.expect("good").expect("open");
    assert_eq!(found.header.expect("always").cluster_id, served.cluster_id);
    // Nothing is known from p on.
    assert_eq!(found.key_id_map, [2, 0, 4]);
    assert_eq!(found.prev_key_id_map, [0, 0]);
    assert_eq!(found.regions_by_id.keys().copied().collect::<Vec<_>>(), [2, 4]);
    assert_eq!(found.regions_by_id[&4].region, Some(region(4, 2, "g", "p")));

    sender.send(QueryRegionRequest::default()).await.expect("open");
    let refused = with_timeout(responses.message()).await.expect_err("no cluster id");
    assert_eq!(refused.code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heartbeat_is_seen_at_once_and_a_stale_one_is_refused_on_the_stream() {
    let served = Served::start().await;
    served.bootstrap().await;
    let (beats, mut answers) = served.heartbeats().await;
    beats.send(served.report(region(2, 3, "", ""))).await.expect("open");
    let stale = served.report(region(2, 2, "", ""));
    let sender = stale.leader;
    beats.send(stale).await.expect("open");
    let refused = next_instruction(&mut answers).await;
    assert_eq!((refused.region_id, refused.target_peer), (0, sender));
    let header = refused.header.expect("always");
    assert_eq!(header.cluster_id, served.cluster_id);
    assert!(header.error.expect("a refusal").message.contains("stale"));
    // The refusal came after the good heartbeat was recorded.
    let known = served.region("any").await;
    assert_eq!(known.leader, sender);
    assert_eq!(known.region, Some(region(2, 3, "", "")));

    // A message without an error and for no region: the stream is alive.
    let alive = with_timeout(answers.message()).await.expect("good").expect("open");
    assert_eq!((alive.region_id, alive.header.expect("always").error), (0, None));

    let mut foreign = served.report(region(2, 4, "", ""));
    foreign.header = None;
    beats.send(foreign).await.expect("open");
    let refused = loop {
        match with_timeout(answers.message()).await {
            Ok(answer) => assert!(answer.is_some(), "the stream ends with an error"),
            Err(status) => break status,
        }
    };
    assert_eq!(refused.code(), Code::FailedPrecondition);
}

/// The next message that is not a keep-alive.
async fn next_instruction(
    answers: &mut tonic::Streaming<RegionHeartbeatResponse>,
) -> RegionHeartbeatResponse {
    loop {
        let response = with_timeout(answers.message()).await.expect("good").expect("open");
        if response.target_peer.is_some() {
            return response;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_gets_its_instruction_when_a_store_comes_up_and_with_each_heartbeat() {
    // So long that no test waits for it.
    let config = SchedulerConfig { schedule_interval_ms: 10_000, ..SchedulerConfig::default() };
    let clock = ManualClock::at(1_700_000_000_000);
    let served = Served::with(config, Arc::new(MemoryEngine::new()), clock).await;
    served.bootstrap().await;
    served.store_beat(1).await;
    let (beats, mut answers) = served.heartbeats().await;
    let (other_beats, mut other_answers) = served.heartbeats().await;
    let report = served.report(region(2, 3, "", ""));
    let leader = report.leader;
    beats.send(report.clone()).await.expect("open");
    while served.region("any").await.leader.is_none() {
        tokio::task::yield_now().await;
    }
    // The region needed no operator until now.
    let join = PutStoreRequest { header: served.header(), store: Some(store(4)) };
    served.client().await.put_store(join).await.expect("PutStore");
    served.store_beat(4).await;
    let first = tokio::time::timeout(Duration::from_secs(5), next_instruction(&mut answers)).await;
    let first = first.expect("it does not wait for the next look that is due");
    assert_eq!((first.region_id, first.target_peer), (2, leader));
    assert_eq!(first.region_epoch, Some(RegionEpoch { conf_ver: 1, version: 3 }));
    assert_eq!(first.change_peer_v2, None);
    let change = first.change_peer.expect("a change of one peer");
    let learner = change.peer.expect("named");
    assert_eq!(change.change_type(), ConfChangeType::AddLearnerNode);
    assert_eq!((learner.store_id, learner.role()), (4, PeerRole::Learner));
    beats.send(report).await.expect("open");
    assert_eq!(next_instruction(&mut answers).await.change_peer, Some(change), "the same again");

    // A joint configuration.
    let mut joint = region(2, 3, "", "");
    joint.region_epoch = Some(RegionEpoch { conf_ver: 3, version: 3 });
    joint.peers[0].set_role(PeerRole::DemotingVoter);
    joint.peers.push(Peer { role: PeerRole::IncomingVoter.into(), ..learner });
    beats.send(served.report(joint)).await.expect("open");
    let leave = next_instruction(&mut answers).await;
    assert_eq!((leave.change_peer, leave.change_peer_v2), (None, Some(ChangePeerV2::default())));

    // No other store got an instruction, and the id is not reused.
    other_beats.send(RegionHeartbeatRequest::default()).await.expect("open");
    while let Ok(answer) = with_timeout(other_answers.message()).await {
        assert_eq!(answer.expect("it ends with an error").region_id, 0);
    }
    let served = served.lose_power().await;
    let request = AllocIdRequest { header: served.header(), count: 1 };
    let next = served.client().await.alloc_id(request).await.expect("ids").into_inner();
    assert!(next.id > learner.id, "{} after {}", next.id, learner.id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_is_sent_the_transfer_target_and_the_replicas_to_exchange() {
    let served = cluster_of_four().await;
    let (beats, mut answers) = served.heartbeats().await;
    let mut whole = region(2, 1, "", "");
    whole.peers.extend((2..=3).map(|store_id| Peer { id: 10 + store_id, store_id, role: 0 }));
    beats.send(served.report(whole.clone())).await.expect("open");
    let operator = r#"{"name": "transfer-leader", "region_id": 2, "to_store_id": 3}"#;
    assert_eq!(call_api(&served, "POST", "/operators", operator).await.0, 200);
    let order = next_instruction(&mut answers).await;
    assert_eq!(order.transfer_leader.expect("a transfer").peer, Some(whole.peers[2]));
    assert_eq!(call_api(&served, "DELETE", "/operators/2", "").await.0, 200);

    let operator =
        r#"{"name": "transfer-peer", "region_id": 2, "from_store_id": 3, "to_store_id": 4}"#;
    assert_eq!(call_api(&served, "POST", "/operators", operator).await.0, 200);
    let learner = loop {
        // The transfer may be resent.
        if let Some(change) = next_instruction(&mut answers).await.change_peer {
            break change.peer.expect("named");
        }
    };
    whole.peers.push(learner);
    whole.region_epoch = Some(RegionEpoch { conf_ver: 2, version: 1 });
    beats.send(served.report(whole)).await.expect("open");
    let exchange = loop {
        if let Some(exchange) = next_instruction(&mut answers).await.change_peer_v2 {
            break exchange;
        }
    };
    let change = |change: &ChangePeer| (change.peer.expect("named").id, change.change_type());
    let wanted = [(learner.id, ConfChangeType::AddNode), (13, ConfChangeType::AddLearnerNode)];
    assert_eq!(exchange.changes.iter().map(change).collect::<Vec<_>>(), wanted);
}

/// Instructions wait for a disk write; heartbeats must not.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_of_the_scheduler_that_hangs_holds_up_no_report() {
    let served = Served::start().await;
    served.bootstrap().await;

    let join = PutStoreRequest { header: served.header(), store: Some(store(4)) };
    served.client().await.put_store(join).await.expect("PutStore");
    served.store_beat(1).await;

    let disk = served.leader_state.block_decisions().await;
    served.store_beat(4).await;

    let (beats, mut answers) = served.heartbeats().await;
    for version in 3..6 {
        beats.send(served.report(region(2, version, "", ""))).await.expect("open");
        let is_known = async {
            while served.region("any").await.region != Some(region(2, version, "", "")) {
                tokio::task::yield_now().await;
            }
        };
        with_timeout(is_known).await;
    }

    drop(disk);
    assert_eq!(
        next_instruction(&mut answers).await.region_epoch,
        region(2, 5, "", "").region_epoch
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_is_split_on_request_and_its_operator_is_shown() {
    let served = Served::start().await;
    served.bootstrap().await;
    served.store_beat(1).await;
    let (beats, mut answers) = served.heartbeats().await;
    beats.send(served.report(region(2, 1, "", ""))).await.expect("open");
    while served.region("any").await.leader.is_none() {
        tokio::task::yield_now().await;
    }
    let request = GetOperatorRequest { header: served.header(), region_id: 2 };
    let none = served.client().await.get_operator(request.clone()).await.expect("ask").into_inner();
    let error = none.header.expect("always").error.expect("there is none");
    assert_eq!(error.r#type(), ErrorType::RegionNotFound);

    let boundary = bytes::Bytes::from(skerry_proto::codec::encode_bytes(b"m"));
    let split = SplitRegionsRequest {
        header: served.header(),
        split_keys: vec!["m".into()],
        retry_limit: 100,
    };
    let mut client = served.client().await;
    let asked = tokio::spawn(async move { client.split_regions(split).await });
    let order =
        next_instruction(&mut answers).await.split_region.expect("the leader is to cut its region");
    assert_eq!((order.policy(), order.keys), (CheckPolicy::Usekey, vec![boundary.clone()]));
    let running = served.client().await.get_operator(request.clone()).await.expect("ask");
    let running = running.into_inner();
    assert_eq!(
        (running.status(), &running.desc[..]),
        (OperatorStatus::Running, &b"split-at-keys"[..])
    );

    let left = skerry_proto::metapb::Region { end_key: boundary.clone(), ..region(2, 2, "", "") };
    let right = skerry_proto::metapb::Region { start_key: boundary, ..region(8, 2, "", "") };
    beats.send(served.report(left)).await.expect("open");
    beats.send(served.report(right)).await.expect("open");
    let response = with_timeout(asked).await.expect("no panic").expect("SplitRegions").into_inner();
    assert_eq!((response.finished_percentage, response.regions_id), (100, vec![8]));
    let done = served.client().await.get_operator(request).await.expect("ask").into_inner();
    assert_eq!(done.status(), OperatorStatus::Success);
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_reach_the_disk_and_a_clean_stop_writes_the_last_ones() {
    let served = Served::start().await;
    served.bootstrap().await;

    let (beats, answers) = served.heartbeats().await;
    beats.send(served.report(region(2, 3, "", "m"))).await.expect("open");
    while served.region("any").await.leader.is_none() {
        tokio::task::yield_now().await;
    }
    drop((beats, answers));

    let engine = std::sync::Arc::clone(&served.engine);
    let clock = served.clock.clone();
    served.stop().await;
    let served = Served::open(std::sync::Arc::new(engine.reopen()), clock).await;

    let known = served.region("any").await;
    assert_eq!((known.region, known.leader), (Some(region(2, 3, "", "m")), None));
}

#[tokio::test(flavor = "multi_thread")]
async fn open_streams_end_as_unavailable_when_the_server_stops() {
    let served = Served::start().await;
    let (_requests, mut timestamps) = served.timestamps().await;
    let (_beats, mut heartbeats) = served.heartbeats().await;

    let stopped = tokio::spawn(served.stop());
    let ended = with_timeout(timestamps.message()).await.expect_err("stopped");
    assert_eq!(ended.code(), Code::Unavailable);

    let ended = loop {
        match with_timeout(heartbeats.message()).await {
            Ok(answer) => assert!(answer.is_some(), "the stream ends with an error"),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::Unavailable);

    with_timeout(stopped).await.expect("no panic");
}

/// Regression: clients did not find the new regions of a store that could reach every scheduler but the leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_passes_heartbeats_on_until_the_leader_changes() {
    let served = Served::start().await;
    served.bootstrap().await;
    let (follower, address) = follower_of(&served).await;
    let mut client = pd_client::PdClient::connect(format!("http://{address}")).await.expect("open");
    let (reports, receiver) = mpsc::channel(2);
    let opened = with_timeout(client.region_heartbeat(ReceiverStream::new(receiver))).await;
    let mut responses = opened.expect("it is passed on").into_inner();
    for version in [3, 2] {
        reports.send(served.report(region(2, version, "", "m"))).await.expect("open");
    }
    let response = next_instruction(&mut responses).await;
    assert!(response.header.is_some_and(|header| header.error.is_some()), "the second is stale");
    assert_eq!(served.region("a").await.region.expect("it is known").end_key, "m");

    let mut twice = tonic::Request::new(tokio_stream::pending());
    twice.metadata_mut().insert("skerry-passed-on", 1.into());
    let refused = with_timeout(client.region_heartbeat(twice)).await.map(drop);
    assert_eq!(refused.map_err(|status| status.code()), Err(Code::Unavailable));

    // The old leader may be frozen, and would never end it.
    let elsewhere = Channel::from_static("http://127.0.0.1:1").connect_lazy();
    follower.follow(2, "another", elsewhere);
    // Keep-alives that were on their way may come before the end.
    with_timeout(async { while let Ok(Some(_)) = responses.message().await {} }).await;
}

/// Regression: the body of a broken stream repeats its error for ever, without yielding. A follower that read on
/// lost a thread of its runtime.
#[test]
fn a_follower_outlives_heartbeat_streams_that_break() {
    let (done, ended) = std::sync::mpsc::sync_channel(1);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();

    runtime.spawn(async move {
        let served = Served::start().await;
        served.bootstrap().await;
        let (follower, address) = follower_of(&served).await;
        let mut client = pd_client::PdClient::connect(format!("http://{address}")).await.unwrap();
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", proxy.local_addr().unwrap());

        for term in 2..20 {
            follower.follow(
                term,
                "leader",
                Channel::from_shared(url.clone()).unwrap().connect_lazy(),
            );
            let link = async {
                let mut leader = TcpStream::connect(served.url().replace("http://", "")).await?;
                tokio::io::copy_bidirectional(&mut proxy.accept().await?.0, &mut leader).await
            };

            // The link is lost once the stream is open.
            let mut responses = tokio::select! {
                opened = client.region_heartbeat(tokio_stream::pending()) => opened.unwrap(),
                ended = link => panic!("{ended:?}"),
            };
            while let Ok(keep_alive) = responses.get_mut().message().await {
                keep_alive.expect("it ends with an error");
            }
        }
        done.send(())
    });

    let ended = ended.recv_timeout(Duration::from_secs(20));
    runtime.shutdown_background();
    ended.expect("the runtime's only thread goes on");
}
