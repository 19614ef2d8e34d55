//! The library inside a host process: killed while it writes, and running several servers.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use skerry_admin::BACKUPS;
use skerry_base::random::Rng;
use skerry_kv::embedded::{Db, Error, ErrorKind, Event, Scan, Settings, WatchOptions};
use skerry_tests::process::{TestEnv, ctl, free_ports};
use skerry_tests::small_disk::SmallDisk;
use skerry_tests::wait;
use tikv_client::{RawClient, TransactionClient};

/// How often the writer is started and killed.
const LIVES: u64 = 6;

/// Kills a writer after `more` acknowledgements, and returns the first number that it has not acknowledged.
fn write_until_killed(directory: &Path, first: u64, more: u64) -> u64 {
    let mut writer = Command::new(env!("CARGO_BIN_EXE_embedded_writer"))
        .arg(directory)
        .arg(first.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the writer can be executed");
    let mut stdout = BufReader::new(writer.stdout.take().expect("it was piped"));

    let mut next = first;
    let mut line = String::new();
    while next < first + more {
        line.clear();
        let length = stdout.read_line(&mut line).expect("the output of the writer is readable");
        assert!(length > 0, "the writer has ended by itself after {next}");
        next = 1 + line.trim().parse::<u64>().expect("it says numbers");
    }

    writer.kill().expect("it runs");
    writer.wait().expect("it was started here");

    // Read the acknowledgements printed before it died.
    let mut rest = String::new();
    stdout.read_to_string(&mut rest).expect("the pipe ends with it");
    let whole = rest.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    whole.map(|line| 1 + line.trim().parse::<u64>().expect("a number")).next_back().unwrap_or(next)
}

fn high(number: u64) -> Vec<u8> {
    [&[0xFF; 9][..], number.to_string().as_bytes()].concat()
}

/// Returns a configuration file for `servers` servers, and the port of their scheduler.
fn config(env: &TestEnv, servers: u16) -> (std::path::PathBuf, u16) {
    let port = free_ports(2 * servers + 1);
    let data = env.path("data");
    let text = format!(
        "mode: config\nserversNum: {servers}\naddress: 127.0.0.1\nport: {port}\npersistPath: {}\ndebug: false\n",
        data.display()
    );
    (env.write_file("config.yaml", &text), port + servers)
}

fn name(number: u32) -> String {
    format!("key {number:03}")
}

#[test]
fn three_servers_in_a_process_replicate_and_keep_everything() {
    let env = TestEnv::new();
    let (file, scheduler) = config(&env, 3);
    let db = Db::from_config(&file).expect("three servers start");

    for number in 0..100 {
        db.raw().put(name(number), "raw").expect("a put");
    }
    assert_eq!(db.raw().update("nothing", "never"), Ok(false));
    assert_eq!(db.raw().remove(name(99)), Ok(true));
    assert_eq!(db.raw().scan(.., 1_000).expect("a scan").len(), 99);

    db.transaction(|txn| txn.put_many((0..50).map(|number| (name(number), "txn"))))
        .expect("a transaction");
    assert_eq!(db.begin().expect("a timestamp").scan(.., 1_000).expect("a scan").len(), 50);

    let is_kept = || {
        let (_, page) = skerry_tests::client::http(
            ([127, 0, 0, 1], scheduler).into(),
            "GET",
            "/pd/api/v1/gc/status",
        );
        page.contains("library-")
    };

    let barrier =
        db.keep(&db.begin().expect("a timestamp"), Duration::from_secs(600)).expect("it is young");
    assert!(is_kept());
    drop(barrier);
    assert!(!is_kept());

    // A second instance cannot get the ports, and network clients see the library's writes.
    let second = Db::from_config(&file).map(|_| ()).expect_err("the ports are taken");
    assert!(
        matches!(&second, Error::Open(details) if details.message().contains("address in use")),
        "{second:?}"
    );
    read_as_a_client(scheduler);
    db.close().expect("they stop");

    let db = Db::from_config(&file).expect("they start again");
    assert_eq!(db.raw().scan(.., 1_000).expect("a scan").len(), 99);
    let txn = db.begin().expect("a timestamp");
    assert_eq!(txn.get(name(7)), Ok(Some(b"txn".to_vec())));
    assert_eq!(txn.get("from outside"), Ok(Some(b"hello".to_vec())));
    drop(txn);
    drop(db);

    let of_one = Settings::at(env.path("data"));
    let refused = Db::with(&of_one).map(|_| ()).expect_err("three servers wrote it");
    assert!(refused.to_string().contains("more than 1 servers"), "{refused}");
}

/// Reads the data and runs a transaction with the crate `tikv-client`, through the servers' ports.
fn read_as_a_client(scheduler: u16) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");

    runtime.block_on(async {
        let address = || vec![format!("127.0.0.1:{scheduler}")];
        let raw = RawClient::new(address()).await.expect("the scheduler is there");
        let found = raw.get(name(3)).await.expect("a get");
        assert_eq!(found.as_deref(), Some(&b"raw"[..]));

        let client = TransactionClient::new(address()).await.expect("the scheduler is there");
        let mut txn = client.begin_optimistic().await.expect("a transaction");
        let found = txn.get(name(3)).await.expect("a get");
        assert_eq!(found.as_deref(), Some(&b"txn"[..]));

        txn.put("from outside".to_string(), "hello").await.expect("a put");
        txn.commit().await.expect("there is no conflict");
    });
}

