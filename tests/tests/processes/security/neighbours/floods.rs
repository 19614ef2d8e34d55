//! Attacks that take as much of one resource as they can get, and reconnect whenever they are disconnected.

use skerry_proto::health::HealthCheckRequest;
use skerry_proto::health::health_client::HealthClient;
use skerry_proto::kvrpcpb::GetRequest;
use tokio_stream::StreamExt as _;
use tonic::Streaming;
use tonic::body::Body;

use super::*;

/// How long an attacker waits after a refusal. The server must not be so busy refusing that it fails the victims.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// One call of a flood. Most of them hold their resource until the server takes it away.
#[derive(Clone)]
pub(super) enum Call {
    /// A health watch, which ends only with its connection.
    HealthWatch,
    /// Reads a key, which moves the connection to its user's share, and then idles.
    IdleUser,
    /// A watch stream with this many watchers.
    Watch(usize),
    /// Announces a request of this length to this method, and sends half of it.
    HalfSent(&'static str, usize),
    /// Reads this prefix.
    Range(&'static str),
    Get(Box<GetRequest>),
    Lease,
    /// Logs this user in with this password.
    Login(&'static str, &'static str),
}

/// The same call, made many times at once on many connections.
#[derive(Clone)]
pub(super) struct Flood {
    pub(super) name: String,
    pub(super) party: Party,
    pub(super) call: Call,
    pub(super) connections: usize,
    pub(super) calls_per_connection: usize,
    /// The flood has run into its limit once it gets an error with one of these texts.
    pub(super) limits: &'static [&'static str],
}

/// How often a flood has got each error.
pub(super) type Outcomes = Arc<Mutex<BTreeMap<String, u64>>>;

async fn hold<T>(mut stream: Streaming<T>) -> Result<()> {
    loop {
        next(&mut stream).await?;
    }
}

async fn watch_health(connection: &Connection) -> Result<()> {
    let mut health = HealthClient::new(connection.channel.clone());
    hold(health.watch(HealthCheckRequest::default()).await?.into_inner()).await
}

async fn send_half(connection: &Connection, path: &str, length: usize) -> Result<()> {
    static HALF: [u8; 1 << 20] = [0; 1 << 20];
    let header = Bytes::from([&[0][..], &(length as u32).to_be_bytes()].concat());
    let chunks = [header, Bytes::from_static(&HALF[..length / 2])].map(Ok::<_, Status>);
    let body =
        axum::body::Body::from_stream(tokio_stream::iter(chunks).chain(tokio_stream::pending()));
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("token", &connection.token)
        .body(Body::new(body))
        .expect("it is well-formed");

    let disconnection = |error: tonic::transport::Error| Status::from_error(error.into());
    let mut channel = connection.channel.clone();
    poll_fn(|context| channel.poll_ready(context)).await.map_err(disconnection)?;
    let response = channel.call(request).await.map_err(disconnection)?;
    Err(Status::from_header_map(response.headers()).expect("half a request can only be refused"))
}

impl Call {
    async fn make(&self, connection: &Connection) -> Result<()> {
        match self {
            Call::HealthWatch => watch_health(connection).await,
            Call::IdleUser => {
                connection.get("own/none").await?;
                watch_health(connection).await
            }
            Call::Watch(count) => hold(connection.watch("own/none", *count).await?).await,
            Call::HalfSent(path, length) => send_half(connection, path, *length).await,
            Call::Range(prefix) => connection.get(prefix).await.map(drop),
            Call::Get(get) => connection.tikv().kv_get(GetRequest::clone(get)).await.map(drop),
            Call::Lease => connection.grant(1_000_000).await.map(drop),
            Call::Login(user, password) => connection.log_in(user, password).await.map(drop),
        }
    }

    async fn repeat_until_disconnected(self, connection: Connection, outcomes: Outcomes) {
        loop {
            let Err(status) = self.make(&connection).await else { continue };
            if is_disconnection(&status) {
                return;
            }
            *outcomes.lock().entry(status.message().to_string()).or_default() += 1;
            sleep_for_async(RETRY_PAUSE).await;
        }
    }
}

impl Flood {
    /// Starts the flood, which lasts until `tasks` is dropped.
    pub(super) fn start(&self, tasks: &mut JoinSet<()>) -> Outcomes {
        let outcomes = Outcomes::default();
        for _ in 0..self.connections {
            tasks.spawn(self.clone().keep_connected(outcomes.clone()));
        }
        outcomes
    }

