//! Reads the body of a plain HTTP request within its reservation, for the HTTP API for keys and etcd's gateway.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use hyper::body::Body as _;
use hyper::{HeaderMap, header};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::backlog::Reader;
use super::requests::in_time;
use super::{Admitted, FREE_BYTES, Reservation, holding};

/// How long a body waits for memory. Unlike a gRPC call it has no deadline, and its connection is not read meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(30);

impl Admitted {
    /// Returns the whole body. One of unknown length counts as the largest until it has arrived.
    pub async fn read_body(&self, headers: &HeaderMap, body: Body) -> Result<Bytes, Status> {
        let limit = self.admission.request_bytes_max;
        let too_large =
            || Status::out_of_range(format!("the body is over the limit of {limit} bytes"));
        let length = body.size_hint().exact().map_or(limit, |length| length as usize);
        if length > limit && headers.contains_key(header::EXPECT) {
            return Err(too_large());
        }
        let mut reader = Reader::new(&self.client, body);
        let length = if length > limit { 0 } else { length };
        let full = |_| self.admission.refusal("this body");
        let reserved = match length > FREE_BYTES {
            true => Some(timeout(WAIT_MAX, self.reserve_arrival(length)).await.map_err(full)??),
            false => None,
        };
        let (mut bytes, mut received) = (Vec::with_capacity(length), 0);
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
        in_time(arrival).await?;
        if received > length {
            return Err(too_large());
        }
        let Some((_, mut memory)) = reserved else { return Ok(bytes.into()) };
        bytes.shrink_to_fit();
        let _shrunk = memory.try_resize(received);
        Ok(holding(bytes.into(), memory))
    }

    /// Returns a body that may never end, as it arrives. The caller must limit how much of it it keeps.
    pub fn read_chunks(&self, body: Body) -> impl Stream<Item = Result<Bytes, Status>> + use<> {
        stream::try_unfold(Reader::new(&self.client, body), async |mut reader| {
            Ok(reader.next().await?.map(|chunk| (chunk, reader)))
        })
    }

    /// Returns an empty reservation in the budget for decoded requests.
    pub fn decoded_memory(&self) -> Reservation {
        self.admission.decoded.nothing(self.client.tenant)
    }

    /// Waits for the memory of what a body decodes to.
    pub async fn reserve_decoded(&self, bytes: usize) -> Reservation {
        self.decoded_memory().resized(bytes.saturating_sub(FREE_BYTES)).await
    }
}
