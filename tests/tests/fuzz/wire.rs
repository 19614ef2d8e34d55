//! Makes a gRPC call of any kind with a message that is already encoded.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Some calls rightly never end, so a slow one is cancelled, and is no failure.
pub(crate) const CANCEL_AFTER: Duration = Duration::from_secs(1);

/// Returns the responses. A status follows them as text, behind a zero, with which no message can begin.
pub(crate) async fn send(channel: Channel, path: String, request: Vec<u8>) -> Vec<Vec<u8>> {
    let mut responses = Vec::new();

    let call = async {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = path.parse().expect("it is from the descriptors");
        let mut stream = grpc.server_streaming(Request::new(request), path, Verbatim).await?;
        while let Some(response) = stream.get_mut().message().await? {
            responses.push(response);
        }
        Ok::<(), Status>(())
    };

    if let Ok(Err(status)) = tokio::time::timeout(CANCEL_AFTER, call).await {
        responses.push(format!("\0{}", status.message()).into_bytes());
    }
    responses
}

struct Verbatim;

impl Codec for Verbatim {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Verbatim;
    type Decoder = Verbatim;

    fn encoder(&mut self) -> Verbatim {
        Verbatim
    }

    fn decoder(&mut self) -> Verbatim {
        Verbatim
    }
}

impl Encoder for Verbatim {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).to_vec()))
    }
}
