//! The interface between a watch `stream` and its transport: the parts of responses, and their memory.

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use skerry_proto::etcdserverpb::WatchResponse;

use crate::Result;

/// A whole response, or one part of a response that is too large to hold in memory.
///
/// `events` is the last field of a response, and the only field of all parts but the first. So the concatenated
/// encodings of the parts are the encoding of the whole response.
#[derive(Debug)]
pub struct ResponsePart {
    pub response: WatchResponse,
    /// The encoded length of the response's remaining parts, which come next in the stream.
    pub remaining_bytes: usize,
}

impl From<WatchResponse> for ResponsePart {
    fn from(response: WatchResponse) -> ResponsePart {
        ResponsePart { response, remaining_bytes: 0 }
    }
}

/// Returns the length of an encoded event within a response: with its tag and its length.
pub(super) fn field_len(event: &Bytes) -> usize {
    1 + prost::length_delimiter_len(event.len()) + event.len()
}

/// Returns the next whole response.
pub(super) async fn join_parts(
    parts: &mut BoxStream<'static, Result<ResponsePart>>,
) -> Result<Option<WatchResponse>> {
    let Some(mut whole) = parts.try_next().await? else { return Ok(None) };
    while whole.remaining_bytes > 0 {
        let part = parts.try_next().await?.expect("a stream ends only with an error");
        assert_eq!(
            prost::Message::encoded_len(&part.response) + part.remaining_bytes,
            whole.remaining_bytes,
            "a response has the length that its first part has announced"
        );
        whole.remaining_bytes = part.remaining_bytes;
        whole.response.events.extend(part.response.events);
    }
    Ok(Some(whole.response))
}

/// The memory budget of one stream. Each reservation replaces the previous one of its kind, and shrinking always
/// succeeds. No method may block.
pub trait StreamMemory: Send + Sync {
    /// Reserves `bytes` for the stream's watchers.
    fn try_reserve_watchers(&self, bytes: usize) -> bool;

    /// Reserves `bytes` for the part that is being built. The transport may take them over with the finished part.
    fn try_reserve_events(&self, bytes: usize) -> bool;

    /// Like [`StreamMemory::try_reserve_events`], but waits until the memory is available.
    fn reserve_events(&self, bytes: usize) -> BoxFuture<'_, ()>;

    /// Whether parts should be as small as possible, because much of the memory for events is in use.
    fn is_under_pressure(&self) -> bool;
}
