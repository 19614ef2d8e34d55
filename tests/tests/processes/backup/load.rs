//! Backups while clients work: to a directory and to S3, and restored into clusters of any size.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use skerry_backup::{Moment, Repository};
use skerry_proto::backuppb::{Record, Space};
use skerry_tests::client;
use skerry_tests::cluster::Cluster;
use skerry_tests::link_shape::LinkShape;
use skerry_tests::s3::{BUCKET, FakeS3};
use skerry_tests::wait::until;
use tikv_client::{Timestamp, TimestampExt as _, TransactionClient, TransactionOptions};
use tokio::task::JoinHandle;

use super::*;

/// The first letters of keys in four regions.
const LETTERS: [char; 4] = ['a', 'h', 'p', 'w'];

/// Starts three stores with four regions, whose leaders are spread over all of them.
async fn spread(env: &TestEnv) -> (Process, SocketAddr) {
    let (process, address) = start_with_address(env.replicated_playground());
    client::split_at_keys(address, &["g", "n", "t"]).await.expect("the splits");

    for (number, index) in (0..4).zip([0, 1, 2, 0]) {
        until("a leader has moved", || {
            let region = &ctl_json(address, "region list")[number];
            let mut stores: Vec<_> =
                region["stores"].as_array()?.iter().filter_map(Value::as_u64).collect();
            stores.sort_unstable();

            let id = &region["id"];
            let store = *stores.get(index)?;
            ctl(address, &format!("operator add transfer-leader {id} {store}"));
            (region["leader_store"] == store).then_some(())
        });
    }

    (process, address)
}

/// Repeats `step`, with a rising number, until `stop` is set.
fn repeat<F: Future<Output = ()> + Send>(
    stop: &Arc<AtomicBool>,
    step: impl Fn(usize) -> F + Send + 'static,
) -> JoinHandle<()> {
    let stop = Arc::clone(stop);
    tokio::spawn(async move {
        for number in (0..).take_while(|_| !stop.load(Ordering::SeqCst)) {
            step(number).await;
        }
    })
}

/// Writes raw keys in turn to all regions, each after the last was acknowledged. Any moment has the first so many.
fn chain(client: &Client, stop: &Arc<AtomicBool>) -> JoinHandle<()> {
    let client = client.clone();
    repeat(stop, move |number| {
        let client = client.clone();
        let key = format!("{}-chain-{number}", LETTERS[number % 4]);
        async move { client.raw().put(key, "link").await.expect("a put") }
    })
}

/// Returns the length of the chain among `keys`.
#[track_caller]
fn whole_chain<'a>(keys: impl Iterator<Item = &'a [u8]>) -> usize {
    let number = |key: &[u8]| std::str::from_utf8(key).ok()?.split_once("-chain-")?.1.parse().ok();
    let mut numbers: Vec<usize> = keys.filter_map(number).collect();
    numbers.sort_unstable();
    let gap = (0..).zip(&numbers).find(|(index, number)| index != *number);
    assert_eq!(gap, None, "a write is missing, although a later one is there");
    numbers.len()
}

/// Reads the transactional pairs at `ts` with a client that is not ours.
async fn snapshot(address: SocketAddr, ts: u64) -> Pairs {
    let client = TransactionClient::new(vec![address.to_string()]).await.expect("a cluster");
    let options = TransactionOptions::new_optimistic().read_only();
    let mut snapshot = client.snapshot(Timestamp::from_version(ts), options);
    let pairs = snapshot.scan("a".to_string().."zz".to_string(), 100_000).await.expect("a scan");
    pairs.map(|pair| (Vec::from(pair.0), pair.1)).collect()
}

