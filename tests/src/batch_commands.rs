//! A client of BatchCommands: many commands through one stream, as the Go client sends them.
//!
//! It assigns request ids, sends commands in the frames that the test chooses, and returns responses as they arrive. It
//! neither retries nor checks them, so that tests see every response.

use skerry_proto::tikvpb::batch_commands_request::Request;
use skerry_proto::tikvpb::batch_commands_request::request::Cmd as Command;
use skerry_proto::tikvpb::batch_commands_response::response::Cmd as Answer;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// The capacity of the outgoing frame queue.
const FRAMES_WAITING_MAX: usize = 64;

pub struct CommandStream {
    frames: mpsc::Sender<BatchCommandsRequest>,
    responses: Streaming<BatchCommandsResponse>,
    next_id: u64,
}

/// The responses of one frame, with their request ids.
pub type CommandResponses = Vec<(u64, Option<Answer>)>;

impl CommandStream {
    pub async fn open(mut store: TikvClient) -> Result<CommandStream, Status> {
        let (frames, outbound) = mpsc::channel(FRAMES_WAITING_MAX);
        let responses = store.batch_commands(ReceiverStream::new(outbound)).await?.into_inner();
        Ok(CommandStream { frames, responses, next_id: 1 })
    }

    /// Sends commands in one frame, with consecutive ids, and returns the first id. If the store has closed the stream
    /// they are dropped, and the next read returns the reason.
    pub async fn send(&mut self, commands: impl IntoIterator<Item = Command>) -> u64 {
        let first = self.next_id;
        let requests: Vec<_> =
            commands.into_iter().map(|command| Request { cmd: Some(command) }).collect();
        self.next_id += requests.len() as u64;
        let request_ids = (first..self.next_id).collect();
        let frame = BatchCommandsRequest { requests, request_ids, ..Default::default() };
        self.send_frame(frame).await;
        first
    }

    /// Sends a frame made by hand.
    pub async fn send_frame(&mut self, frame: BatchCommandsRequest) {
        let _ = self.frames.send(frame).await;
    }

    /// Returns the responses of the next frame, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<CommandResponses>, Status> {
        let Some(frame) = self.responses.message().await? else { return Ok(None) };
        let BatchCommandsResponse { responses, request_ids, .. } = frame;
        assert_eq!(responses.len(), request_ids.len(), "every response has a request id");
        let answers = responses.into_iter().map(|response| response.cmd);
        Ok(Some(request_ids.into_iter().zip(answers).collect()))
    }

    /// Reads frames until at least `count` responses have arrived.
    pub async fn take(&mut self, count: usize) -> Result<CommandResponses, Status> {
        let mut taken = Vec::new();
        while taken.len() < count {
            let ended = || Status::aborted("the stream has ended");
            taken.extend(self.next().await?.ok_or_else(ended)?);
        }
        Ok(taken)
    }
}
