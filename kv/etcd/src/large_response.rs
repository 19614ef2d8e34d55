//! A response that is too large to build in memory. It is encoded in chunks while the client reads it.
//!
//! gRPC and protobuf put the length of a message before it. So:
//!
//! 1. The evaluation of the request leaves out its large [listings](crate::listing), and keeps its view: a
//!    [`LargeResponse`].
//! 2. [`LargeResponse::count`] finishes the first scan of each listing.
//! 3. [`CountedResponse::measure`] computes the lengths, and encodes all but the pairs of the listings.
//! 4. [`ResponseChunks::read_chunk`] reads and encodes the next pairs.
//!
//! All steps read the same view, so later writes, a compaction or the removal of the replica do not disturb them. For
//! a write, steps 2 to 4 come after its commit, and do not hold up the sequencer.
//!
//! **Invariant.** A client gets the announced number of bytes only if they are the whole response. Checked by
//! `a_value_of_another_size_than_its_head_says_fails_the_response`.
//!
//! This module reserves no memory, and sets no time limit. Each step reports the memory that
//! the next needs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdserverpb::response_op::Response as OpResponse;
use skerry_proto::etcdserverpb::{DeleteRangeResponse, ResponseHeader, TxnResponse};

use crate::error::{Error, Result, require};
use crate::host::{Host, MemoryAllowance};
use crate::listing::{LeaseKeys, Listing, ListingCursor};
use crate::reader::TenantReader;

/// The numbers of fields in `etcdserverpb.proto`.
const RANGE_KVS_TAG: u32 = 2;
const PUT_PREV_KV_TAG: u32 = 2;
const DELETE_PREV_KVS_TAG: u32 = 3;
const TXN_RESPONSES_TAG: u32 = 3;

/// The memory that a request's response may take.
#[derive(Clone)]
pub(crate) struct ResponseMemory {
    /// Covers the pairs that are read during the evaluation.
    pub(crate) buffered: MemoryAllowance,
    /// Covers the memory that a [`LargeResponse`] holds until it is sent. `None` if the caller needs a
    /// buffered response.
    pub(crate) streamed: Option<MemoryAllowance>,
}

/// The result of a request that has succeeded.
pub enum Outcome {
    Buffered(Response),
    Large(Box<LargeResponse>),
}

impl Outcome {
    pub(crate) fn header_mut(&mut self) -> &mut Option<ResponseHeader> {
        match self {
            Outcome::Buffered(response) => response.header_mut(),
            Outcome::Large(large) => large.skeleton.header_mut(),
        }
    }

    /// Returns the response of a request that had no [`ResponseMemory::streamed`], and so cannot be large.
    pub(crate) fn into_buffered(self) -> Response {
        match self {
            Outcome::Buffered(response) => response,
            Outcome::Large(_) => unreachable!("no listing is deferred without memory to keep it"),
        }
    }
}

/// A response whose large listings have not been read yet, with the view to read them from.
pub struct LargeResponse {
    pub(crate) host: Arc<Host>,
    pub(crate) tenant: TenantId,
    /// The tenant as it was before the request.
    pub(crate) reader: TenantReader,
    /// The response without the pairs and the counts of `listings`, or without the keys of its lease.
    pub(crate) skeleton: Response,
    /// The deferred listings, each with the number of Ranges, Puts and DeleteRanges that ran before its operation.
    pub(crate) listings: Vec<(usize, Listing)>,
    pub(crate) has_written: bool,
}

impl LargeResponse {
    /// Whether the request has changed keys. No error of a later step undoes that.
    pub fn has_written(&self) -> bool {
        self.has_written
    }

    /// Finishes the first scan of each listing, which counts its keys and adds up their sizes.
    pub async fn count(self) -> Result<CountedResponse> {
        let host = self.host.clone();
        let mut counted = 0;
        let counting = host.read_in_slices(self.tenant, self, move |large| {
            large.reader.rows.begin_slice(large.host.config.slice_rows);
            while !large.reader.rows.is_slice_exhausted()
                && let Some((_, listing)) = large.listings.get_mut(counted)
            {
                if listing.count(&large.reader)? {
                    counted += 1;
                }
            }
            Ok((counted == large.listings.len()).then_some(()))
        });
        let (response, ()) = counting.await?;
        Ok(CountedResponse(response))
    }
}

/// A [`LargeResponse`] whose listings are all counted.
pub struct CountedResponse(LargeResponse);

impl CountedResponse {
    /// Returns the memory that sorting takes, from [`CountedResponse::measure`] to the last chunk.
    pub fn sort_bytes(&self) -> usize {
        let LargeResponse { host, listings, .. } = &self.0;
        let sizes = listings.iter().map(|(_, listing)| listing.sort_bytes(host.config.sort_bytes));
        sizes.max().unwrap_or(0)
    }

