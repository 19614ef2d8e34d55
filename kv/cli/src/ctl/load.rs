//! `skerry ctl raw load`: puts the pairs of a file, in batches that each go to one region.
//!
//! Lines have the format that `scan` prints: key, tab, value. Each batch is atomic. A load that fails midway leaves the
//! earlier batches written, and can be repeated.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::json;
use skerry_proto::kvrpcpb::{KvPair, RawBatchPutRequest};

use super::leaders::{Attempt, Leaders, Target, checked};
use super::{Answer, unescape};
use crate::error::{Error, Result};

/// Size limit for a batch of several pairs: far below a store's message size limit.
const BATCH_BYTES: usize = 1 << 20;

/// Puts the pairs in `lines`. For a duplicate key, the last value wins.
pub(super) async fn load(leaders: &Leaders<'_>, lines: &[u8]) -> Result<Answer> {
    let pairs = parse(lines)?.into_iter().map(|(key, value)| (leaders.space.key(&key), value));
    let mut pairs: BTreeMap<Bytes, Bytes> = pairs.collect();
    let count = pairs.len();
    while let Some((first, _)) = pairs.first_key_value() {
        let first = first.clone();
        let put = async |Target { mut store, context, end }: Target| -> Attempt<Bytes> {
            let batch = batch(&pairs, &end);
            let last = batch.last().map(|pair| pair.key.clone()).unwrap_or_default();
            let request = RawBatchPutRequest { context, pairs: batch, ..Default::default() };
            let answer = store.raw_batch_put(request).await?.into_inner();
            checked(answer.region_error, &answer.error)?;
            Ok(last)
        };
        let last = leaders.at(&first, put).await?;
        pairs = pairs.split_off(&last);
        pairs.remove(&last);
    }
    Ok(Answer { text: format!("{count} pairs\n"), json: json!({ "ok": true, "pairs": count }) })
}

/// Returns the first pairs below `end` that fit in one batch, but at least one.
fn batch(pairs: &BTreeMap<Bytes, Bytes>, end: &Bytes) -> Vec<KvPair> {
    let mut bytes = 0;
    let here = pairs.iter().take_while(|(key, value)| {
        let is_first = bytes == 0;
        bytes += key.len() + value.len() + 1;
        is_first || (end.is_empty() || *key < end) && bytes <= BATCH_BYTES
    });
    let pair = |(key, value): (&Bytes, &Bytes)| KvPair {
        key: key.clone(),
        value: value.clone(),
        ..Default::default()
    };
    here.map(pair).collect()
}

fn parse(lines: &[u8]) -> Result<BTreeMap<Vec<u8>, Bytes>> {
    let text = std::str::from_utf8(lines)
        .map_err(|_| Error("the lines are no text; write bytes as \\xNN".to_string()))?;
    let pair = |(number, line): (usize, &str)| match line.split_once('\t') {
        Some((key, value)) if !key.is_empty() => Ok((unescape(key), unescape(value).into())),
        _ => {
            let number = number + 1;
            Err(Error(format!("line {number} is not a key, a tab and a value")))
        }
    };
    text.lines().enumerate().map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_what_a_scan_prints() {
        let pairs = parse(b"a\t1\nb\\x00\t\na\t2\tx\n").unwrap();
        let expected = [(b"a".to_vec(), Bytes::from("2\tx")), (b"b\0".to_vec(), Bytes::new())];
        assert_eq!(pairs, BTreeMap::from(expected));
        for (wrong, line) in [("a\t1\nb", "line 2"), ("\t1", "line 1"), ("a 1", "line 1")] {
            let error = parse(wrong.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(line), "{error}");
        }
        assert!(parse(b"\xff\t1").is_err());
    }

    #[test]
    fn a_batch_ends_with_its_region_and_with_its_room() {
        let value = Bytes::from(vec![0; BATCH_BYTES / 2]);
        let pairs: BTreeMap<_, _> =
            ["a", "b", "c", "d"].map(|key| (Bytes::from(key), value.clone())).into();
        let keys = |pairs: &BTreeMap<_, _>, end: &'static str| -> Vec<Bytes> {
            batch(pairs, &Bytes::from(end)).into_iter().map(|pair| pair.key).collect()
        };
        assert_eq!(keys(&pairs, ""), ["a"]);
        let small = pairs.into_keys().map(|key| (key, Bytes::from("x"))).collect();
        assert_eq!(keys(&small, ""), ["a", "b", "c", "d"]);
        assert_eq!(keys(&small, "c"), ["a", "b"]);
        let large = BTreeMap::from([(Bytes::from("a"), Bytes::from(vec![0; 2 * BATCH_BYTES]))]);
        assert_eq!(keys(&large, ""), ["a"], "a pair that has no room goes alone");
    }
}
