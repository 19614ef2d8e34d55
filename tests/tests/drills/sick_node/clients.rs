//! The clients through which the drill observes a cluster, behind one interface of gets and puts.

use std::error::Error;
use std::net::SocketAddr;

use bytes::Bytes;
use skerry_client::{Client, Dialer};
use skerry_client_core::blocking::block_on;
use skerry_proto::etcdserverpb::{PutRequest, RangeRequest};
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::EtcdTestClient;
use skerry_tests::http::HttpConnection;

use super::setup::HEALTHY;

pub(super) type RequestResult<T> = Result<T, Box<dyn Error>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientKind {
    Rust,
    /// Opens a Rust client for each request, as a command-line tool does.
    NewRust,
    Go,
    NewGo,
    Http,
    Etcd,
}

impl ClientKind {
    /// In the order of the table.
    pub(super) const ALL: [ClientKind; 6] =
        [Self::Rust, Self::NewRust, Self::Go, Self::NewGo, Self::Http, Self::Etcd];

    pub(super) fn is_new(self) -> bool {
        matches!(self, Self::NewRust | Self::NewGo)
    }
}

/// The sets of keys, which do not see each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Api {
    Raw,
    Txn,
    Etcd,
}

pub(super) enum Connection {
    Rust(Client),
    NewRust {
        schedulers: String,
        dialer: Dialer,
    },
    /// To a node, or to the gateway in front of the Go client.
    Http {
        address: SocketAddr,
        dialer: Dialer,
        prefix: &'static str,
        open: Option<HttpConnection>,
    },
    Etcd(Box<EtcdTestClient>),
}

impl Connection {
    /// Returns a connection for each worker of this kind of client. They share their cache of routes.
    pub(super) fn for_workers(
        kind: ClientKind,
        cluster: &Cluster,
        go_gateway: SocketAddr,
    ) -> Vec<Connection> {
        let dialer = || cluster.dialer("client");
        let http =
            |address, dialer, prefix| Connection::Http { address, dialer, prefix, open: None };
        let healthy_node = |worker: usize| cluster.store(HEALTHY[worker % 2]);

        match kind {
            ClientKind::Rust => {
                let client = block_on(Client::connect_with(&cluster.endpoints(), dialer()));
                let client = client.expect("the cluster serves");
                (0..4).map(|_| Connection::Rust(client.clone())).collect()
            }
            ClientKind::NewRust => (0..2)
                .map(|_| Connection::NewRust { schedulers: cluster.endpoints(), dialer: dialer() })
                .collect(),
            ClientKind::Go => (0..4).map(|_| http(go_gateway, Dialer::default(), "")).collect(),
            ClientKind::NewGo => {
                (0..2).map(|_| http(go_gateway, Dialer::default(), "/new")).collect()
            }
            ClientKind::Http => (0..4)
                .map(|worker| http(healthy_node(worker / 2).scheduler_address(), dialer(), ""))
                .collect(),
            ClientKind::Etcd => (0..2)
                .map(|worker| {
                    EtcdTestClient::with_dialer(healthy_node(worker).etcd_address(), dialer())
                })
                .map(|client| Connection::Etcd(Box::new(client)))
                .collect(),
        }
    }

    /// Puts `value` if there is one. Otherwise returns the key's value.
    pub(super) async fn send(
        &mut self,
        api: Api,
        key: &str,
        value: Option<Bytes>,
    ) -> RequestResult<Option<Bytes>> {
        match self {
            Connection::Rust(client) => send_with_rust(client, api, key, value).await,
            Connection::NewRust { schedulers, dialer } => {
                let client = Client::connect_with(schedulers, dialer.clone()).await?;
                send_with_rust(&client, api, key, value).await
            }
            Connection::Http { address, dialer, prefix, open } => {
                // A connection is kept only after a complete response, so that none is left with half a request.
                let mut http = match open.take() {
                    Some(http) => http,
                    None => HttpConnection::open(dialer, *address).await?,
                };
                let method = if value.is_some() { "PUT" } else { "GET" };
                let kind = if api == Api::Raw { "raw" } else { "txn" };
                let head = format!("{method} {prefix}/kv/{kind}/{key}");
                let response = http.request(&head, &value.unwrap_or_default()).await?;
                *open = Some(http);

                match response.status {
                    200 => Ok(Some(response.body.into())),
                    204 => Ok(None),
                    404 if method == "GET" => Ok(None),
                    status => Err(format!("{status} {}", response.text()).into()),
                }
            }
            Connection::Etcd(client) => send_to_etcd(client, key, value).await,
        }
    }
}

async fn send_with_rust(
    client: &Client,
    api: Api,
    key: &str,
    value: Option<Bytes>,
) -> RequestResult<Option<Bytes>> {
    match (api, value) {
        (Api::Raw, None) => return Ok(client.raw().get(key).await?.map(Bytes::from)),
        (Api::Txn, None) => return Ok(client.begin().await?.get(key).await?.map(Bytes::from)),
        (Api::Raw, Some(value)) => client.raw().put(key, value).await?,
        (Api::Txn, Some(value)) => {
            let mut txn = client.begin().await?;
            txn.put(key, value)?;
            txn.commit().await?;
        }
        (Api::Etcd, _) => unreachable!("only etcd's port serves these keys"),
    }
    Ok(None)
}

async fn send_to_etcd(
    client: &EtcdTestClient,
    key: &str,
    value: Option<Bytes>,
) -> RequestResult<Option<Bytes>> {
    let key = Bytes::from(key.to_string());
    if let Some(value) = value {
        client.kv().put(PutRequest { key, value, ..Default::default() }).await?;
        return Ok(None);
    }

    let response = client.kv().range(RangeRequest { key, ..Default::default() }).await?;
    Ok(response.into_inner().kvs.pop().map(|pair| pair.value))
}
