//! Reads the body of a plain HTTP request within its reservation, for the HTTP API for keys and etcd's gateway.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use hyper::body::Body as _;
use hyper::{HeaderMap, header};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::body_reader::BodyReader;
use super::requests::with_receive_timeout;
use super::{AdmittedCall, Reservation, UNACCOUNTED_BYTES_MAX, attach_guard};

/// How long a body waits for memory. Unlike a gRPC call it has no deadline, and its connection is not read meanwhile.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(30);

impl AdmittedCall {
    /// Reads the whole body. If its length is unknown, the largest allowed size is reserved until it has arrived.
    pub async fn read_body(&self, headers: &HeaderMap, body: Body) -> Result<Bytes, Status> {
        let limit = self.admission.request_bytes_max;
        let too_large =
            || Status::out_of_range(format!("the body is over the limit of {limit} bytes"));

        let length = body.size_hint().exact().map_or(limit, |length| length as usize);
        if length > limit && headers.contains_key(header::EXPECT) {
            // This client waits for `100 Continue` before it sends the body, so it sees an early response.
            return Err(too_large());
        }

        // Create the reader before waiting for memory, so that the unread body counts as the connection's backlog (see
        // `backlog.rs`).
        let mut reader = BodyReader::new(&self.client, body);
        let capacity = if length > limit { 0 } else { length };
        let reserved = if capacity > UNACCOUNTED_BYTES_MAX {
            let result = timeout(RESERVE_TIMEOUT, self.reserve_incoming(capacity))
                .await
                .map_err(|_| self.admission.refusal("this body"))?;
            Some(result?)
        } else {
            None
        };

        // An oversized body is read and discarded: most clients look for a response only after sending everything.
        let mut bytes = Vec::with_capacity(capacity);
        let mut received_bytes = 0;
        let receive = async {
            while let Some(chunk) = reader.next().await? {
                received_bytes += chunk.len();
                if received_bytes <= capacity {
                    bytes.extend_from_slice(&chunk);
                }
            }
            Ok(())
        };
        with_receive_timeout(receive).await?;
        if received_bytes > capacity {
            return Err(too_large());
        }
        assert_eq!(bytes.len(), received_bytes, "part of an accepted body was discarded");

        let Some((_, mut memory)) = reserved else { return Ok(bytes.into()) };
        bytes.shrink_to_fit();
        let has_shrunk = memory.try_resize(received_bytes);
        assert!(has_shrunk, "a body is larger than its reservation");
        Ok(attach_guard(bytes.into(), memory))
    }

    /// Returns the chunks of a possibly endless body as they arrive. The caller must limit how many bytes it keeps.
    pub fn read_chunks(&self, body: Body) -> impl Stream<Item = Result<Bytes, Status>> + use<> {
        stream::try_unfold(BodyReader::new(&self.client, body), async |mut reader| {
            Ok(reader.next().await?.map(|chunk| (chunk, reader)))
        })
    }

    /// Returns an empty reservation in the budget for decoded requests.
    pub fn decoded_memory(&self) -> Reservation {
        self.admission.decoded.empty_reservation(self.client.holder.clone())
    }

    /// Waits until memory is reserved for the decoded form of a body, which takes `bytes`.
    pub async fn reserve_decoded(&self, bytes: usize) -> Reservation {
        self.decoded_memory().resize(bytes.saturating_sub(UNACCOUNTED_BYTES_MAX)).await
    }
}
