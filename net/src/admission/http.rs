//! Reads the body of a plain HTTP request within its reservation, for the HTTP API for keys and etcd's gateway.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use hyper::body::Body as _;
use hyper::{HeaderMap, header};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::backlog::BodyReader;
use super::requests::with_receive_timeout;
use super::{AdmittedCall, Reservation, UNACCOUNTED_BYTES_MAX, attach_guard};

/// How long a body waits for memory. Unlike a gRPC call it has no deadline, and its connection is not read meanwhile.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(30);

impl AdmittedCall {
    /// Returns the whole body. One of unknown length counts as the largest until it has arrived.
    pub async fn read_body(&self, headers: &HeaderMap, body: Body) -> Result<Bytes, Status> {
        let limit = self.admission.request_bytes_max;
        let too_large =
            || Status::out_of_range(format!("the body is over the limit of {limit} bytes"));
        let length = body.size_hint().exact().map_or(limit, |length| length as usize);
        if length > limit && headers.contains_key(header::EXPECT) {
            return Err(too_large());
        }
        let mut reader = BodyReader::new(&self.client, body);
        let length = if length > limit { 0 } else { length };
        let full = |_| self.admission.refusal("this body");
        let reserved = if length > UNACCOUNTED_BYTES_MAX {
            Some(timeout(RESERVE_TIMEOUT, self.reserve_incoming(length)).await.map_err(full)??)
        } else {
            None
        };
        let mut bytes = Vec::with_capacity(length);
        let mut received = 0;
        // A body that is too large is read too: most clients look for a response only once they have sent all.
        let arrival = async {
            while let Some(chunk) = reader.next().await? {
                received += chunk.len();
                if received <= length {
                    bytes.extend_from_slice(&chunk);
                }
            }
            Ok(())
        };
        with_receive_timeout(arrival).await?;
        if received > length {
            return Err(too_large());
        }
        let Some((_, mut memory)) = reserved else { return Ok(bytes.into()) };
        bytes.shrink_to_fit();
        let _shrunk = memory.try_resize(received);
        Ok(attach_guard(bytes.into(), memory))
    }

    /// Returns a body that may never end, as it arrives. The caller must limit how much of it it keeps.
    pub fn read_chunks(&self, body: Body) -> impl Stream<Item = Result<Bytes, Status>> + use<> {
        stream::try_unfold(BodyReader::new(&self.client, body), async |mut reader| {
            Ok(reader.next().await?.map(|chunk| (chunk, reader)))
        })
    }

    /// Returns an empty reservation in the budget for decoded requests.
    pub fn decoded_memory(&self) -> Reservation {
        self.admission.decoded.empty_reservation(self.client.resource_group)
    }

    /// Waits for the memory of what a body decodes to.
    pub async fn reserve_decoded(&self, bytes: usize) -> Reservation {
        self.decoded_memory().resize(bytes.saturating_sub(UNACCOUNTED_BYTES_MAX)).await
    }
}