/// The library and the server share one disk format, so each can read the other's data.
#[test]
fn a_playground_serves_what_the_library_has_written() {
    let env = TestEnv::new();

    let db = Db::open(env.path("data")).expect("it opens");
    db.raw().put("k", "from the library").expect("a put");
    db.close().expect("it closes");

    let process = env.playground().start();
    let scheduler = process.addresses().scheduler;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
    runtime.block_on(async {
        let client = RawClient::new(vec![scheduler.to_string()]).await.expect("it is there");
        let found = client.get("k".to_string()).await.expect("a get");
        assert_eq!(found.as_deref(), Some(&b"from the library"[..]));
        client.put("k".to_string(), "from a client").await.expect("a put");
    });

    // Only one process can have the directory open.
    let busy = Db::open(env.path("data")).map(|_| ()).expect_err("a playground has it open");
    assert!(busy.to_string().contains("open already"), "{busy}");
    process.stop().assert_success();

    let db = Db::open(env.path("data")).expect("it opens");
    assert_eq!(db.raw().get("k"), Ok(Some(b"from a client".to_vec())));
    assert!(fs::read_dir(env.path("data")).expect("it is there").count() >= 2);
}

mod slow {
    use super::*;

    /// Longer than a round of early garbage collection takes.
    const GC_ROUND_TIME: Duration = Duration::from_secs(6);

    /// Returns `None` if the test cannot mount a disk.
    fn small_disk(env: &TestEnv) -> Option<SmallDisk> {
        let disk = SmallDisk::mount(env.path("disk"), "320m");
        if disk.is_none() {
            skerry_tests::report_skipped("full disk", "mounting is not allowed");
        }
        disk
    }

    /// Writes a megabyte of incompressible pairs below `data/`, in one attempt.
    fn write_megabyte(db: &Db, number: u64) -> Result<(), Error> {
        let mut random = Rng::new(number);
        let mut txn = db.begin()?;
        for index in 0..100 {
            let value: Vec<u8> = (0..1_250).flat_map(|_| random.next_u64().to_le_bytes()).collect();
            txn.put(format!("data/{number:04}/{index:02}"), value)?;
        }
        txn.commit()?;
        Ok(())
    }