/// Starts a cluster of one, three or five stores. The processes must be kept.
fn cluster_of(env: &TestEnv, stores: usize) -> (Vec<Process>, SocketAddr) {
    let directory = |name: &str| env.path(&format!("{name}-of-{stores}"));
    let (scheduler, address) =
        start_with_address(env.scheduler().flag("--data-dir", directory("scheduler")));
    let small = env.write_file("small.toml", "[storage]\ndisk-reserve-size = \"0B\"\n");
    let store = |number| {
        let launch = env.named_server(address, "").flag("--config", &small);
        launch.flag("--data-dir", directory(&format!("store-{number}"))).start()
    };
    let processes = (0..stores).map(store).chain([scheduler]).collect();
    ctl_ok(address, &format!("ready --wait 60 --replicas {}", stores.min(3)));
    (processes, address)
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_under_load_is_restored_into_one_three_and_five_stores() {
        let env = TestEnv::new();
        let s3 = FakeS3::start();
        let stop = Arc::new(AtomicBool::new(false));
        let (_source, from) = spread(&env).await;
        let client = connect(from).await;
        fill_txn(&client, 2_000).await;

        let ycsb = Launcher::new("bench").arg("ycsb-a").flag("--scheduler-addr", from.to_string());
        let ycsb = ycsb
            .flag("--keys", "1000")
            .flag("--clients", "2")
            .flag("--duration", "600")
            .start_until_logged("");

        let writer = client.clone();
        let transactions = repeat(&stop, move |number| {
            let client = writer.clone();
            let value = number.to_string();
            async move {
                let mut txn = client.begin().await.expect("a timestamp");
                txn.put_many(LETTERS.map(|letter| (format!("{letter}-count"), value.clone())))
                    .expect("keys");
                txn.commit().await.expect("a commit");
            }
        });

        let tasks = [chain(&client, &stop), transactions];
        until("the benchmark has loaded its keys", || {
            let created =
                ctl_json(from, &format!("backup create {} --rate 0", path_text(&env, "early")));
            (created["raw_pairs"].as_u64() > Some(1_100)).then_some(())
        });

        let location = path_text(&env, "backups");
        let bucket = format!("s3://{BUCKET}/some/path");
        let with_s3 = |address, words: &str| {
            let launcher = ctl_launcher(address, &format!("--json {words}"));
            json_output(launcher.environment(s3.environment()).run_to_end())
        };
        let create = |url: &str| with_s3(from, &format!("backup create {url}"));

        let made = [create(&location), create(&bucket), create(&bucket)];
        println!("backups under load: {made:?}");
        assert_eq!(made[2]["number"], 2, "the first is found, although it is not listed yet");
        assert!(made[2]["new_bytes"].as_u64() < made[1]["new_bytes"].as_u64(), "it is incremental");

        ycsb.kill();
        stop.store(true, Ordering::SeqCst);
        futures_util::future::try_join_all(tasks).await.expect("no client has failed");
        let last = create(&bucket);

        for (stores, url, backup) in
            [(1, &location, &made[0]), (3, &bucket, &made[2]), (5, &bucket, &last)]
        {
            let (_processes, to) = cluster_of(&env, stores);
            with_s3(to, &format!("backup restore {url} --backup {}", backup["number"]));
            let restored = connect(to).await;
            let ts = backup["ts"].as_u64().expect("a timestamp");
            assert!(
                txn_pairs(&restored).await == snapshot(from, ts).await,
                "{stores} stores differ"
            );
            let raw = raw_pairs(&restored).await;
            assert!(whole_chain(raw.keys().map(Vec::as_slice)) > 0);
            assert_eq!(backup["raw_pairs"], raw.len());
            assert!(*backup != last || raw == raw_pairs(&client).await, "the raw keys differ");
        }

        let expired = with_s3(from, &format!("backup expire {bucket} --keep 0s"));
        assert_eq!(expired["deleted_backups"], 2);
        assert_eq!(with_s3(from, &format!("backup verify {bucket}"))["backups"], 1);
        assert!(s3.failures() > 10);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_backup_has_the_raw_pairs_of_all_regions_as_of_one_moment() {
        let env = TestEnv::new();
        let stop = Arc::new(AtomicBool::new(false));
        let (_source, address) = spread(&env).await;
        let writing = chain(&connect(address).await, &stop);

        let location = path_text(&env, "backups");
        let mut pauses = Vec::new();
        let mut lengths = Vec::new();

        for _ in 0..30 {
            pauses.extend(
                ctl_json(address, &format!("backup create {location}"))["raw_pause_ms"].as_f64(),
            );
            let repository = Repository::open(&location).expect("it is there");
            let manifest = repository.require_manifest(None).await.expect("a backup");
            let moment = Moment::new(&repository, &manifest, manifest.ts).expect("whole");

            let mut keys = Vec::new();
            for piece in moment.pieces.iter().filter(|piece| piece.space == Space::Raw) {
                let take = async |records: Vec<Record>| {
                    keys.extend(records.into_iter().map(|record| record.key));
                    Ok(())
                };
                moment.read(piece, take).await.expect("it is whole");
            }
            lengths.push(whole_chain(keys.iter().map(|key| &key[..])));
        }

        stop.store(true, Ordering::SeqCst);
        writing.await.expect("no write has failed");

        pauses.sort_by(f64::total_cmp);
        println!(
            "raw writes waited for at most {:.1} ms, {:.1} in the median",
            pauses[29], pauses[15]
        );
        assert!(lengths.is_sorted() && lengths[0] < lengths[29], "{lengths:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_distant_cluster_is_backed_up_during_raw_writes() {
        let source = Cluster::builder().separate_processes(1, 3).proxies().start();
        let address = source.address();
        client::split_at_keys(address, &["g", "n", "t"]).await.expect("the splits");
        let writer = connect(address).await;
        let stop = Arc::new(AtomicBool::new(false));
        let writing = chain(&writer, &stop);

        let distant = LinkShape::default().round_trip_ms(400);
        source.shape_all_links(distant);
        for store in 0..3 {
            source.shape_client_link(store, distant);
        }
        let mut written_before = 0;
        while written_before < LETTERS.len() {
            assert!(!writing.is_finished(), "a write has failed");
            written_before = raw_pairs(&writer).await.len();
        }

        let env = TestEnv::new();
        let directory = path_text(&env, "backups");
        ctl_ok(address, &format!("backup create {directory}"));
        stop.store(true, Ordering::SeqCst);
        writing.await.expect("no write has failed");

        let (_target, target_address) = start_cluster(&env, "target");
        ctl_ok(target_address, &format!("backup restore {directory}"));
        let restored = raw_pairs(&connect(target_address).await).await;
        whole_chain(restored.keys().map(|key| &key[..]));
        assert!(restored.len() >= written_before);
    }
}
