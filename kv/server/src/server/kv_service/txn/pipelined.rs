//! The two calls of pipelined transactions ([`skerry_storage::txn::commands::pipelined`]).

use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;
use skerry_storage::txn::commands::pipelined::BufferBatchGet;
use tonic::Request;

use super::{Call, Reply, TxnHandler, finish_txn, mutations_cost, wire};

impl TxnHandler {
    pub(crate) async fn flush(&self, request: Request<FlushRequest>) -> Reply<FlushResponse> {
        let (call, request) = Call::open(&self.setup, request)?;
        let bytes = mutations_cost(&request.mutations);
        let reply =
            self.run_prewrite(&call, bytes, wire::flush(self.store.key_codec(), request)).await?;
        Ok(reply.map(|it| FlushResponse { region_error: it.region_error, errors: it.errors }))
    }

    pub(crate) async fn buffer_batch_get(
        &self,
        request: Request<BufferBatchGetRequest>,
    ) -> Reply<BufferBatchGetResponse> {
        let (call, request) = Call::open(&self.setup, request)?;
        let read = async {
            let command = BufferBatchGet {
                keys: self.store.key_codec().encode_keys(&request.keys)?,
                start_ts: Ts::from(request.version),
                response_bytes_max: self.store.response_bytes_max(),
            };
            let mut pairs = Vec::new();
            for (key, value) in self.store.read_long(&call.context, command).await? {
                let key = key.user_key()?;
                let value = value.unwrap_or_default();
                pairs.push(KvPair { key, value, ..Default::default() });
            }
            Ok(pairs)
        };
        finish_txn(
            call.read(read).await,
            |pairs| BufferBatchGetResponse { pairs, ..Default::default() },
            |region_error, error| BufferBatchGetResponse { region_error, error, pairs: Vec::new() },
        )
    }
}
