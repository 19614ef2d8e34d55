//! Stores the resume tokens of the raw watches in segment headers. A token has a cursor for each region.
//!
//! In a large cluster, only an occasional *base* segment has the whole tokens. Each later segment has a *delta*: the
//! cursors that differ from the base. A new base is written once the deltas since the last one add up to its size.
//!
//! Only a recorder that restarts reads tokens; a restore never does. If the base is gone, the recorder copies all raw
//! keys again.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use prost::Message;
use skerry_proto::backuppb::Space;
use skerry_proto::watchpb::Token;

use super::files::retention_margin;
use super::segment::{SegmentHeader, TokenDeltas};
use crate::error::{Error, Result};
use crate::repository::Repository;

/// Tokens with fewer cursors than this are cheap enough to take at every checkpoint, and to store in every segment.
pub(super) const LARGE_TOKEN_CURSORS: usize = 512;

/// Tokens by the number of their [`Space`].
type Tokens = BTreeMap<i32, Token>;

/// The difference between two tokens.
#[derive(Message)]
struct TokenDelta {
    /// The newer token, with only its new and changed cursors.
    #[prost(message, required, tag = 1)]
    changed: Token,
    /// The start keys of the cursors that only the older token has.
    #[prost(bytes = "bytes", repeated, tag = 2)]
    removed: Vec<Bytes>,
}

impl TokenDelta {
    fn between(old: &Token, new: &Token) -> TokenDelta {
        let mut cursors = Vec::new();
        let mut removed = Vec::new();
        // Both lists of cursors are in key order, so one pass over them finds all differences.
        let mut old_cursors = old.cursors.iter().peekable();
        for cursor in &new.cursors {
            while let Some(gone) = old_cursors.next_if(|old| old.start < cursor.start) {
                removed.push(gone.start.clone());
            }
            if old_cursors.next_if(|old| old.start == cursor.start) != Some(cursor) {
                cursors.push(cursor.clone());
            }
        }
        removed.extend(old_cursors.map(|gone| gone.start.clone()));

        TokenDelta { changed: Token { cursors, subject: new.subject.clone(), ..*new }, removed }
    }

    fn apply_to(self, old: Token) -> Token {
        let TokenDelta { mut changed, removed } = self;
        let mut cursors = BTreeMap::new();
        // The changed cursors come last, and so replace the old ones that have the same start.
        for cursor in old.cursors.into_iter().chain(changed.cursors) {
            cursors.insert(cursor.start.clone(), cursor);
        }
        for start in &removed {
            cursors.remove(start);
        }

        changed.cursors = cursors.into_values().collect();
        changed
    }
}

/// The last segment that has whole tokens.
struct Base {
    number: u64,
    closed_ts: u64,
    tokens: Tokens,
    /// How many more bytes of deltas may be written before the next base.
    bytes_left: usize,
}

/// Keeps a recorder's latest tokens, and writes them to its headers.
pub(super) struct TokenWriter {
    latest: Tokens,
    base: Option<Base>,
}

impl TokenWriter {
    /// Begins with the whole tokens of `header`. The first segment becomes a base.
    pub(super) fn new(header: &SegmentHeader) -> TokenWriter {
        let tokens = header.tokens.iter().filter_map(|(space, text)| Some((*space, decode(text)?)));
        TokenWriter { latest: tokens.collect(), base: None }
    }

    pub(super) fn set(&mut self, space: Space, token: Token) {
        self.latest.insert(space.into(), token);
    }

    /// Puts the latest tokens or their deltas into `header`, whose number and timestamps must be final.
    pub(super) fn write_to(&mut self, header: &mut SegmentHeader) {
        header.token_deltas = self.next_deltas(header.closed_ts);
        if header.token_deltas.is_some() {
            header.tokens.clear();
            return;
        }

        header.tokens = self.latest.iter().map(|(space, token)| (*space, encode(token))).collect();
        let is_large = self.latest.values().any(|token| token.cursors.len() >= LARGE_TOKEN_CURSORS);
        self.base = is_large.then(|| Base {
            number: header.number,
            closed_ts: header.closed_ts,
            tokens: self.latest.clone(),
            bytes_left: header.tokens.values().map(String::len).sum(),
        });
    }