    /// Writes until the disk stays full, although the store reclaims its logs. Returns the number of keys.
    fn fill_with_data(db: &Db) -> usize {
        let mut megabytes = 0;
        let mut write = || match write_megabyte(db, megabytes) {
            Err(error) if error.kind() == ErrorKind::DiskFull => {
                assert!(error.to_string().contains("such as deletes, are accepted"), "{error}");
                wait::sleep_for(Duration::from_millis(500));
                None
            }
            result => {
                result.expect("there is no other failure");
                megabytes += 1;
                Some(())
            }
        };
        while wait::poll(GC_ROUND_TIME, &mut write).is_some() {}
        100 * megabytes as usize
    }

    fn delete_all_data(db: &Db) {
        let deletion = db.transaction(|txn| {
            for (key, _) in txn.scan(Scan::prefix("data/").with_keys_only(true), usize::MAX)? {
                txn.delete(key)?;
            }
            Ok(())
        });
        deletion.expect("a full disk accepts deletes");
    }

    #[test]
    fn a_full_database_takes_writes_again_once_its_deleted_data_is_no_longer_read() {
        if !skerry_tests::root::enter_root_namespaces() {
            return;
        }
        let env = TestEnv::new();
        let Some(disk) = small_disk(&env) else { return };
        let db = Db::open(disk.path().join("db")).expect("it opens");
        let key_count = fill_with_data(&db);

        let reader = db.begin().expect("a timestamp");
        let watch = db.watch(WatchOptions::prefix("data/")).expect("a watch");
        delete_all_data(&db);

        wait::sleep_for(GC_ROUND_TIME);
        let pairs = reader.iter(Scan::prefix("data/")).map(|pair| pair.expect("it is kept"));
        assert_eq!(pairs.count(), key_count);
        drop(reader);

        wait::sleep_for(GC_ROUND_TIME);
        let mut events = watch.map(|event| event.expect("its history is kept"));
        match events.find(|event| !matches!(event, Event::Checkpoint(_))) {
            Some(Event::Commit { changes, .. }) => assert_eq!(changes.len(), key_count),
            other => panic!("expected the deletion, and got {other:?}"),
        }
        drop(events);

        // Much of the space must come back. Regular garbage collection would take ten minutes at least.
        for number in 0..key_count as u64 / 200 {
            wait::until_ok("there is space again", || write_megabyte(&db, number));
        }
    }

    #[test]
    fn a_process_that_is_killed_while_it_writes_loses_nothing_acknowledged() {
        let env = TestEnv::new();
        let directory = env.path("db");
        let mut next = 0;

        for life in 0..LIVES {
            next = write_until_killed(&directory, next, 20 + 31 * life);

            let db = Db::open(&directory).expect("a killed database opens");
            let txn = db.begin().expect("a timestamp");
            for number in 0..next {
                let value = Some(number.to_string().into_bytes());
                assert_eq!(
                    db.raw().get(format!("raw/{number}")),
                    Ok(value.clone()),
                    "raw key {number}"
                );
                assert_eq!(txn.get(format!("low/{number}")), Ok(value.clone()), "pair {number}");
                assert_eq!(txn.get(high(number)), Ok(value), "pair {number} of the second region");
            }

            // The transaction in progress is there entirely or not at all.
            let low = txn.get(format!("low/{next}"));
            let high = txn.get(high(next));
            assert_eq!(low, high, "half of transaction {next} is there");

            println!("run {life}: {next} numbers are stored");
            drop(txn);
            db.close().expect("it closes");
        }
    }

    #[test]
    fn databases_of_several_servers_live_side_by_side_on_any_ports() {
        let env = TestEnv::new();

        let open = |name: &str| {
            let path = env.path(name);
            let text =
                format!("mode: config\nserversNum: 3\nport: 0\npersistPath: {}\n", path.display());
            let file = env.write_file(&format!("{name}.yaml"), &text);
            Db::from_config(&file).expect("it finds ports")
        };

        for _ in 0..2 {
            let both = ["one", "other"].map(open);
            for (db, value) in both.iter().zip(["1", "2"]) {
                db.raw().put("key", value).expect("a put");
            }
            assert_eq!(both[0].raw().get("key").expect("a get").as_deref(), Some(&b"1"[..]));
            for db in both {
                db.close().expect("a clean end");
            }
        }
    }

