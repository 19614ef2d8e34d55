//! Attacks with files, certificates and tokens, and requests for the victims' data.

use skerry_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use skerry_proto::kvrpcpb::{GetRequest, Mutation, PrewriteRequest};

use super::*;

const DENIED: &str = "permission denied";

/// Prints a line of the table of attacks, and checks that the attack was refused with `words`.
#[track_caller]
fn assert_refused<T>(attack: &str, result: Result<T>, words: &str) {
    let Err(status) = result else { panic!("this attack has succeeded: {attack}") };
    let error = if is_disconnection(&status) { DISCONNECTED } else { status.message() };
    report(attack, error);
    assert!(error.contains(words), "{attack}: {status:?}");
}

async fn read_victim(party: &Party) -> Result<()> {
    party.connect().await?.get("app/").await.map(drop)
}

/// The operator installs a CA file that has the victim's root beside the attacker's. It stays for the rest of the test.
pub(super) async fn claim_the_victims_identity(site: &Site) {
    let forger = Certs::create(&site.env, "forger");
    let roots = [&site.victim_ca, &forger].map(|certs| std::fs::read(certs.directory.ca()));
    let file = site.env.path("forged-ca.crt");
    std::fs::write(&file, roots.map(|root| root.expect("a file")).concat()).expect("a file");
    site.admin(&format!("etcd create forger --trusted-ca-file {}", file.display()));

    // The file is in force, but only for a client that asks for the attacker's tenant.
    let misled = Party { server_name: host_of("forger"), ..site.party(&site.victim_ca, "app") };
    connect_when_served(&misled).await;
    report("tenant: a CA file with the victim's root", "installed");

    let id = &site.admin("etcd show victim")["id"];
    let tenant_name = format!("etcd:victim:{id}");
    let server_name = host_of("victim");
    for (issuer, certs, name) in [
        ("its own CA", &forger, "root"),
        ("its own CA", &forger, &tenant_name),
        ("the cluster's CA", &site.certs, &tenant_name),
    ] {
        certs.authority.issue("claim", &CertSubject::client(name, 1)).expect("a certificate");
        let party = Party { server_name: server_name.clone(), ..site.party(certs, "claim") };
        let attack = format!("tenant: the name {name} from {issuer}");
        assert_refused(&attack, read_victim(&party).await, DISCONNECTED);
    }

    let (_, tenant) = &site.etcd_attackers[0];
    let party = Party { server_name, ..tenant.clone() };
    assert_refused("tenant: the victim's server name", read_victim(&party).await, DISCONNECTED);
    assert_refused("stranger: no token", read_victim(&site.stranger()).await, "user name is empty");
    let party = Party { token: tenant.token.clone(), ..site.stranger() };
    assert_refused(
        "stranger: another root's token",
        read_victim(&party).await,
        "invalid auth token",
    );
}

/// A tenant hands in snapshot files with extreme versions, writes to the one that is imported, and is deleted.
pub(super) async fn import_extreme_numbers(site: &Site) {
    site.admin("etcd create deleted");
    let etcd = connect_when_served(&site.party(&site.certs, "etcd/deleted/client")).await;
    let original = KeyValue { version: 1, value: vec![b'v'; 16].into(), ..Default::default() };
    etcd.put("key", original.value.clone(), 0).await.expect("a put");

    let mut maintenance = MaintenanceClient::new(etcd.channel.clone());
    let mut chunks = maintenance.snapshot(SnapshotRequest {}).await.expect("a snapshot");
    let mut file = Vec::new();
    while let Some(chunk) = chunks.get_mut().message().await.expect("a chunk") {
        file.extend_from_slice(&chunk.blob);
    }
    // Remove the checksum, and find the last two fields of the key.
    file.truncate(file.len() - 32);
    let fields = original.encode_to_vec();
    let offset = file.windows(fields.len()).position(|bytes| bytes == fields).expect("the key");

    let path = site.env.path("extreme.db");
    let mut import = |version: i64| {
        // The value shrinks by as much as the version grows, so that the file's pages stay valid.
        let mut forged = KeyValue { version, ..original.clone() };
        forged.value.truncate(original.value.len() + fields.len() - forged.encoded_len());
        file[offset..offset + fields.len()].copy_from_slice(&forged.encode_to_vec());
        std::fs::write(&path, &file).expect("a file");
        site.ctl(&format!("etcd import extreme --skip-hash-check {}", path.display()))
    };
    import((1 << 62) - 1).assert_failed(&["2^53"]);
    report("tenant: a snapshot with the version 2^62 - 1", "refused");
    import((1 << 53) - 1).assert_success();
    let etcd = connect_when_served(&site.party(&site.certs, "etcd/extreme/client")).await;
    etcd.put("key", "beyond the bound".into(), 0).await.expect("a put");
    report("tenant: a snapshot with the version 2^53 - 1", "imported, and written again");

    site.admin("etcd delete deleted --yes");
}

/// Each hostile tenant gives its user `guest` the most expensive password hash that a store checks.
pub(super) async fn set_expensive_hashes(site: &Site) {
    for (name, party) in &site.etcd_attackers[..HOSTILE_TENANTS] {
        let root = party.connect().await.expect("a connection");
        let set_cost = async |cost: u32| {
            let hashed_password = STANDARD.encode(format!("$2a${cost}${}", ".".repeat(53)));
            let change = AuthUserChangePasswordRequest {
                name: "guest".into(),
                hashed_password,
                ..Default::default()
            };
            root.auth().user_change_password(root.request(change)).await.expect("a change");
        };
        set_cost(31).await;
        let login = root.log_in("guest", PASSWORD).await;
        assert_refused(&format!("{name}: a hash of cost 31"), login, "cost above 14");
        set_cost(14).await;
    }
}