    /// Returns the deltas for a segment that ends at `closed_ts`, or `None` if it must have whole tokens.
    fn next_deltas(&mut self, closed_ts: u64) -> Option<TokenDeltas> {
        let base = self.base.as_mut()?;
        // Replace the base long before it can expire.
        if closed_ts.saturating_sub(base.closed_ts) > retention_margin() / 2 {
            return None;
        }

        // Each delta is against the base and not against the previous segment, so a restart reads only two segments.
        // A space that the base lacks has no delta, and requires a new base too.
        let mut spaces = BTreeMap::new();
        for (space, token) in &self.latest {
            let delta = encode(&TokenDelta::between(base.tokens.get(space)?, token));
            base.bytes_left = base.bytes_left.checked_sub(delta.len())?;
            spaces.insert(*space, delta);
        }
        Some(TokenDeltas { base_number: base.number, base_closed_ts: base.closed_ts, spaces })
    }
}

/// Replaces the deltas in `header` with whole tokens. Leaves it without tokens if their base is lost or was replaced.
pub(super) async fn expand_deltas(
    repository: &Repository,
    header: &mut SegmentHeader,
) -> Result<()> {
    let Some(deltas) = header.token_deltas.take() else { return Ok(()) };
    let base = match repository.segment_header(deltas.base_number).await {
        // The number of a lost segment is reused, so it does not identify the base.
        Ok(base) if base.closed_ts == deltas.base_closed_ts => base,
        Ok(_) | Err(Error::Corrupted { .. }) => return Ok(()),
        Err(error) => return Err(error),
    };

    for (space, text) in deltas.spaces {
        if let Some(delta) = decode::<TokenDelta>(&text)
            && let Some(old) = base.tokens.get(&space).and_then(|text| decode::<Token>(text))
        {
            header.tokens.insert(space, encode(&delta.apply_to(old)));
        }
    }
    Ok(())
}

/// Encodes a message in the same way as a watch encodes its token.
fn encode(message: &impl Message) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(message.encode_to_vec())
}

fn decode<M: Message + Default>(text: &str) -> Option<M> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
    M::decode(&bytes[..]).ok()
}

#[cfg(test)]
mod tests {
    use pollster::block_on;
    use skerry_proto::watchpb::{Cursor, Position};

    use super::*;

    fn cursor(region_id: u64, index: u64) -> Cursor {
        let position = Some(Position { region_id, version: 1, index, offset: 0 });
        Cursor { start: format!("{region_id:08}").into(), end: Bytes::new(), position }
    }

    /// Returns a token of regions with even ids, all at `index`.
    fn token(regions: u64, index: u64) -> Token {
        let cursors = (0..regions).map(|number| cursor(2 * number, index)).collect();
        Token { cursors, ..Token::default() }
    }

    /// Returns the headers of segments that end at the given timestamps with the given tokens.
    fn headers<const N: usize>(segments: [(u64, Token); N]) -> [SegmentHeader; N] {
        let mut header = SegmentHeader::default();
        let mut writer = TokenWriter::new(&header);
        segments.map(|(closed_ts, token)| {
            header.number += 1;
            header.closed_ts = closed_ts;
            writer.set(Space::Raw, token);
            writer.write_to(&mut header);
            header.clone()
        })
    }

    #[test]
    fn a_segment_lists_only_changed_regions_and_needs_its_own_base() {
        // A write, a split and two merges.
        let mut changed = Token { ts: 7, ..token(2_000, 5) };
        changed.cursors[3] = cursor(6, 9);
        changed.cursors.insert(5, cursor(9, 5));
        changed.cursors.remove(100);
        changed.cursors.pop();
        let [base, next] = headers([(10, token(2_000, 5)), (20, changed.clone())]);
        assert!(serde_json::json!(next).to_string().len() < 2_000);

        let replaced = SegmentHeader { closed_ts: 11, ..base.clone() };
        let cases = [(Some(base), Some(encode(&changed))), (Some(replaced), None), (None, None)];
        for (first, expected) in cases {
            let repository = Repository::in_memory();
            for header in first.iter().chain([&next]) {
                block_on(repository.append_segment(header, Vec::new())).unwrap();
            }
            let mut header = block_on(repository.segment_header(2)).unwrap();
            block_on(expand_deltas(&repository, &mut header)).unwrap();
            assert_eq!(header.tokens.into_values().next(), expected);
        }
    }

    #[test]
    fn tokens_are_whole_if_they_are_small_or_mostly_changed_or_their_base_is_old() {
        let headers = headers([
            (1, token(10, 5)),
            (2, token(10, 5)),
            (3, token(600, 5)),
            (4, token(600, 5)),
            (5, token(600, 6)),
            (6, token(600, 6)),
            (retention_margin(), token(600, 6)),
        ]);
        let bases = headers.map(|header| header.token_deltas.map(|deltas| deltas.base_number));
        assert_eq!(bases, [None, None, None, Some(3), None, Some(5), None]);
    }
}