    #[test]
    fn a_database_of_one_server_can_grow_to_three() {
        let env = TestEnv::new();
        Db::open(env.path("data")).and_then(|db| db.raw().put("k", "v")).expect("a put");
        let db = Db::from_config(config(&env, 3).0).expect("three servers start");
        assert_eq!(db.raw().get("k"), Ok(Some(b"v".to_vec())));
    }

    #[test]
    fn an_embedded_cluster_runs_its_backup_schedule_also_after_it_is_opened_again() {
        let env = TestEnv::new();
        let location = env.path("backups").display().to_string();
        let (file, port) = config(&env, 3);
        let settings = Settings::read(&file).expect("the file is valid");
        let scheduler = ([127, 0, 0, 1], port).into();
        let db = Db::with_backups(&settings, BACKUPS).expect("three servers start");
        ctl(scheduler, &format!("backup every 1s {location}")).assert_success();
        db.close().expect("it closes");

        let db = Db::with_backups(&settings, BACKUPS).expect("it opens again");
        db.raw().put("apple", "red").expect("a put");
        wait::until("a backup has the key", || {
            ctl(scheduler, &format!("backup describe {location}"))
                .stdout
                .contains("1 raw")
                .then_some(())
        });
        ctl(scheduler, &format!("backup restore {location} --into-prefix copy/")).assert_success();
        assert_eq!(db.raw().get("copy/apple"), Ok(Some(b"red".to_vec())));
        db.close().expect("it closes");
    }

    #[test]
    fn an_embedded_cluster_without_backups_refuses_a_new_schedule_and_reports_an_existing_one() {
        let env = TestEnv::new();
        let (file, port) = config(&env, 3);
        let settings = Settings::read(&file).expect("the file is valid");
        let scheduler = ([127, 0, 0, 1], port).into();
        let set_schedule = format!("backup every 1h {}", env.path("backups").display());

        let db = Db::with(&settings).expect("three servers start");
        let refusal = ctl(scheduler, &set_schedule);
        assert!(refusal.stderr.contains("Db::with_backups"), "{}", refusal.stderr);
        // The command makes a manual backup itself.
        ctl(scheduler, &format!("backup create {}", env.path("manual").display())).assert_success();
        db.close().expect("it closes");

        let db = Db::with_backups(&settings, BACKUPS).expect("it opens with backups");
        ctl(scheduler, &set_schedule).assert_success();
        db.close().expect("it closes");

        let db = Db::with(&settings).expect("a schedule does not keep it from opening");
        wait::until("the status says why no backups are made", || {
            ctl(scheduler, "backup status").stdout.contains("Db::with_backups").then_some(())
        });
        db.close().expect("it closes");
    }

    #[test]
    fn an_embedded_cluster_has_a_profiler_once_its_application_installs_the_hooks() {
        let env = TestEnv::new();
        let (file, scheduler_port) = config(&env, 3);
        let status_address = ([127, 0, 0, 1], scheduler_port + 1).into();
        let db = Db::from_config(&file).expect("three servers start");

        // Only a profiler knows that this duration is invalid, and it need not run to say so.
        let request_profile =
            || skerry_tests::client::http(status_address, "GET", "/debug/pprof/profile?seconds=0");
        let (status, body) = request_profile();
        assert_eq!(status, 501, "{body}");
        assert!(body.contains("install_hooks"), "{body}");

        skerry_cli::process::install_hooks();
        let (status, body) = request_profile();
        assert_eq!(status, 400, "{body}");
        db.close().expect("it closes");
    }
}