    /// Computes the length of the response, and encodes everything except the pairs of its listings. Fails if the
    /// response is larger than gRPC allows.
    pub async fn measure(self) -> Result<ResponseChunks> {
        let LargeResponse { host, tenant, mut reader, skeleton, listings, .. } = self.0;
        let config = host.config;
        let mut layout = ResponseLayout::default();
        let mut chunk_bytes = config.chunk_bytes();

        for (operation, mut listing) in listings {
            let mut bytes = listing.encoded_bytes().unwrap_or(0);
            if listing.encoded_bytes().is_none() {
                // Only sorting shows which pairs are within the limit.
                let mut cursor = ListingCursor::new(&listing, config.sort_bytes);
                let sorting =
                    host.read_in_slices(tenant, (reader, listing), move |(reader, listing)| {
                        reader.rows.begin_slice(config.slice_rows);
                        bytes += cursor.measure(listing, reader)?;
                        Ok(cursor.is_done().then_some(bytes))
                    });
                ((reader, listing), bytes) = sorting.await?;
            }

            // A pair is never split, so a chunk must hold the largest one.
            chunk_bytes = chunk_bytes.max(listing.pair_bytes_max());
            layout.listings.insert(operation, (listing, bytes));
        }

        match skeleton {
            Response::Range(range) => layout.add_operation(OpResponse::ResponseRange(range)),
            Response::Put(put) => layout.add_operation(OpResponse::ResponsePut(put)),
            Response::DeleteRange(delete) => {
                layout.add_operation(OpResponse::ResponseDeleteRange(delete))
            }
            Response::Txn(txn) => layout.add_txn(txn),
            Response::LeaseTimeToLive(lease) => {
                let mut keys = LeaseKeys::new(lease.id);
                let mut bytes = 0;
                let measuring = host.read_in_slices(tenant, reader, move |reader| {
                    reader.rows.begin_slice(config.slice_rows);
                    let has_ended = keys.measure(reader, |key_bytes| {
                        bytes += key_bytes;
                        chunk_bytes = chunk_bytes.max(key_bytes);
                    })?;
                    Ok(has_ended.then_some((bytes, chunk_bytes)))
                });
                (reader, (bytes, chunk_bytes)) = measuring.await?;

                layout.add_fields(&lease);
                layout.bytes += bytes;
                layout.sections.push_back(Section::LeaseKeys(LeaseKeys::new(lease.id)));
            }
            _ => unreachable!("no other response has a listing"),
        }

        let ResponseLayout { sections, bytes: bytes_left, .. } = layout;
        require(bytes_left <= config.response_bytes_max, Error::MESSAGE_TOO_LARGE)?;
        Ok(ResponseChunks { host, tenant, reader, sections, cursor: None, chunk_bytes, bytes_left })
    }
}

/// A section of the encoded response.
enum Section {
    /// Bytes that are already encoded.
    Encoded(Bytes),
    /// The pairs of a listing, to be encoded as fields with `tag`.
    Pairs { listing: Box<Listing>, tag: u32 },
    /// The keys of a lease, which are still to be read.
    LeaseKeys(LeaseKeys),
}

/// Converts the skeleton of a response to sections, with the fields in the order in which prost encodes them.
#[derive(Default)]
struct ResponseLayout {
    /// The deferred listings by the number of their operation, each with the size of its encoded pairs.
    listings: BTreeMap<usize, (Listing, usize)>,
    next_operation: usize,
    sections: VecDeque<Section>,
    /// The encoded size of all sections.
    bytes: usize,
}

impl ResponseLayout {
    fn add_operation(&mut self, response: OpResponse) {
        match response {
            OpResponse::ResponseRange(range) => {
                self.add_fields(&range);
                if let Some((listing, bytes)) = self.next_listing() {
                    let summary = listing.summary();
                    self.add_pairs(RANGE_KVS_TAG, listing, bytes);
                    self.add_fields(&summary);
                }
            }
            OpResponse::ResponsePut(put) => {
                self.add_fields(&put);
                if let Some((listing, bytes)) = self.next_listing() {
                    self.add_pairs(PUT_PREV_KV_TAG, listing, bytes);
                }
            }
            OpResponse::ResponseDeleteRange(delete) => {
                self.add_fields(&delete);
                if let Some((listing, bytes)) = self.next_listing() {
                    let deleted = listing.summary().count;
                    self.add_fields(&DeleteRangeResponse { deleted, ..Default::default() });
                    self.add_pairs(DELETE_PREV_KVS_TAG, listing, bytes);
                }
            }
            OpResponse::ResponseTxn(txn) => self.add_txn(txn),
        }
    }

