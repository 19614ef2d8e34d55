//! The two calls of pipelined transactions ([`skerry_storage::txn::commands::pipelined`]).

use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;
use skerry_storage::txn::commands::pipelined::BufferBatchGet;
use tonic::Request;

use super::{Call, Reply, TxnCalls, finish_txn, mutation_sizes, wire};

impl TxnCalls {
    pub(crate) async fn flush(&self, request: Request<FlushRequest>) -> Reply<FlushResponse> {
        let (call, request) = Call::open(&self.setup, request)?;
        let bytes = mutation_sizes(&request.mutations);
        let reply =
            self.run_prewrite(&call, bytes, wire::flush(self.store.keys(), request)).await?;
        Ok(reply.map(|it| FlushResponse { region_error: it.region_error, errors: it.errors }))
    }

    pub(crate) async fn buffer_batch_get(
        &self,
        request: Request<BufferBatchGetRequest>,
    ) -> Reply<BufferBatchGetResponse> {
        let (call, request) = Call::open(&self.setup, request)?;
        let read = async {
            let command = BufferBatchGet {
                keys: self.store.keys().keys(&request.keys)?,
                start_ts: Ts::from(request.version),
                reply_bytes_max: self.store.reply_bytes_max(),
            };
            let mut pairs = Vec::new();
            for (key, value) in self.store.read_long(&call.context, command).await? {
                let (key, value) = (key.user_key()?, value.unwrap_or_default());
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