    async fn keep_connected(self, outcomes: Outcomes) {
        loop {
            let outcome = match self.party.connect().await {
                Ok(connection) => {
                    let repeat = |_| {
                        let call = self.call.clone();
                        call.repeat_until_disconnected(connection.clone(), outcomes.clone())
                    };
                    let mut calls: JoinSet<_> =
                        (0..self.calls_per_connection).map(repeat).collect();
                    calls.join_next().await.expect("a call").expect("no call panics");
                    DISCONNECTED
                }
                Err(_) => "no handshake",
            };
            *outcomes.lock().entry(outcome.to_string()).or_default() += 1;
            sleep_for_async(RETRY_PAUSE).await;
        }
    }

    /// Returns the errors that show that the flood has run into its limit, or `None` if there are none yet.
    pub(super) fn limits_reached(&self, outcomes: &Outcomes) -> Option<String> {
        let outcomes = outcomes.lock();
        let refusals = outcomes
            .iter()
            .filter(|(error, _)| self.limits.iter().any(|limit| error.contains(limit)))
            .map(|(error, count)| format!("{count} x {error:.70}"));
        Some(refusals.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
    }
}

const BUSY: &str = "too many requests";

/// Returns the floods of all attackers, by the resource that they take.
pub(super) fn floods(site: &Site, large_get: GetRequest) -> BTreeMap<&'static str, Vec<Flood>> {
    let mut floods: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut add = |resource, name: &str, party: &Party, call, size: (usize, usize), limits| {
        let (connections, calls_per_connection) = size;
        let name = name.to_string();
        let party = Party { accepts_responses: resource != "unread responses", ..party.clone() };
        let flood = Flood { name, party, call, connections, calls_per_connection, limits };
        floods.entry(resource).or_default().push(flood);
    };
    let closed: &[&str] = &[DISCONNECTED];

    // Small reservations have a higher threshold than large ones, so the attackers use both.
    let sizes = [(SMALL, "own/small"), (LARGE, "own/large")].into_iter().cycle();
    for ((name, party), (length, key)) in site.etcd_attackers.iter().zip(sizes) {
        add("connections", name, party, Call::IdleUser, (40, 1), &[DISCONNECTED, "its share"][..]);
        add("idle streams", name, party, Call::Watch(0), (4, 100), &[DISCONNECTED, BUSY]);
        add("watchers", name, party, Call::Watch(100), (4, 12), &[DISCONNECTED, "no memory"]);
        let half_sent = Call::HalfSent("/etcdserverpb.KV/Put", length);
        add("half-sent requests", name, party, half_sent, (12, 8), &[DISCONNECTED, BUSY]);
        add("unread responses", name, party, Call::Range(key), (4, 25), &[DISCONNECTED, BUSY]);
        add("leases", name, party, Call::Lease, (1, 32), &["too many leases"]);
        add("password checks", name, party, Call::Login("guest", PASSWORD), (2, 40), &[BUSY]);
    }

    let ports = site.process.addresses();
    let [shop, deleted] = [("shop", 20), ("etcd/deleted/client", 21)]
        .map(|(holder, host)| Party { host, ..site.party(&site.certs, holder) });
    for (port, address) in [("scheduler", ports.scheduler), ("store", ports.store)] {
        for (name, party) in [("limited client", &shop), ("deleted tenant", &deleted)] {
            let name = format!("{name} at the {port}");
            add("connections", &name, &party.at(address), Call::HealthWatch, (50, 1), closed);
        }
    }
    let shop = shop.at(ports.store);
    let half_sent = Call::HalfSent("/tikvpb.Tikv/KvPrewrite", LARGE);
    add(
        "half-sent requests",
        "limited client",
        &shop,
        half_sent,
        (12, 8),
        &[DISCONNECTED, "memory"],
    );
    add("unread responses", "limited client", &shop, Call::Get(large_get.into()), (4, 25), closed);

    for host in 30..34 {
        let name = format!("stranger {host}");
        let stranger = Party { host, ..site.stranger() };
        add("connections", &name, &stranger, Call::HealthWatch, (20, 1), closed);
        if host < 32 {
            let guess = Call::Login("app", "guess");
            add("password checks", &name, &stranger, guess, (2, 40), &[BUSY]);
        } else if host == 32 {
            let limits = &[DISCONNECTED, "memory"];
            add("idle streams", "stranger, health", &stranger, Call::HealthWatch, (2, 400), limits);
        } else {
            let limits = &["user name is empty"];
            add("idle streams", "stranger, watches", &stranger, Call::Watch(0), (2, 200), limits);
        }
    }
    floods
}
