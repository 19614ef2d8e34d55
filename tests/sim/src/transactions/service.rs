//! A store's gRPC handlers, which exist only with the feature `server`.

use std::sync::Arc;

use skerry_base::runtime::Runtime;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::Engine;
#[cfg(feature = "server")]
pub(super) use skerry_server::server::kv_service::{KvService, StoreContext};
use skerry_storage::raw::RawStore;
use skerry_storage::storage::Storage;
use skerry_storage::txn::TxnStore;

/// Takes the place of the handlers' type. It is never created.
#[cfg(not(feature = "server"))]
#[derive(Clone)]
pub(super) struct KvService;

#[cfg(not(feature = "server"))]
impl skerry_proto::tikvpb::tikv_server::Tikv for KvService {}

/// Creates the handlers of the store `id`.
pub(super) fn build(
    id: StoreId,
    raw: RawStore,
    txn: Arc<TxnStore>,
    engine: Arc<dyn Engine>,
    storage: Arc<dyn Storage>,
    runtime: Arc<dyn Runtime>,
) -> KvService {
    #[cfg(not(feature = "server"))]
    panic!("runs with transactions need the feature `server`");

    #[cfg(feature = "server")]
    {
        let standalone = StoreContext::standalone(id, engine, storage);
        KvService::new(Arc::new(raw), txn, StoreContext { runtime: Some(runtime), ..standalone })
    }
}
