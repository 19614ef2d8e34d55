//! `skerry ctl etcd import`: copies a running etcd into a new tenant, through etcd's API. All keys are read at one
//! revision. Leases have no history, so they are read just after that revision is chosen.
//!
//! A *tenant* is one virtual etcd cluster inside Skerry, with its own keys, revisions and leases.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use serde_json::json;
use skerry_admin::etcd::{EtcdAdmin, LoadedHistory, is_etcd_error, with_retries, with_timeout};
use skerry_backup::ProgressMeter;
use skerry_client_core::grpc::{describe_status, endpoint};
use skerry_net::{Dialer, DialerExt as _};
use skerry_proto::etcdpb::{AuthStore, Lease, Load, Role, User};
use skerry_proto::etcdserverpb::auth_client::AuthClient;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthUserGetRequest, AuthUserListRequest,
    AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse,
};
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;
use skerry_server::config::address::normalize_address;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::import_file::{self, FileFlags};
use crate::ctl::output::CommandOutput;
use crate::ctl::progress_display::with_progress;
use crate::error::{Error, Result};
use crate::passwords::hash_password;

/// The key limit of the first page. etcd cannot limit a page by bytes, so the limit of each later page is doubled or
/// halved, depending on the size of the previous one.
const INITIAL_PAGE_KEYS: i64 = 8;
const PAGE_KEYS_MAX: i64 = 2_048;
/// The target size of a page.
const PAGE_BYTES: usize = 4 << 20;
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// How many leases are read concurrently.
const LEASE_CONCURRENCY: usize = 32;
/// The lease id of a key that has no lease.
const NO_LEASE: i64 = 0;

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Arguments {
    /// A snapshot file, or the URL of one member of a running etcd, such as https://10.0.0.1:2379
    source: String,
    /// The CA certificate of a source that uses TLS, as for etcdctl
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// A client certificate for the source
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// The private key of the client certificate
    #[arg(long, value_name = "FILE", requires_all = ["cacert", "cert"])]
    key: Option<PathBuf>,
    /// A user of the source that may read all keys. Copying users and roles needs the root role
    #[arg(long, value_name = "NAME:PASSWORD", env = "ETCDCTL_USER", hide_env_values = true)]
    user: Option<String>,
    #[command(flatten)]
    file_flags: FileFlags,
}

/// Creates the tenant and copies the source into it. Returns the tenant and a report of the import.
pub(super) async fn run(
    admin: &EtcdAdmin,
    new_tenant: NewEtcdTenant,
    arguments: Arguments,
    is_json: bool,
) -> Result<(EtcdTenantInfo, CommandOutput)> {
    // Every address has a colon, so a misspelled file name is reported as a missing file.
    let path = Path::new(&arguments.source);
    if path.exists() || !arguments.source.contains(':') {
        return import_file::run(admin, new_tenant, path, arguments.file_flags, is_json).await;
    }
    copy_running_etcd(admin, new_tenant, arguments, is_json).await
}

async fn copy_running_etcd(
    admin: &EtcdAdmin,
    new_tenant: NewEtcdTenant,
    arguments: Arguments,
    is_json: bool,
) -> Result<(EtcdTenantInfo, CommandOutput)> {
    let login = arguments.user.clone();
    let source = Source::connect(arguments).await?;
    let (revision, key_count) = source.revision_and_key_count().await?;
    check_import(&Load { revision, ..Load::default() })?;
    let is_auth_enabled = source.is_auth_enabled().await?;
    let auth = source.auth_store(is_auth_enabled, login.as_deref()).await?;
    let drops_permissions = is_auth_enabled && auth.is_none();
    let leases = source.leases().await.map_err(source_error)?;
    let lease_count = leases.len();

    let mut missed_revisions = 0;
    let load_keys = async |tenant_id| {
        let import = async |load: Load| {
            check_import(&load)?;
            Ok(admin.load(tenant_id, load).await?)
        };
        import(Load { auth: auth.clone(), ..Load::default() }).await?;
        with_progress(is_json, async |meter| {
            meter.begin_stage("copying keys", key_count as usize);
            source.copy(revision, leases, &meter, import).await
        })
        .await?;

        let (latest_revision, _) = source.revision_and_key_count().await?;
        missed_revisions = latest_revision - revision;
        Ok::<_, Error>(())
    };
    let tenant =
        admin.create_and_load(new_tenant, revision, LoadedHistory::Absent, load_keys).await?;

    let mut text =
        format!("Imported {key_count} keys and {lease_count} leases as of revision {revision}.\n");
    if missed_revisions == 0 {
        text += "The source was not written meanwhile.\n";
    } else {
        text += &format!(
            "WARNING: the source was written meanwhile. The copy lacks its last {missed_revisions} revisions.\n"
        );
    }

    let users = auth.iter().flat_map(|store| &store.users);
    let without_password: Vec<_> =
        users.filter(|user| user.password.is_empty()).map(|user| user.name.as_str()).collect();
    if !without_password.is_empty() {
        text += &format!(
            "WARNING: etcd's API does not reveal passwords. Import a snapshot file to keep them, or set them again \
             for these users: {}.\n",
            without_password.join(", ")
        );
    }

    if drops_permissions {
        text += "WARNING: the source's users, roles and permissions were not copied. Every client of this tenant can \
                 read and write all of its keys.\n";
    }

    let json = json!({
        "keys": key_count,
        "leases": lease_count,
        "source_revision": revision,
        "missed_revisions": missed_revisions,
        "dropped_permissions": drops_permissions,
        "users_without_password": without_password,
    });
    Ok((tenant, CommandOutput { text, json }))
}

