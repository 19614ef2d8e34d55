//! The interface of a backup to its cluster. The command line and the simulator implement it.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream};
use skerry_client::Client;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::KeyBounds;

use crate::error::Result;
use crate::manifest::{About, EtcdTenant};

/// A tenant of etcd's API, with its revision if its leader has reported one. That is 0 until the tenant is loaded.
pub type Reported = (EtcdTenant, Option<i64>);

/// What a backup needs from its cluster.
pub trait Cluster {
    fn client(&self) -> &Client;

    fn id(&self) -> u64;

    /// Keeps all versions from `ts` on for `time`, or removes the barrier if that is zero. Returns `false` if some of
    /// them may have been collected already.
    fn set_barrier(
        &self,
        name: String,
        ts: u64,
        time: Duration,
    ) -> LocalBoxFuture<'_, Result<bool>>;

    /// Returns the parts of `range` that may have been deleted with all their versions after `ts`.
    fn range_deletions<'a>(
        &'a self,
        range: KeyBounds<'a>,
        ts: u64,
    ) -> LocalBoxFuture<'a, Result<Vec<RangeDeletion>>>;

    fn about(&self) -> LocalBoxFuture<'_, Result<About>>;

    /// Returns the ids, names and settings of etcd's tenants.
    fn etcd_tenants(&self) -> LocalBoxFuture<'_, Result<Vec<EtcdTenant>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Like [`Cluster::etcd_tenants`], without those that are being deleted. Wakes none.
    fn etcd_revisions(&self) -> LocalBoxFuture<'_, Result<Vec<Reported>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Makes one attempt at `etcdpb.Backup/Changes`.
    fn etcd_changes(&self, _: ChangesRequest) -> LocalBoxFuture<'_, Result<ChangesResponse>> {
        Box::pin(async { Ok(ChangesResponse::default()) })
    }

    /// Makes one attempt at `etcdpb.Backup/Export`.
    fn export_etcd(&self, _request: ExportRequest) -> LocalBoxStream<'_, Result<ExportResponse>> {
        Box::pin(stream::empty())
    }
}
