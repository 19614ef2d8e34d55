//! Serves the unary calls whose response may be larger than the store's memory.
//!
//! A small response is built in memory. A large one is still a single gRPC message, but is sent in chunks:
//!
//! * If this store has a view of the data, a task reads each chunk after the connection has sent the previous one.
//!   Each chunk waits for memory in the tenant's queue, so concurrent responses take turns.
//! * Otherwise, `relay` passes the call to the leader.
//!
//! To avoid deadlocks, a response always reserves from three budgets in the same order: the request budget for the
//! state retained from evaluating the command, [`EtcdService::buffer_budget`] for sorting, and the response budget for
//! a chunk.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::encoding::{WireType, encode_key, encode_varint};
use skerry_etcd::host::READ_TIME_MAX;
use skerry_etcd::large_response::{LargeResponse, Outcome};
use skerry_etcd::{Error, Request, Result, is_write};
use skerry_net::admission::{Holder, Reservation};
use skerry_proto::method::EtcdMethod;
use skerry_storage::account::RequestAccount;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::EtcdService;
use super::call::EtcdCall;
use super::memory::{allowance, open_account};
use super::messages::{MessageStream, grpc_header, single_message};

const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The number of the only field of `RangeStreamResponse`.
const RANGE_RESPONSE_TAG: u32 = 1;

