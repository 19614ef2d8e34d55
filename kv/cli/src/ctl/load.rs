//! `skerry ctl raw load`: puts the pairs of a file.
//!
//! A line is what `scan` prints: the key, a tab, the value. A load that fails may have written some of the pairs, and
//! can be repeated.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::json;
use skerry_client::Client;

use super::{Answer, unescape};
use crate::error::{Error, Result};

/// Puts the pairs in `lines`. For a duplicate key, the last value wins.
pub(super) async fn load(client: &Client, lines: &[u8]) -> Result<Answer> {
    let pairs = parse(lines)?;
    let count = pairs.len();
    client.put_many(pairs).await?;
    Ok(Answer { text: format!("{count} keys\n"), json: json!({ "ok": true, "pairs": count }) })
}

fn parse(lines: &[u8]) -> Result<BTreeMap<Vec<u8>, Bytes>> {
    let text = std::str::from_utf8(lines)
        .map_err(|_| Error("the input is not valid text; write bytes as \\xNN".to_string()))?;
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
}