    fn add_txn(&mut self, mut txn: TxnResponse) {
        let operations = std::mem::take(&mut txn.responses);
        self.add_fields(&txn);

        for response in operations.into_iter().flat_map(|operation| operation.response) {
            // These are the field numbers of `ResponseOp`.
            let tag = match response {
                OpResponse::ResponseRange(_) => 1,
                OpResponse::ResponsePut(_) => 2,
                OpResponse::ResponseDeleteRange(_) => 3,
                OpResponse::ResponseTxn(_) => 4,
            };
            self.add_nested(TXN_RESPONSES_TAG, |layout| {
                layout.add_nested(tag, |layout| layout.add_operation(response));
            });
        }
    }

    /// Adds a field that is a message. Its length comes first, but is known only after its content.
    fn add_nested(&mut self, tag: u32, add_content: impl FnOnce(&mut ResponseLayout)) {
        let prefix_index = self.sections.len();
        let bytes_before = self.bytes;
        self.sections.push_back(Section::Encoded(Bytes::new()));
        add_content(self);

        let mut prefix = Vec::new();
        encode_key(tag, WireType::LengthDelimited, &mut prefix);
        encode_varint((self.bytes - bytes_before) as u64, &mut prefix);
        self.bytes += prefix.len();
        self.sections[prefix_index] = Section::Encoded(prefix.into());
    }

    fn add_fields(&mut self, message: &impl Message) {
        let encoded = message.encode_to_vec();
        self.bytes += encoded.len();
        self.sections.push_back(Section::Encoded(encoded.into()));
    }

    fn add_pairs(&mut self, tag: u32, listing: Listing, bytes: usize) {
        self.bytes += bytes;
        self.sections.push_back(Section::Pairs { listing: Box::new(listing), tag });
    }

    /// Returns the listing of the next operation and the size of its encoded pairs, if the listing was deferred.
    fn next_listing(&mut self) -> Option<(Listing, usize)> {
        let listing = self.listings.remove(&self.next_operation);
        self.next_operation += 1;
        listing
    }
}

/// The unsent rest of a large response, which is encoded chunk by chunk.
pub struct ResponseChunks {
    host: Arc<Host>,
    tenant: TenantId,
    reader: TenantReader,
    sections: VecDeque<Section>,
    /// The position in the first section, if that section has pairs.
    cursor: Option<ListingCursor>,
    chunk_bytes: usize,
    bytes_left: usize,
}

impl ResponseChunks {
    /// Returns the number of unread bytes. Before the first chunk, this is the length of the message.
    pub fn bytes_left(&self) -> usize {
        self.bytes_left
    }

    /// Returns the memory that the next chunk takes.
    pub fn chunk_bytes(&self) -> usize {
        self.chunk_bytes.min(self.bytes_left)
    }

    /// Reads and encodes the next chunk, in one slice. The chunk is empty if the slice has only sorted or skipped keys.
    pub async fn read_chunk(self) -> Result<(ResponseChunks, Vec<u8>)> {
        let host = self.host.clone();
        host.read_in_slices(self.tenant, self, |chunks| chunks.encode().map(Some)).await
    }

    fn encode(&mut self) -> Result<Vec<u8>> {
        let config = &self.host.config;
        let mut chunk = Vec::with_capacity(self.chunk_bytes());
        self.reader.rows.begin_slice(config.slice_rows);

        while let Some(section) = self.sections.front_mut() {
            let is_finished = match section {
                Section::Encoded(bytes) => {
                    let length = bytes.len().min(chunk.capacity() - chunk.len());
                    chunk.extend_from_slice(&bytes[..length]);
                    bytes.advance(length);
                    bytes.is_empty()
                }
                Section::Pairs { listing, tag } => {
                    let cursor = self
                        .cursor
                        .get_or_insert_with(|| ListingCursor::new(listing, config.sort_bytes));
                    cursor.encode(listing, &self.reader, *tag, &mut chunk)?;
                    cursor.is_done()
                }
                Section::LeaseKeys(keys) => keys.encode(&self.reader, &mut chunk)?,
            };
            if !is_finished {
                break;
            }
            self.sections.pop_front();
            self.cursor = None;
        }

        // The length came from the heads, and the bytes from the log. They differ only if a row is corrupted.
        match self.bytes_left.checked_sub(chunk.len()) {
            Some(bytes_left) if (bytes_left == 0) == self.sections.is_empty() => {
                self.bytes_left = bytes_left
            }
            _ => return Err(self.reader.rows.corrupted("a value has the wrong size".into())),
        }
        Ok(chunk)
    }
}
