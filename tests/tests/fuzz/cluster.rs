//! A scheduler and three stores with TLS, and an honest client that owns the foreign data.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use skerry_client_core::grpc::{SchedulerClient, endpoint};
use skerry_net::authority::{Authority, CertDirectory, CertSubject};
use skerry_net::{Dialer, DialerExt as _};
use skerry_proto::codec::KeyMode::{self, Raw, Transactional};
use skerry_proto::kvrpcpb::*;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_tests::etcd::EtcdTestClient;
use skerry_tests::http::{HttpConnection, Response};
use skerry_tests::process::{Process, TestEnv};
use skerry_tests::text_from_environment;
use skerry_tests::wait::until_async;
use tonic::transport::Channel;

use crate::generator::{Wave, route};
use crate::http;
use crate::keys::{KEYSPACE, Keys, SECRET};

/// The name of the limited client's certificate.
pub(crate) const LIMITED: &str = "limited";

/// The certificate of the first etcd tenant.
pub(crate) const TENANT: &str = "etcd:own:1";

const COLLECTING: &str =
    "scheduler.gc-life-time = '2s'\nscheduler.gc-interval = '500ms'\ngc.poll-interval = '100ms'";

/// Makes a call as the owner, until the leader of `key` responds.
macro_rules! ask {
    ($cluster:ident.$method:ident($mode:expr, $key:expr, $request:expr)) => {
        until_async(concat!("the cluster serves ", stringify!($method)), async || {
            let mut context = $cluster.route($mode, $key).await;
            // Reads past locks.
            context.set_isolation_level(IsolationLevel::Rc);
            let (mut store, mut request) =
                ($cluster.stores[&context.peer?.store_id].clone(), $request);
            request.context = Some(context);
            let response = store.$method(request).await.ok()?.into_inner();
            response.region_error.is_none().then_some(response)
        })
        .await
    };
}

pub(crate) struct Cluster {
    keys: Keys,
    collects: bool,
    /// The owner's connections.
    scheduler: SchedulerClient,
    stores: BTreeMap<u64, TikvClient>,
    /// The fuzzer's connections, by store; `None` is the scheduler.
    channels: BTreeMap<Option<u64>, Channel>,
    pub(crate) fuzzer: Dialer,
    admin: HttpConnection,
    process: Process,
    _env: TestEnv,
}

