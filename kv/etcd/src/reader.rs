//! Reads one tenant from a view.
#![allow(unused_variables)]

use std::ops::ControlFlow;
use std::sync::Arc;

use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb;
use skerry_proto::etcdserverpb::{Event, KeyValue};
use skerry_raftstore::engine::{KeyRange, View};

use crate::error::Result;
use crate::rows::{Position, State};

/// Converts etcd's `key` and `range_end`.
pub fn key_range(key: &bytes::Bytes, range_end: &bytes::Bytes) -> KeyRange {
    unimplemented!()
}

/// A tenant at one moment. Its methods may wait for the disk: use it inside `Host::read`. `Send`, not `Sync`.
pub struct Reader {
    pub state: State,
}

/// One row of the log.
pub struct Change {
    pub position: Position,
    /// For a delete, only `key` and `mod_revision` are set.
    pub kv: KeyValue,
}

impl Change {
    pub fn is_delete(&self) -> bool {
        self.kv.version == 0
    }
}

impl Reader {
    /// Reads the state row.
    pub fn new(view: Arc<dyn View>, tenant: TenantId) -> Result<Reader> {
        unimplemented!()
    }

    /// Fails if the tenant is deleted, or not yet loaded.
    pub fn check_open(&self, record: Option<&etcdpb::Tenant>) -> Result<()> {
        unimplemented!()
    }

    /// Visits the log from `from` to the end of `state.revision`. Fails with `COMPACTED` below `state.removing`.
    pub fn changes(
        &self,
        from: Position,
        visit: impl FnMut(Change) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        unimplemented!()
    }

    pub fn event(&self, change: &Change, with_prev_kv: bool) -> Result<Event> {
        unimplemented!()
    }

    /// Visits the keys in `range` as they were at `revision`, in order.
    pub fn keys(
        &self,
        range: &KeyRange,
        revision: i64,
        visit: impl FnMut(KeyValue) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        unimplemented!()
    }

    pub fn leases(&self) -> Result<Vec<etcdpb::Lease>> {
        unimplemented!()
    }
}
