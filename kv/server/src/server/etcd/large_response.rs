//! Serves the calls whose one response may be larger than the store's memory, for `methods`.
//!
//! A small response is built as usual. A large one is still one gRPC message, but is sent in pieces:
//!
//! * If this store has the view, a task reads each piece after the connection has taken the previous one. A piece waits
//!   for its memory in the tenant's queue, so concurrent responses take turns.
//! * Otherwise `large_relay` passes the call to the leader.
//!
//! A response reserves from three budgets, always in this order, so responses cannot deadlock: that of requests for
//! what its evaluation has left, [`EtcdService::buffer_budget`] for sorting, and that of responses for a piece.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::encoding::{WireType, encode_key, encode_varint};
use skerry_etcd::host::READ_TIME_MAX;
use skerry_etcd::large_response::{LargeResponse, Outcome};
use skerry_etcd::{Error, Request, Result, TenantId, is_write};
use skerry_net::admission::{Reservation, ResourceGroup};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::EtcdService;
use super::call::{EtcdCall, MessageStream, grpc_header, single_message};
use super::memory::ResponseMemory;

const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The number of the only field of `RangeStreamResponse`.
const RANGE_RESPONSE_TAG: u32 = 1;

impl EtcdCall {
    /// Serves `command`, which was decoded from `request`. An error before the first byte is returned here.
    pub(super) async fn serve_any_size(
        &self,
        path: &str,
        request: &Bytes,
        command: Request,
    ) -> Result<MessageStream> {
        let host = &self.service.host;
        let deadline = host.runtime.now() + host.config.request_timeout;
        let may_relay = !self.session.is_relayed;

        loop {
            // A forwarded read may have timed out only because it is long.
            let is_remote_read =
                || !is_write(&command) && host.replicas.status(self.tenant).is_none();
            match self.serve_locally(&command).await {
                Err(error) if may_relay && error == Error::NEEDS_RELAY => {}
                Err(error) if may_relay && error == Error::TIMEOUT && is_remote_read() => {}
                result => return result,
            }

            // Boxed, so that the futures of small requests need no space for it.
            match Box::pin(self.relay_large(path, request, &command)).await {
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

    async fn serve_locally(&self, command: &Request) -> Result<MessageStream> {
        let service = &self.service;
        // As in etcd, a read that has waited for a lost leader says so. The balancer's transfers fail nothing.
        let has_failed_over = matches!(command, Request::Range(range) if !range.serializable)
            .then(|| service.leaders.replicas.failover_check(self.tenant));

        let kept = service.evaluation_memory(self.tenant);
        let attempt = |allowance| {
            service.etcd.execute_streaming(
                self.tenant,
                command.clone(),
                allowance,
                kept.allowance(),
            )
        };
        let (outcome, memory) = service
            .response_memory(self.tenant)
            .run(service.host.config.request_timeout, attempt)
            .await?;
        if has_failed_over.is_some_and(|check| check()) {
            return Err(Error::REFUSED);
        }

        match outcome {
            Outcome::Buffered(response) => {
                Ok(single_message(self.encode_response(&response, memory)))
            }
            Outcome::Large(response) => {
                // The pieces wait for the same budget.
                drop(memory);
                let mut pieces = self.spawn_sender(*response, kept.take());
                let first = pieces.try_next().await?;
                Ok(stream::iter(first.map(Ok)).chain(pieces).boxed())
            }
        }
    }

    /// A task owns the view, so that it is dropped in time even if the pieces are never polled again.
    fn spawn_sender(&self, response: LargeResponse, kept: Reservation) -> MessageStream {
        let has_written = response.has_written();
        let (sender, pieces) = mpsc::channel(1);
        let (end, ended) = oneshot::channel();

        let call = self.clone();
        self.service.host.runtime.spawn(Box::pin(async move {
            let _kept = kept;
            tokio::select! {
                result = timeout(READ_TIME_MAX, call.send_chunks(response, &sender)) => {
                    let _ = end.send(result.unwrap_or(Err(Error::TIMEOUT)));
                }
                () = sender.closed() => {}
            }
        }));

        let failure = stream::once(ended).filter_map(move |result| async move {
            let error = result.unwrap_or(Err(Error::TIMEOUT)).err()?;
            Some(Err(if has_written { error.after_write() } else { error }))
        });
        ReceiverStream::new(pieces).map(Ok).chain(failure).boxed()
    }

    async fn send_chunks(
        &self,
        response: LargeResponse,
        sender: &mpsc::Sender<Bytes>,
    ) -> Result<()> {
        let has_written = response.has_written();
        let counted = response.count().await?;
        let _sort_memory = self.reserve_buffer(counted.sort_bytes()).await;
        let mut pieces = counted.measure().await?;

        // Until its first byte a read can be refused, like any other whose tenant has used up its share.
        let reserve = |bytes| self.admitted.response_memory().resize(bytes);
        let wait_max =
            if has_written { READ_TIME_MAX } else { self.service.host.config.request_timeout };
        let mut memory = timeout(wait_max, reserve(pieces.chunk_bytes()))
            .await
            .or(Err(Error::TOO_MANY_REQUESTS))?;
        sender.send(grpc_header(pieces.bytes_left()).into()).await.or(Err(Error::TIMEOUT))?;

        while pieces.bytes_left() > 0 {
            let piece;
            (pieces, piece) = pieces.read_chunk().await?;
            if piece.is_empty() {
                continue;
            }

            // HTTP/2 would take several pieces ahead of a client that does not read.
            let (unsent, sent) = oneshot::channel::<()>();
            let piece = self.admitted.track_outgoing(piece, (memory, unsent));
            sender.send(piece).await.or(Err(Error::TIMEOUT))?;
            let _dropped = sent.await;
            memory = reserve(pieces.chunk_bytes()).await;
        }
        Ok(())
    }
}

impl EtcdService {
    /// Returns the memory for what a large response keeps of its evaluation.
    fn evaluation_memory(&self, tenant: TenantId) -> ResponseMemory {
        let [received, _] = self.admission.empty_reservations(ResourceGroup::Etcd(tenant.0));
        ResponseMemory::new(received, self.evaluation_bytes_max)
    }
}

/// Converts the response of [`EtcdCall::serve_any_size`] to a Range into one message of a RangeStream.
pub(super) async fn into_stream_chunk(mut pieces: MessageStream) -> Result<MessageStream> {
    // The first piece always has all of gRPC's header: the compression flag, and the length.
    let mut first = pieces.try_next().await?.ok_or(Error::TIMEOUT)?;
    first.advance(1);
    let length = first.get_u32();

    let mut field = Vec::new();
    encode_key(RANGE_RESPONSE_TAG, WireType::LengthDelimited, &mut field);
    encode_varint(length.into(), &mut field);
    let mut prefix = grpc_header(field.len() + length as usize);
    prefix.extend(field);

    let rest = (!first.is_empty()).then_some(Ok(first));
    Ok(single_message(prefix.into()).chain(stream::iter(rest)).chain(pieces).boxed())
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

        for piece_bytes in [5, 64, encoded.len()] {
            let pieces: Vec<_> =
                encoded.chunks(piece_bytes).map(Bytes::copy_from_slice).into_iter().collect();
            let chunk = into_stream_chunk(stream::iter(pieces).map(Ok).boxed()).await.unwrap();
            let received: Vec<Bytes> = chunk.try_collect().await.unwrap();
            assert_eq!(received.concat(), expected);
        }
    }
}