impl EtcdCall {
    /// Serves `command`, which was decoded from `request`. An error before the first byte of the response is returned
    /// directly, and a later one ends the stream.
    pub(super) async fn serve_any_size(
        &self,
        method: EtcdMethod,
        request: &Bytes,
        command: Request,
    ) -> Result<MessageStream> {
        let host = &self.service.host;
        let deadline = host.runtime.now() + host.config.request_timeout;
        let may_relay = !self.session.is_relayed;

        loop {
            // A forwarded read may have timed out only because it reads many keys, so it is relayed too.
            let is_remote_read =
                || !is_write(&command) && host.replicas.status(self.tenant).is_none();
            match self.serve_locally(&command).await {
                Err(error) if may_relay && error == Error::NEEDS_RELAY => {}
                Err(error) if may_relay && error == Error::TIMEOUT && is_remote_read() => {}
                result => return result,
            }

            // Boxed, so that the futures of small requests need no space for it.
            match Box::pin(self.relay_large(method, request, &command)).await {
                Err(error) if error == Error::REFUSED => {
                    self.service.leaders.invalidate(self.tenant)
                }
                result => return result,
            }

            if host.runtime.now() >= deadline {
                return Err(Error::TIMEOUT);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Executes `command` without a relay. Fails with [`Error::NEEDS_RELAY`] if only the leader can stream the
    /// response.
    async fn serve_locally(&self, command: &Request) -> Result<MessageStream> {
        let service = &self.service;
        // As in etcd, a linearizable read fails if the leader was lost while it waited. A leader transfer by the
        // balancer does not count as a loss.
        let failover_check = match command {
            Request::Range(range) if !range.serializable => {
                Some(service.leaders.replicas.failover_check(self.tenant))
            }
            _ => None,
        };

        let evaluation = service.evaluation_account(self.admitted.holder());
        let attempt = |response_allowance| {
            service.etcd.execute_streaming(
                self.tenant,
                &self.credentials,
                command.clone(),
                response_allowance,
                allowance(&evaluation),
            )
        };
        let (outcome, memory) = service.run_with_memory(self.admitted.holder(), attempt).await?;
        if failover_check.is_some_and(|has_failed_over| has_failed_over()) {
            return Err(Error::REFUSED);
        }

        self.session.logins.confirm_token(&self.credentials.token);
        match outcome {
            Outcome::Buffered(response) => {
                Ok(single_message(self.encode_response(&response, memory)))
            }
            Outcome::Large(response) => {
                // Release the reservation first, because the chunks wait for memory from the same budget.
                drop(memory);
                let mut chunks = self.spawn_sender(*response, evaluation.take_reservation());
                let first = chunks.try_next().await?;
                Ok(stream::iter(first.map(Ok)).chain(chunks).boxed())
            }
        }
    }

    /// Spawns a task that reads the response, and returns its chunks.
    fn spawn_sender(
        &self,
        response: LargeResponse,
        evaluation_memory: Reservation,
    ) -> MessageStream {
        let has_written = response.has_written();
        let call = self.clone();
        let (chunks, result) = self.service.runtime.spawn_producer(|sender| async move {
            let _evaluation_memory = evaluation_memory;
            let sending = timeout(READ_TIME_MAX, call.send_chunks(response, &sender));
            sending.await.unwrap_or(Err(Error::TIMEOUT))
        });

        let failure = stream::once(result).filter_map(move |result| async move {
            let error = result.unwrap_or(Err(Error::TIMEOUT)).err()?;
            Some(Err(if has_written { error.after_write() } else { error }))
        });
        chunks.map(Ok).chain(failure).boxed()
    }

    /// Measures the response, because the gRPC header must state its length, and then sends it chunk by chunk.
    async fn send_chunks(
        &self,
        response: LargeResponse,
        sender: &mpsc::Sender<Bytes>,
    ) -> Result<()> {
        let has_written = response.has_written();
        let counted = response.count().await?;
        let _sort_memory = self.reserve_buffer(counted.sort_bytes()).await;
        let mut chunks = counted.measure().await?;

        // Until its first byte is sent, a read can be refused if its tenant has no memory left. A write has already
        // been applied, so it waits for as long as possible.
        let reserve = |bytes| self.admitted.response_memory().resize(bytes);
        let wait_max =
            if has_written { READ_TIME_MAX } else { self.service.host.config.request_timeout };
        let mut memory = timeout(wait_max, reserve(chunks.chunk_bytes()))
            .await
            .or(Err(Error::TOO_MANY_REQUESTS))?;
        sender.send(grpc_header(chunks.bytes_left()).into()).await.or(Err(Error::TIMEOUT))?;

        while chunks.bytes_left() > 0 {
            let chunk;
            (chunks, chunk) = chunks.read_chunk().await?;
            if chunk.is_empty() {
                continue;
            }

            // Wait until the connection has dropped the chunk. Otherwise, HTTP/2 would buffer several chunks for a
            // client that does not read.
            let (drop_guard, chunk_dropped) = oneshot::channel::<()>();
            let chunk = self.admitted.track_outgoing(chunk, (memory, drop_guard));
            sender.send(chunk).await.or(Err(Error::TIMEOUT))?;
            let _ = chunk_dropped.await;
            memory = reserve(chunks.chunk_bytes()).await;
        }
        Ok(())
    }
}

impl EtcdService {
    /// Opens the account for the state that a large response retains from evaluating its command.
    fn evaluation_account(&self, holder: &Holder) -> RequestAccount {
        let [received, _] = self.admission.empty_reservations(holder.clone());
        open_account(received, self.evaluation_bytes_max)
    }
}

/// Wraps a Range response from [`EtcdCall::serve_any_size`] in one RangeStream message, without decoding it.
pub(super) async fn into_stream_chunk(mut chunks: MessageStream) -> Result<MessageStream> {
    // The first chunk always contains the whole gRPC header: the compression flag and the length.
    let mut first = chunks.try_next().await?.ok_or(Error::TIMEOUT)?;
    first.advance(1);
    let length = first.get_u32();

    let mut field = Vec::new();
    encode_key(RANGE_RESPONSE_TAG, WireType::LengthDelimited, &mut field);
    encode_varint(length.into(), &mut field);
    let mut prefix = grpc_header(field.len() + length as usize);
    prefix.extend(field);

    let rest = (!first.is_empty()).then_some(Ok(first));
    Ok(single_message(prefix.into()).chain(stream::iter(rest)).chain(chunks).boxed())
}

#[cfg(test)]
mod tests {
    use skerry_proto::etcdserverpb::{KeyValue, RangeResponse, RangeStreamResponse};

    use super::*;
    use crate::server::encoding::Encoding;

    #[tokio::test]
    async fn a_range_in_pieces_becomes_one_chunk_of_a_stream() {
        let pair = KeyValue { key: "key".into(), ..Default::default() };
        let range = RangeResponse { kvs: vec![pair; 100], count: 100, ..Default::default() };
        let encoded = Encoding::PLAIN.encode(&range);
        let expected = Encoding::PLAIN.encode(&RangeStreamResponse { range_response: Some(range) });

        for chunk_bytes in [5, 64, encoded.len()] {
            let chunks: Vec<_> = encoded.chunks(chunk_bytes).map(Bytes::copy_from_slice).collect();
            let chunk = into_stream_chunk(stream::iter(chunks).map(Ok).boxed()).await.unwrap();
            let received: Vec<Bytes> = chunk.try_collect().await.unwrap();
            assert_eq!(received.concat(), expected);
        }
    }
}
