//! The cluster with its tenants, users and keyspaces, and its operator.

use std::path::PathBuf;

use serde_json::Value;
use skerry_proto::kvrpcpb::GetRequest;

use super::*;

/// The budgets are small, so that they are cheap to exhaust.
const CONFIG: &str = "
[server]
request-size-max = '16MiB'
requests-in-flight-size-max = '16MiB'
[storage]
api-version = 2
[security]
connections-max = 64
etcd-connections-max = 128
write-timeout = '10s'
limited-clients = [{ name = 'bank', keyspace = 'bank' }, { name = 'shop', keyspace = 'shop' }]
";

pub(super) struct Site {
    pub(super) process: Process,
    pub(super) certs: Certs,
    /// The victim tenant's own authority.
    pub(super) victim_ca: Certs,
    /// The hostile tenants, and then the hostile user of the victim tenant. Each has its own address.
    pub(super) etcd_attackers: Vec<(String, Party)>,
    pub(super) env: TestEnv,
}

pub(super) fn host_of(tenant: &str) -> String {
    format!("{tenant}.etcd.localhost")
}

/// Connects to a tenant that may not have reached the store yet.
pub(super) async fn connect_when_served(party: &Party) -> Connection {
    until_async("the tenant serves", async || {
        let connection = party.connect().await.ok()?;
        connection.get("own/none").await.ok().map(|_| connection)
    })
    .await
}

/// Adds the user `root`, and users that may each use one prefix. Then enables authentication.
async fn enable_auth(etcd: &Connection, users: &[(&str, &str)]) -> Result<()> {
    let mut auth = etcd.auth();
    for &(user, prefix) in users.iter().chain(&[("root", "/")]) {
        let name = || user.to_string();
        let (key, range_end) = prefix_range(prefix);
        let perm =
            Some(Permission { perm_type: permission::Type::Readwrite.into(), key, range_end });
        let password = PASSWORD.into();
        auth.user_add(AuthUserAddRequest { name: name(), password, ..Default::default() }).await?;
        auth.role_add(AuthRoleAddRequest { name: name() }).await?;
        auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: name(), perm }).await?;
        auth.user_grant_role(AuthUserGrantRoleRequest { user: name(), role: name() }).await?;
    }
    auth.auth_enable(AuthEnableRequest {}).await.map(drop)
}

impl Site {
    pub(super) async fn start() -> Site {
        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");
        let victim_ca = Certs::create(&env, "victim-ca");
        let cluster_clients = ["bank", "shop"].map(|name| (&certs, name));
        let users = ["root", "app", "guest"].map(|name| (&victim_ca, name));
        for (issuer, name) in cluster_clients.into_iter().chain(users) {
            issuer.authority.issue(name, &CertSubject::client(name, 1)).expect("a certificate");
        }
        let process = certs.secure(env.playground(), CONFIG).start();
        let mut site = Site { process, certs, victim_ca, etcd_attackers: Vec::new(), env };

        site.admin("keyspace create bank");
        site.admin("keyspace create shop");
        site.admin(&format!("backup every 1h {} --log", site.location().display()));
        site.create_tenants().await.expect("the tenants are set up");
        site
    }

    async fn create_tenants(&mut self) -> Result<()> {
        for number in 0..HOSTILE_TENANTS {
            let name = format!("hostile-{number}");
            self.admin(&format!("etcd create {name}"));
            let party = self.party(&self.certs, &format!("etcd/{name}/client"));
            let etcd = connect_when_served(&party).await;
            enable_auth(&etcd, &[("guest", "own/")]).await?;

            let token = etcd.log_in("root", PASSWORD).await?;
            self.etcd_attackers.push((name, Party { token, host: 10 + number as u8, ..party }));
        }

        let ca_file = self.victim_ca.directory.ca();
        let flags = format!("--client-cert-auth false --trusted-ca-file {}", ca_file.display());
        self.admin(&format!("etcd create victim {flags}"));
        let root = connect_when_served(&self.party(&self.victim_ca, "root")).await;
        enable_auth(&root, &[("app", "app/"), ("guest", "own/")]).await?;
        let token = root.log_in("guest", PASSWORD).await?;
        let guest = Party { token, host: 19, ..self.stranger() };
        self.etcd_attackers.push(("hostile user".into(), guest));

        for (_, party) in &self.etcd_attackers {
            let etcd = party.connect().await?;
            etcd.put("own/small", numbered_value(0, SMALL), 0).await?;
            etcd.put("own/large", numbered_value(0, LARGE), 0).await?;
        }
        Ok(())
    }