impl Cluster {
    /// The fuzzer will have the certificate of `holder`.
    pub(crate) async fn start(holder: &str, keys: Keys, collects: bool) -> Cluster {
        let env = TestEnv::new();
        let certs = CertDirectory::new(&env.path("certs"));
        let authority = Authority::open_or_create(&certs).expect("the directory is writable");
        authority.issue_roles(&[], 100).expect("the directory is writable");
        let subjects = [
            (LIMITED, CertSubject::client(LIMITED, 100)),
            (TENANT, CertSubject::etcd_client("own", 1, 100)),
        ];
        for (name, subject) in subjects {
            authority.issue(name, &subject).expect("the directory is writable");
        }

        let config = format!(
            "security.limited-clients = [{{ name = '{LIMITED}', {} }}]\nstorage.lock-wait-timeout = '10ms'\n{}",
            keys.limit(),
            if collects { COLLECTING } else { "scheduler.gc-life-time = '0s'" }
        );
        let mut launch = env
            .replicated_playground()
            .flag("--api-version", if keys.api_version() == ApiVersion::V2 { "2" } else { "1" })
            .flag("--certs", certs.path())
            .flag("--config", env.write_file("fuzz.toml", &config));
        if let Some(program) = text_from_environment("SKERRY_PROGRAM") {
            launch = launch.program(program.as_ref());
        }
        let process = launch.start();

        let [owner, fuzzer] = ["client", holder].map(|name| {
            Dialer::with_files(certs.ca(), certs.cert(name), certs.key(name)).expect("its files")
        });
        let dial = |dialer: &Dialer, address: &str| {
            dialer.connect_lazy(&endpoint(address).expect("an address"))
        };

        let address = process.addresses().scheduler.to_string();
        let mut channels = BTreeMap::from([(None, dial(&fuzzer, &address))]);
        let scheduler = SchedulerClient::connect_with(&[address], owner.clone()).await;
        let scheduler = scheduler.expect("it is ready");

        let mut stores = BTreeMap::new();
        for store in scheduler.stores().await.expect("it is ready") {
            channels.insert(Some(store.id), dial(&fuzzer, &store.address));
            stores.insert(store.id, TikvClient::new(dial(&owner, &store.address)));
        }

        // HTTP knows keyspaces by their names.
        let admin = Dialer::with_directory(certs.path()).expect("its files");
        let mut admin =
            HttpConnection::open(&admin, process.addresses().scheduler).await.expect("it is ready");
        for id in (1..=KEYSPACE + 1).filter(|_| matches!(keys, Keys::Keyspace)) {
            let body = format!(r#"{{"name": "k{id}"}}"#);
            let made = admin
                .request("POST /pd/api/v2/keyspaces", body.as_bytes())
                .await
                .expect("it is ready");
            assert_eq!(made.json()["id"], id);
        }

        Cluster { keys, collects, scheduler, stores, channels, fuzzer, admin, process, _env: env }
    }

    pub(crate) fn http(
        &self,
        request: http::Request,
    ) -> impl Future<Output = (http::Request, Option<Response>)> + use<> {
        http::send(self.fuzzer.clone(), self.process.addresses().scheduler, request)
    }

    /// Creates the tenant of [`TENANT`]. Returns an etcd port, the owner's client, and the fuzzer's for each store.
    pub(crate) async fn etcd(&mut self) -> (SocketAddr, EtcdTestClient, Vec<EtcdTestClient>) {
        let made = self.admin.request("POST /pd/api/v1/etcd", br#"{"name": "own"}"#).await;
        assert_eq!(made.expect("it is ready").json()["id"], 1);
        let address = self.process.etcd_address();
        let stores = self.scheduler.stores().await.expect("it is ready");
        let ports = stores
            .iter()
            .map(|store| EtcdTestClient::with_dialer(&store.etcd_address, self.fuzzer.clone()));
        (
            address,
            EtcdTestClient::with_dialer(address, self.scheduler.dialer().clone()),
            ports.collect(),
        )
    }

    pub(crate) fn channel(&self, store: Option<u64>) -> Channel {
        self.channels[&store].clone()
    }

    async fn timestamp(&self) -> u64 {
        until_async("a timestamp is issued", async || self.scheduler.timestamp().await.ok())
            .await
            .get()
    }

    async fn route(&self, mode: KeyMode, key: &[u8]) -> Context {
        until_async("the region has a leader", async || {
            route(&self.scheduler, self.keys, mode, key).await
        })
        .await
    }

    pub(crate) async fn wave(&mut self, number: u64, foreign_ts: u64) -> Wave {
        assert!(self.process.is_running(), "the cluster has ended before wave {number}");
        let stores = || self.stores.keys().copied().collect();
        until_async("the wave has its routes", async || {
            Wave::new(&self.scheduler, self.keys, stores(), number, foreign_ts).await
        })
        .await
    }

    async fn put(&self, key: Bytes) {
        let put = RawPutRequest { key, value: SECRET.into(), ..Default::default() };
        assert_eq!(ask!(self.raw_put(Raw, &put.key, put.clone())).error, "");
    }

    /// Returns whether it succeeded: garbage collection may overtake a slow transaction.
    async fn prewrite(&self, key: &Bytes, start_version: u64, try_one_pc: bool) -> bool {
        let value = format!("{SECRET} of {start_version}").into();
        let prewrite = PrewriteRequest {
            mutations: vec![Mutation { key: key.clone(), value, ..Default::default() }],
            primary_lock: key.clone(),
            start_version,
            lock_ttl: 1_000,
            try_one_pc,
            ..Default::default()
        };
        ask!(self.kv_prewrite(Transactional, key, prewrite.clone())).errors.is_empty()
    }

    /// Writes raw pairs and committed ones, and leaves locks on some. Returns the start timestamp of the locks.
    pub(crate) async fn write_foreign_data(&self) -> u64 {
        for key in self.keys.foreign(Raw) {
            self.put(key.into()).await;
        }

        let keys: Vec<_> = self.keys.foreign(Transactional).into_iter().map(Bytes::from).collect();
        for key in &keys {
            let commit =
                async || self.prewrite(key, self.timestamp().await, true).await.then_some(());
            until_async("a foreign key is committed", commit).await;
        }

        // A commit in one phase may have taken the next timestamp.
        self.timestamp().await;
        let start_ts = self.timestamp().await;
        for key in &keys[keys.len() / 2..] {
            assert!(self.prewrite(key, start_ts, false).await || self.collects);
        }

        start_ts
    }

    /// Describes each foreign key: by all its records, or by its value if garbage collection may change those.
    pub(crate) async fn foreign_data(&self) -> Vec<String> {
        let mut data = Vec::new();
        for key in self.keys.foreign(Raw).into_iter().map(Bytes::from) {
            let get = RawGetRequest { key: key.clone(), ..Default::default() };
            data.push(format!("{key:?}: {:?}", ask!(self.raw_get(Raw, &key, get.clone()))));
        }

        for key in self.keys.foreign(Transactional).into_iter().map(Bytes::from) {
            data.push(if self.collects {
                let get = GetRequest { key: key.clone(), version: u64::MAX, ..Default::default() };
                let got = ask!(self.kv_get(Transactional, &key, get.clone()));
                format!("{key:?}: {:?} {:?}", got.value, got.error)
            } else {
                let get = MvccGetByKeyRequest { key: key.clone(), ..Default::default() };
                format!(
                    "{key:?}: {:?}",
                    ask!(self.mvcc_get_by_key(Transactional, &key, get.clone()))
                )
            });
        }

        data
    }

    /// Checks that the cluster still takes a write, and that it ends without a panic.
    pub(crate) async fn stop(self) {
        self.put(self.keys.of_wave(Raw, 0).into()).await;
        let Cluster { process, .. } = self;
        // Not on this thread, which has to close the connections when the servers ask for it.
        let output = tokio::task::spawn_blocking(move || process.stop());
        output.await.expect("it stops in time").assert_success();
    }
}
