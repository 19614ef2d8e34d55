//! The timestamp stream of the scheduler. One message is in flight at a time, and asks for a timestamp per caller.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_proto::pdpb::{TsoRequest, TsoResponse};
use skerry_proto::types::Ts;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::scheduler_client::{SchedulerClient, largest_timestamp};
use super::stream::{OpenFuture, ResponseSender, StreamProtocol};

/// Combines the timestamp requests of concurrent callers.
pub(super) struct TsoProtocol {
    pub(super) scheduler: Arc<SchedulerClient>,
}

impl StreamProtocol for TsoProtocol {
    type Request = ();
    type Response = Ts;
    type Outgoing = TsoRequest;
    type Incoming = TsoResponse;

    const IS_PIPELINED: bool = false;

    fn open(&self, messages: ReceiverStream<TsoRequest>) -> OpenFuture<TsoResponse> {
        let mut scheduler = self.scheduler.connection();
        Box::pin(async move { scheduler.tso(messages).await })
    }

    fn size((): &()) -> usize {
        0
    }

    fn pack(&self, _: u64, requests: Vec<()>) -> TsoRequest {
        TsoRequest { header: self.scheduler.header(), count: requests.len() as u32 }
    }

    fn unpack(message: TsoResponse, callers: &mut BTreeMap<u64, ResponseSender<Ts>>) {
        let has_expected_count = message.count as usize == callers.len();
        let largest = if has_expected_count { largest_timestamp(&message) } else { None };

        // The timestamps are consecutive, and the last caller gets the largest.
        for (caller, offset) in std::mem::take(callers).into_values().rev().zip(0..) {
            let ts = largest.map(|largest| Ts::from(largest.get() - offset));
            let _ = caller.send(ts.ok_or_else(|| Status::unavailable("no timestamp was issued")));
        }
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::pdpb::Timestamp;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn each_caller_gets_a_timestamp_of_its_own_or_none() {
        for (count, expected) in [(2, [Some(8), Some(9)]), (1, [None, None])] {
            let (first, earlier) = oneshot::channel();
            let (second, later) = oneshot::channel();
            let timestamp = Some(Timestamp { physical: 7, logical: 9, ..Default::default() });
            let message = TsoResponse { count, timestamp, ..Default::default() };
            TsoProtocol::unpack(message, &mut [(1, first), (2, second)].into());
            let timestamps = [earlier, later]
                .map(|mut receiver| receiver.try_recv().unwrap().ok().map(Ts::logical));
            assert_eq!(timestamps, expected);
        }
    }
}
