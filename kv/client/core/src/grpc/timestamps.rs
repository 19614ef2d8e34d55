//! The timestamp stream of the scheduler. One message is in flight at a time, and asks for a timestamp per caller.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_proto::pdpb::{TsoRequest, TsoResponse};
use skerry_proto::types::Ts;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::scheduler_client::{SchedulerClient, largest_timestamp};
use super::stream::{OpenFuture, ResponseSender, StreamProtocol};

pub(super) struct TsoProtocol(pub(super) Arc<SchedulerClient>);

impl StreamProtocol for TsoProtocol {
    type Request = ();
    type Response = Ts;
    type Outgoing = TsoRequest;
    type Incoming = TsoResponse;

    const IS_PIPELINED: bool = false;

    fn open(&self, messages: ReceiverStream<TsoRequest>) -> OpenFuture<TsoResponse> {
        let mut scheduler = self.0.connection();
        Box::pin(async move { scheduler.tso(messages).await })
    }

    fn size((): &()) -> usize {
        0
    }

    fn pack(&self, _: u64, requests: Vec<()>) -> TsoRequest {
        TsoRequest { header: self.0.header(), count: requests.len() as u32 }
    }

    fn unpack(message: TsoResponse, callers: &mut BTreeMap<u64, ResponseSender<Ts>>) {
        let largest =
            largest_timestamp(&message).filter(|_| message.count as usize == callers.len());
        for (caller, below) in std::mem::take(callers).into_values().rev().zip(0..) {
            let ts = largest.map(|largest| Ts::from(largest.get() - below));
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
            let given = [earlier, later].map(|mut it| it.try_recv().unwrap().ok().map(Ts::logical));
            assert_eq!(given, expected);
        }
    }
}