fn check_import(load: &Load) -> Result<()> {
    skerry_etcd::check_import(load).map_err(|error| Error(error.to_string()))
}

/// A connection to the etcd that is imported.
struct Source {
    channel: Channel,
    /// Sent with each request. Contains the authentication token if `--user` was given.
    metadata: MetadataMap,
}

impl Source {
    async fn connect(
        Arguments { source, cacert, cert, key, user, .. }: Arguments,
    ) -> Result<Source> {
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

        // Test the connection without retries, so that a wrong address fails immediately.
        let source = Source { channel, metadata };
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

    /// Returns whether the source has authentication enabled. A token proves that it has. Otherwise the source must be
    /// queried, because a client that authenticates with a certificate has no token.
    async fn is_auth_enabled(&self) -> Result<bool> {
        if self.metadata.contains_key("token") {
            return Ok(true);
        }

        // etcd 3.4 lacks AuthStatus, but every version says why a login without a name fails.
        let client = || AuthClient::new(self.channel.clone());
        let log_in = async || client().authenticate(AuthenticateRequest::default()).await;
        match with_retries(log_in).await {
            Ok(_) => Ok(true),
            Err(status) => is_auth_enabled_after(status),
        }
    }

    /// Returns the users and roles, or `None` if there are none or the caller may not list them. Only the user in
    /// `login`, which is `NAME:PASSWORD`, gets a password.
    async fn auth_store(&self, is_enabled: bool, login: Option<&str>) -> Result<Option<AuthStore>> {
        let mut store = match self.users_and_roles().await {
            Ok(store) if store.users.is_empty() && store.roles.is_empty() => return Ok(None),
            Ok(store) => AuthStore { is_enabled, ..store },
            Err(status)
                if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented) =>
            {
                return Ok(None);
            }
            Err(status) => return Err(source_error(status)),
        };
        if !skerry_etcd::auth::fits_in_memory(&store) {
            return Err(Error(skerry_etcd::Error::TOO_MANY_USERS.to_string()));
        }

        if let Some((name, password)) = login.and_then(|login| login.split_once(':'))
            && let Some(user) = store.users.iter_mut().find(|user| user.name == name)
        {
            user.password =
                hash_password(password).map_err(|error| Error(error.to_string()))?.into();
        }
        Ok(Some(store))
    }

    async fn users_and_roles(&self) -> tonic::Result<AuthStore> {
        let client = || AuthClient::new(self.channel.clone());
        let mut store = AuthStore { revision: 1, ..AuthStore::default() };

        let list_users = async || client().user_list(self.request(AuthUserListRequest {})).await;
        for name in with_retries(list_users).await?.into_inner().users {
            let request = || self.request(AuthUserGetRequest { name: name.clone() });
            let user = with_retries(async || client().user_get(request()).await).await?;
            store.users.push(User { name, roles: user.into_inner().roles, ..User::default() });
        }

        let list_roles = async || client().role_list(self.request(AuthRoleListRequest {})).await;
        for name in with_retries(list_roles).await?.into_inner().roles {
            let request = || self.request(AuthRoleGetRequest { role: name.clone() });
            let role = with_retries(async || client().role_get(request()).await).await?;
            store.roles.push(Role { name, key_permission: role.into_inner().perm });
        }
        Ok(store)
    }