    /// Starts a cluster with the same settings, and restores the backup into it.
    pub(super) fn restore(&self) -> Process {
        let launch = self.env.playground().flag("--data-dir", self.env.path("restored"));
        let process = self.certs.secure(launch, CONFIG).start();
        let restore = format!("backup restore {}", self.location().display());
        self.certs.ctl(process.addresses().scheduler, &restore).assert_success();
        process
    }

    pub(super) fn ctl(&self, words: &str) -> ProcessOutput {
        self.certs.ctl(self.process.addresses().scheduler, words)
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn admin(&self, words: &str) -> Value {
        let output = self.ctl(&format!("--json {words}"));
        output.assert_success();
        serde_json::from_str(&output.stdout).expect("JSON")
    }

    pub(super) fn location(&self) -> PathBuf {
        self.env.path("backups")
    }

    /// Waits until the continuous backup has all that was written so far, by all tenants.
    pub(super) async fn wait_for_backup(&self) {
        // The log learns of a tenant's write from its leader's next report.
        let now = self.admin("tso")["ts"].as_u64().expect("a timestamp");
        let target = Ts::compose(Ts::from(now).physical_ms() + 2_000, 0).get();
        until_async("the backup has caught up", async || {
            sleep_for_async(Duration::from_millis(500)).await;
            let status = self.admin("backup status");
            let log = &status["log"];
            let has_base = status["status"]["last_backup"][1].as_u64()? >= log["since"].as_u64()?;
            let is_current = log["ts"].as_u64()? >= target && log["lagging_tenant_count"] == 0;
            (has_base && is_current).then_some(())
        })
        .await;
    }

    /// Returns a client of the etcd port with a certificate. One from the victim's authority names that tenant.
    pub(super) fn party(&self, issuer: &Certs, holder: &str) -> Party {
        let is_victims = issuer.directory.path() == self.victim_ca.directory.path();
        Party {
            server_name: if is_victims { host_of("victim") } else { "localhost".into() },
            tls: tls_config(&self.certs.directory, Some((&issuer.directory, holder))),
            ..self.stranger()
        }
    }

    /// Returns a client that names the victim tenant, and has no credentials.
    pub(super) fn stranger(&self) -> Party {
        Party {
            port: self.process.etcd_address(),
            host: 1,
            server_name: host_of("victim"),
            tls: tls_config(&self.certs.directory, None),
            token: String::new(),
            accepts_responses: true,
        }
    }

    pub(super) async fn txn_client(&self, process: &Process, holder: &str) -> TxnClient {
        let party = self.party(&self.certs, holder);
        let ports = process.addresses();
        let client = TxnClient::connect(&party.at(ports.scheduler), &party.at(ports.store)).await;
        client.expect("two connections")
    }

    /// Writes a large value as the hostile limited client, and returns the request that reads it.
    pub(super) async fn prepare_large_get(&self) -> Result<GetRequest> {
        let shop = self.txn_client(&self.process, "shop").await;
        let keys = [key_in(SHOP, "large")];
        let start_ts = shop.timestamp().await?;
        shop.prewrite(&keys, numbered_value(0, LARGE), start_ts).await?;
        let version = shop.timestamp().await?;
        shop.commit(&keys, start_ts, version).await?;

        let [key] = keys;
        Ok(GetRequest { context: shop.context(&key).await?, key, version, ..Default::default() })
    }
}
