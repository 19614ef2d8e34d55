//! `skerry ctl etcd import`: copies a running etcd through its API. The keys are those of one revision. Leases have no
//! history, and are read just after it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use serde_json::json;
use skerry_backup::ProgressMeter;
use skerry_client_core::grpc::{describe_status, endpoint};
use skerry_net::{Dialer, DialerExt as _};
use skerry_proto::etcdpb::{Lease, Load};
use skerry_proto::etcdserverpb::auth_client::AuthClient;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::{
    AuthStatusRequest, AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
    RangeRequest, RangeResponse,
};
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;
use skerry_server::config::address::normalize_address;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::ctl::output::CommandOutput;
use crate::ctl::progress_display::with_progress;
use crate::error::{Error, Result};
use skerry_admin::etcd::{EtcdAdmin, is_etcd_error, with_retries, with_timeout};

/// etcd limits a page only by its keys. Their number follows the size of the page before.
const INITIAL_PAGE_KEYS: i64 = 8;
const PAGE_KEYS_MAX: i64 = 2_048;
const PAGE_BYTES: usize = 4 << 20;
const RESPONSE_BYTES_MAX: usize = 64 << 20;
const LEASE_CONCURRENCY: usize = 32;

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Arguments {
    /// One member of the etcd, such as https://10.0.0.1:2379
    source: String,
    /// For TLS: the authority of the source, as for etcdctl
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// A client certificate for the source
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Its key
    #[arg(long, value_name = "FILE", requires_all = ["cacert", "cert"])]
    key: Option<PathBuf>,
    /// A user of the source that may read all keys
    #[arg(long, value_name = "NAME:PASSWORD", env = "ETCDCTL_USER", hide_env_values = true)]
    user: Option<String>,
}

pub(super) async fn run(
    admin: &EtcdAdmin,
    new: NewEtcdTenant,
    arguments: Arguments,
    is_json: bool,
) -> Result<(EtcdTenantInfo, CommandOutput)> {
    let source = Source::connect(arguments).await?;
    let (revision, keys) = source.revision_and_key_count().await?;
    let has_users = source.is_auth_enabled().await;
    let leases = source.leases().await.map_err(source_error)?;
    let lease_count = leases.len();
    let mut missed = 0;
    let fill = async |id| {
        with_progress(is_json, async |meter| {
            meter.begin_stage("copying keys", keys as usize);
            source
                .copy(revision, leases, &meter, async |load| Ok(admin.load(id, load).await?))
                .await
        })
        .await?;
        missed = source.revision_and_key_count().await?.0 - revision;
        Ok::<_, Error>(())
    };
    let tenant = admin.create_and_load(new, revision, fill).await?;
    let mut text =
        format!("Imported {keys} keys and {lease_count} leases as of revision {revision}.\n");
    text += &match missed {
        0 => "The source was not written meanwhile.\n".to_string(),
        _ => format!(
            "WARNING: the source was written meanwhile. The copy lacks its last {missed} revisions.\n"
        ),
    };
    if has_users {
        text += "WARNING: the source's users, roles and permissions were not copied. Every client of this tenant can \
                 read and write all of its keys.\n";
    }
    let json = json!({
        "keys": keys,
        "leases": lease_count,
        "source_revision": revision,
        "missed_revisions": missed,
        "dropped_permissions": has_users,
    });
    Ok((tenant, CommandOutput { text, json }))
}

struct Source {
    channel: Channel,
    /// Has the user's token.
    metadata: MetadataMap,
}