    /// Returns the source's current revision and its number of keys.
    async fn revision_and_key_count(&self) -> Result<(i64, i64)> {
        let count = || self.range(RangeRequest { count_only: true, ..all_keys_request() });
        let response = with_retries(count).await.map_err(source_error)?;
        Ok((response.header.unwrap_or_default().revision, response.count))
    }

    /// Reads all leases, with their granted and remaining TTLs.
    async fn leases(&self) -> tonic::Result<Vec<Lease>> {
        let client =
            || LeaseClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let list_leases = async || client().lease_leases(self.request(LeaseLeasesRequest {})).await;
        let read_lease = async |id| {
            let request = || self.request(LeaseTimeToLiveRequest { id, keys: false });
            let response = with_retries(async || client().lease_time_to_live(request()).await)
                .await?
                .into_inner();

            // etcd rounds the remaining time down, so add a second. A lease that has just expired has no TTL, and gets
            // one second.
            let ttl_s = response.granted_ttl.max(1);
            Ok(Lease { id, ttl_s, remaining_s: response.ttl.saturating_add(1).clamp(1, ttl_s) })
        };

        let leases = with_retries(list_leases).await?.into_inner().leases;
        stream::iter(leases)
            .map(|lease| read_lease(lease.id))
            .buffered(LEASE_CONCURRENCY)
            .try_collect()
            .await
    }

    /// Reads all keys at `revision` page by page, and passes each page to `write`. The leases go with the first page.
    async fn copy(
        &self,
        revision: i64,
        mut leases: Vec<Lease>,
        meter: &ProgressMeter<'_>,
        write: impl AsyncFn(Load) -> Result<()>,
    ) -> Result<()> {
        let mut known_lease_ids: BTreeSet<_> =
            leases.iter().map(|lease| lease.id).chain([NO_LEASE]).collect();
        let mut request = RangeRequest { revision, limit: INITIAL_PAGE_KEYS, ..all_keys_request() };

        loop {
            let page = match with_retries(|| self.range(request.clone())).await {
                // The page may exceed the message size limit of the source or of this client.
                Err(status)
                    if request.limit > 1
                        && matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted) =>
                {
                    request.limit = 1;
                    continue;
                }
                page => page.map_err(source_error)?,
            };
            let bytes = page.encoded_len();
            let next_key =
                page.kvs.last().filter(|_| page.more).map(|kv| [&kv.key[..], b"\0"].concat());

            for kv in &page.kvs {
                // An unknown lease has ended since `revision`. Recreate it with a short TTL, so that it ends here too.
                if known_lease_ids.insert(kv.lease) {
                    leases.push(Lease { id: kv.lease, ttl_s: 1, remaining_s: 1 });
                }
                meter.step();
            }
            write(Load { leases: std::mem::take(&mut leases), kvs: page.kvs, ..Load::default() })
                .await?;
            meter.consume(bytes as u64).await;

            let Some(next_key) = next_key else { return Ok(()) };
            let limit = if bytes < PAGE_BYTES { request.limit * 2 } else { request.limit / 2 };
            request.key = next_key.into();
            request.limit = limit.clamp(1, PAGE_KEYS_MAX);
        }
    }
}

/// Returns whether a failed login shows that authentication is enabled. Fails if it does not show either, because a
/// guess could open the copy to everybody.
fn is_auth_enabled_after(refusal: Status) -> Result<bool> {
    if is_etcd_error(&refusal, skerry_etcd::Error::AUTH_FAILED) {
        Ok(true)
    } else if is_etcd_error(&refusal, skerry_etcd::Error::AUTH_NOT_ENABLED)
        || refusal.code() == Code::Unimplemented
    {
        Ok(false)
    } else {
        Err(source_error(refusal))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unclear_error_is_not_taken_for_disabled_authentication() {
        for (message, expected) in [
            ("etcdserver: authentication failed, invalid user ID or password", Some(true)),
            ("etcdserver: authentication is not enabled", Some(false)),
            ("etcdserver: request timed out", None),
        ] {
            assert_eq!(is_auth_enabled_after(Status::unknown(message)).ok(), expected);
        }
    }
}
