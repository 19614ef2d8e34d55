//! The `BatchCommands` stream of a store. Responses come in any order, with the ids of their requests.

use std::collections::BTreeMap;

use skerry_proto::tikvpb::batch_commands_request::{Request, request};
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::stream::{OpenFuture, ResponseSender, StreamProtocol};
use crate::message::{Response, with_headers};

/// Packs requests to one store into `BatchCommands` messages.
pub(super) struct BatchCommandsProtocol {
    pub(super) client: TikvClient,
    /// The headers with which each stream is opened.
    pub(super) headers: MetadataMap,
}

impl StreamProtocol for BatchCommandsProtocol {
    type Request = request::Cmd;
    type Response = Response;
    type Outgoing = BatchCommandsRequest;
    type Incoming = BatchCommandsResponse;

    const IS_PIPELINED: bool = true;

    fn open(
        &self,
        messages: ReceiverStream<BatchCommandsRequest>,
    ) -> OpenFuture<BatchCommandsResponse> {
        let mut store = self.client.clone();
        let messages = with_headers(messages, &self.headers);
        Box::pin(async move { store.batch_commands(messages).await })
    }

    fn size(request: &request::Cmd) -> usize {
        request.encoded_len()
    }

    fn pack(&self, first_id: u64, requests: Vec<request::Cmd>) -> BatchCommandsRequest {
        let mut message = BatchCommandsRequest::default();
        message.request_ids.extend((first_id..).take(requests.len()));
        message.requests.extend(requests.into_iter().map(|cmd| Request { cmd: Some(cmd) }));
        message
    }

    fn unpack(
        message: BatchCommandsResponse,
        callers: &mut BTreeMap<u64, ResponseSender<Response>>,
    ) {
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            let Some(caller) = callers.remove(&id) else { continue };
            let result = response
                .cmd
                .and_then(Response::from_streamed)
                .ok_or_else(|| Status::unimplemented("the store does not know this command"));
            let _ = caller.send(result);
        }
    }
}