impl Source {
    async fn connect(Arguments { source, cacert, cert, key, user }: Arguments) -> Result<Source> {
        let dialer = match (cacert, cert, key) {
            (Some(ca), Some(cert), Some(key)) => Dialer::with_files(ca, cert, key)?,
            (Some(ca), _, _) => Dialer::with_authority(ca)?,
            _ if source.starts_with("https:") => {
                return Err(Error("a source with TLS needs --cacert".into()));
            }
            _ => Dialer::default(),
        };
        let channel = dialer.connect_lazy(&endpoint(&normalize_address(&source))?);
        let mut metadata = MetadataMap::new();
        if let Some(user) = user {
            let (name, password) = user.split_once(':').unwrap_or((&user, ""));
            let request = AuthenticateRequest { name: name.into(), password: password.into() };
            let response =
                with_timeout(AuthClient::new(channel.clone()).authenticate(request)).await;
            metadata.insert("token", response.map_err(source_error)?.into_inner().token.parse()?);
        }
        let source = Source { channel, metadata };
        // Without retries, so that a wrong address fails at once.
        with_timeout(source.range(RangeRequest { limit: 1, ..all_keys_request() }))
            .await
            .map_err(source_error)?;
        Ok(source)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), Default::default(), message)
    }

    async fn range(&self, request: RangeRequest) -> tonic::Result<RangeResponse> {
        let mut client =
            KvClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(client.range(self.request(request)).await?.into_inner())
    }

    /// Whether the source has authentication enabled. A client that a certificate names has no token.
    async fn is_auth_enabled(&self) -> bool {
        if self.metadata.contains_key("token") {
            return true;
        }
        let mut client = AuthClient::new(self.channel.clone());
        match with_timeout(client.auth_status(AuthStatusRequest {})).await {
            Ok(response) => response.get_ref().enabled,
            Err(status) => status.code() == Code::PermissionDenied,
        }
    }

    /// Returns the revision, and the number of keys.
    async fn revision_and_key_count(&self) -> Result<(i64, i64)> {
        let count = || self.range(RangeRequest { count_only: true, ..all_keys_request() });
        let response = with_retries(count).await.map_err(source_error)?;
        Ok((response.header.unwrap_or_default().revision, response.count))
    }

    async fn leases(&self) -> tonic::Result<Vec<Lease>> {
        let client =
            || LeaseClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let list = async || client().lease_leases(self.request(LeaseLeasesRequest {})).await;
        let read = async |id| {
            let request = || self.request(LeaseTimeToLiveRequest { id, keys: false });
            let found = with_retries(async || client().lease_time_to_live(request()).await)
                .await?
                .into_inner();
            // etcd rounds the remaining time down. A lease that has just ended has none.
            let ttl_s = found.granted_ttl.max(1);
            Ok(Lease { id, ttl_s, remaining_s: found.ttl.saturating_add(1).clamp(1, ttl_s) })
        };
        let listed = with_retries(list).await?.into_inner().leases;
        stream::iter(listed).map(|it| read(it.id)).buffered(LEASE_CONCURRENCY).try_collect().await
    }

    async fn copy(
        &self,
        revision: i64,
        mut leases: Vec<Lease>,
        meter: &ProgressMeter<'_>,
        write: impl AsyncFn(Load) -> Result<()>,
    ) -> Result<()> {
        let mut known: BTreeSet<_> = leases.iter().map(|lease| lease.id).chain([0]).collect();
        let mut request = RangeRequest { revision, limit: INITIAL_PAGE_KEYS, ..all_keys_request() };
        loop {
            let page = match with_retries(|| self.range(request.clone())).await {
                // The page may be too large for either end.
                Err(it)
                    if request.limit > 1
                        && matches!(it.code(), Code::OutOfRange | Code::ResourceExhausted) =>
                {
                    request.limit = 1;
                    continue;
                }
                page => page.map_err(source_error)?,
            };
            let bytes = page.encoded_len();
            let next =
                page.kvs.last().filter(|_| page.more).map(|kv| [&kv.key[..], b"\0"].concat());
            for kv in &page.kvs {
                // Its lease has ended since the revision, and will do so here.
                let ended = Lease { id: kv.lease, ttl_s: 1, remaining_s: 1 };
                leases.extend(known.insert(kv.lease).then_some(ended));
                meter.step();
            }
            write(Load { leases: std::mem::take(&mut leases), kvs: page.kvs, ..Load::default() })
                .await?;
            meter.consume(bytes as u64).await;
            let Some(next) = next else { return Ok(()) };
            let limit = if bytes < PAGE_BYTES { request.limit * 2 } else { request.limit / 2 };
            (request.key, request.limit) = (next.into(), limit.clamp(1, PAGE_KEYS_MAX));
        }
    }
}

fn all_keys_request() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

fn source_error(status: Status) -> Error {
    Error(if is_etcd_error(&status, skerry_etcd::Error::COMPACTED) {
        "the source was compacted during the import; stop its clients, and try again".into()
    } else {
        format!("the source cannot be read: {}", describe_status(&status))
    })
}
