//! `/metrics` on the etcd port: the metrics of etcd that apply here, for the caller's tenant on this store.

use skerry_etcd::{Request, Response, Result, VERSION};

use crate::server::etcd::call::EtcdCall;

impl EtcdCall {
    /// Returns the tenant's metrics. This needs no leader, because alerts must see that there is none.
    pub(super) async fn metrics_page(&self) -> Result<String> {
        // As in etcd, a certificate is enough. A client without one must have logged in.
        if self.session.requires_auth {
            self.header().await?;
        }

        let service = &self.service;
        let metrics = &self.session.activity.metrics;
        let mut gauges = vec![
            ("etcd_server_quota_backend_bytes", service.tenant_record(self.tenant)?.quota_bytes),
            ("etcd_server_is_leader", u64::from(service.host.is_leader(self.tenant))),
            (
                "etcd_debugging_mvcc_watcher_total",
                service.watches.watcher_count(self.tenant) as u64,
            ),
        ];

        // A store without a replica gets no status while there is no leader.
        let mut has_leader = false;
        if let Ok((Response::Status(status), _)) =
            self.execute_trusted(Request::Status(Default::default())).await
        {
            has_leader = status.leader != 0;
            if has_leader {
                metrics.observe_leader(status.raft_term);
            }
            let revision = status.header.unwrap_or_default().revision;
            gauges.extend([
                ("etcd_mvcc_db_total_size_in_bytes", status.db_size.unsigned_abs()),
                ("etcd_mvcc_db_total_size_in_use_in_bytes", status.db_size_in_use.unsigned_abs()),
                // The name that dashboards for older versions of etcd use.
                ("etcd_debugging_mvcc_db_total_size_in_bytes", status.db_size.unsigned_abs()),
                ("etcd_debugging_mvcc_current_revision", revision.unsigned_abs()),
            ]);
        }
        gauges.push(("etcd_server_has_leader", u64::from(has_leader)));

        let mut page = metrics.render();
        for (name, value) in gauges {
            page += &format!("# TYPE {name} gauge\n{name} {value}\n");
        }
        page += &format!(
            "# TYPE etcd_server_version gauge\netcd_server_version{{server_version={VERSION:?}}} 1\n"
        );
        Ok(page)
    }
}