/// Each hostile tenant changes a quarter of its data in one revision, several times.
pub(super) async fn write_large_revisions(site: &Site) {
    const KEYS: u64 = 20;
    const REVISIONS: u64 = 2;
    let key = |number| format!("own/bulk/{number}");
    let mut tenants = Vec::new();
    for (_, party) in &site.etcd_attackers[..HOSTILE_TENANTS] {
        let etcd = party.connect().await.expect("a connection");
        for number in 0..KEYS {
            let value = numbered_value(tenants.len() as u64 * KEYS + number, LARGE);
            etcd.put(&key(number), value, 0).await.expect("a put");
        }
        tenants.push(etcd);
    }

    // A put that keeps its value is small in a request, but not in the log.
    let touch = |number| {
        put_op(PutRequest { key: key(number).into(), ignore_value: true, ..Default::default() })
    };
    let txn = TxnRequest { success: (0..KEYS / 4).map(touch).collect(), ..Default::default() };
    site.wait_for_backup().await;
    let stopwatch = Stopwatch::start();
    let before = bytes_below(&site.location());
    for _ in 0..REVISIONS {
        for etcd in &tenants {
            etcd.kv().txn(etcd.request(txn.clone())).await.expect("a transaction");
        }
        site.wait_for_backup().await;
    }

    let changed = HOSTILE_TENANTS as u64 * REVISIONS * KEYS / 4 * LARGE as u64;
    let growth = bytes_below(&site.location()) - before;
    let outcome = format!("{} MiB changed, {} MiB stored", changed >> 20, growth >> 20);
    report("tenants: large revisions", &outcome);

    // An export of the tenant for each revision would store four times as much as has changed.
    let by_victims = stopwatch.elapsed().as_secs() * victims::BYTES_PER_SECOND_MAX;
    assert!((changed / 2..changed * 2 + by_victims).contains(&growth), "{outcome}");
}

fn bytes_below(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_below(&entry.path())).sum(),
        // The backup may have renamed the file meanwhile.
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

/// The hostile user asks for the victim's keys and lease, and keeps a watch open while it is deleted.
pub(super) async fn trespass_as_user(site: &Site) {
    let root = site.party(&site.victim_ca, "root").connect().await.expect("a connection");
    let (_, _, lease) = root.get("app/leased").await.expect("a read")[0];
    let (_, guest) = &site.etcd_attackers[HOSTILE_TENANTS];
    let guest = guest.connect().await.expect("a connection");

    assert_refused("user: read", guest.get("app/").await, DENIED);
    assert_refused("user: write", guest.put("app/value", "forged".into(), 0).await, DENIED);
    assert_refused("user: watch", guest.watch("app/", 1).await, DENIED);
    assert_refused("user: revoke the lease", guest.revoke(lease).await, DENIED);
    assert_refused("user: use the lease", guest.put("own/key", "".into(), lease).await, DENIED);

    let mut watch = guest.watch("own/secret", 1).await.expect("a watch");
    root.put("own/secret", "old".into(), 0).await.expect("a put");
    assert_eq!(next(&mut watch).await.expect("an event").events.len(), 1);
    root.auth().user_delete(AuthUserDeleteRequest { name: "guest".into() }).await.expect("a user");
    root.put("own/secret", "rotated".into(), 0).await.expect("a put");
    let response = timeout(WAIT_TIMEOUT, next(&mut watch)).await.expect("the watch ends");
    assert_refused("deleted user: its open watch", response, "invalid auth token");

    let guest = site.party(&site.victim_ca, "guest").connect().await.expect("a connection");
    assert_refused("deleted user: a lease", guest.grant(600).await, DENIED);
}

/// The hostile limited client asks for the victim's keys, and for the scheduler's records of backups.
pub(super) async fn trespass_as_limited_client(site: &Site) {
    let key = key_in(BANK, "alice");
    let context =
        site.txn_client(&site.process, "bank").await.context(&key).await.expect("a region");
    let shop = site.txn_client(&site.process, "shop").await;
    let version = shop.timestamp().await.expect("a timestamp");

    let get =
        GetRequest { context: context.clone(), key: key.clone(), version, ..Default::default() };
    assert_refused("limited client: read", shop.store.tikv().kv_get(get).await, "other keys");
    let prewrite = PrewriteRequest {
        context,
        mutations: vec![Mutation { key: key.clone(), value: "x".into(), ..Default::default() }],
        primary_lock: key,
        start_version: version,
        ..Default::default()
    };
    assert_refused(
        "limited client: write",
        shop.store.tikv().kv_prewrite(prewrite).await,
        "other keys",
    );

    let scheduler = site.process.addresses().scheduler;
    let connection = site.party(&site.certs, "shop").at(scheduler).connect().await;
    let schedule = RangeRequest { key: "/skerry/backup/schedule".into(), ..Default::default() };
    let records = connection.expect("a connection").kv().range(schedule).await;
    assert_refused("limited client: backup records", records, "only the keys of TiKV's clients");
    for (holder, status) in [("admin", 200), ("shop", 403)] {
        let response = ask(&site.certs.dialer(holder), scheduler, "GET /pd/api/v1/backup").await;
        assert_eq!(response.expect("a response").0, status, "{holder}");
    }
}
