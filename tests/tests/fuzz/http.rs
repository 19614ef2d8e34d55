//! Generates requests for the HTTP key-value API, on the same keys as a wave's gRPC calls. Some have a corrupted byte.

use std::net::SocketAddr;

use serde_json::{Value, json};
use skerry_base::hex::to_hex;
use skerry_base::random::Rng;
use skerry_net::Dialer;
use skerry_proto::codec::KeyMode;
use skerry_tests::http::{HttpConnection, Response, percent_encode};

use crate::generator::Wave;
use crate::keys::{KEYSPACE, Keys};
use crate::wire::CANCEL_AFTER;

pub(crate) struct Request {
    /// The method and the path without a key.
    pub(crate) name: String,
    pub(crate) head: String,
    pub(crate) body: String,
}

fn one_of(rng: &mut Rng, words: &[&'static str]) -> &'static str {
    words[rng.index(words.len())]
}

fn key(wave: &Wave, rng: &mut Rng) -> Vec<u8> {
    let mut key = wave.keys.of_wave(KeyMode::Raw, wave.number);
    match rng.below(20) {
        0..3 => key = rng.choose(&wave.keys.targets(KeyMode::Raw)).expect("there are some"),
        3 => key.resize(rng.between(8_185, 8_200) as usize, b'k'),
        _ => key.extend(one_of(rng, &["", "a", "b", "\0", "/../../n"]).bytes()),
    }
    // The server adds the prefix of the keyspace, so one that stays must not lead out of it.
    let is_stripped = matches!(wave.keys, Keys::Keyspace) && rng.percent(90);
    key.split_off(if is_stripped { 4 } else { 0 })
}

fn list(wave: &Wave, rng: &mut Rng, entries: &[Value]) -> Value {
    (0..rng.below(3))
        .map(|_| {
            let mut entry = rng.choose(entries).expect("there are some");
            entry["key"] = String::from_utf8_lossy(&key(wave, rng)).into();
            entry
        })
        .collect()
}

/// Returns the parameter `at`, with a timestamp of the wave or of the foreign locks.
fn snapshot(wave: &Wave, rng: &mut Rng) -> String {
    let timestamp = rng.choose(&wave.timestamps).expect("there are some");
    format!("&at={}", if rng.percent(20) { wave.foreign_ts } else { timestamp })
}

fn reads(wave: &Wave, rng: &mut Rng) -> Value {
    let entries = (0..rng.below(3)).map(|_| {
        let [one, other] = [(); 2].map(|()| String::from_utf8_lossy(&key(wave, rng)).into_owned());
        match rng.below(4) {
            0 => json!({"key": one}),
            1 => json!({"prefix": one, "keys_only": true}),
            2 => json!({"start": one}),
            _ => json!({"start": one, "end": other}),
        }
    });
    entries.collect()
}

fn transaction(wave: &Wave, rng: &mut Rng, has_snapshot: bool) -> String {
    let conditions = [json!({"exists": false}), json!({"value": "v"})];
    let steps = [
        json!({"op": "get"}),
        json!({"op": "delete"}),
        json!({"op": "put", "value": {"base64": "dg=="}}),
        json!({"op": "add", "delta": i64::MAX}),
    ];
    let [conditions, then, otherwise] =
        [&conditions[..], &steps, &steps].map(|entries| list(wave, rng, entries));
    let reads = if has_snapshot { reads(wave, rng) } else { json!([]) };
    json!({"read": reads, "if": conditions, "then": then, "else": otherwise}).to_string()
}

pub(crate) fn damage(text: &mut String, rng: &mut Rng) {
    let at = rng.index(text.len() + 1);
    if rng.percent(10) && text.get(at..=at).is_some() {
        text.replace_range(
            at..=at,
            one_of(
                rng,
                &["", "%", "/", "&", "?", "=", "\"", "\\", "[", "é", "99999999999999999999"],
            ),
        );
    }
}

pub(crate) fn request(wave: &Wave, rng: &mut Rng) -> Request {
    let kind = one_of(
        rng,
        &[
            "GET /kv/@/",
            "HEAD /kv/@/",
            "PUT /kv/@/",
            "PUT /kv/@/",
            "DELETE /kv/@/",
            "GET /kv/@",
            "POST /kv/txn",
            "GET /kv/inspect/@",
            "GET /kv/ranges/@",
        ],
    );

    let name = kind.replace('@', one_of(rng, &["raw", "txn"]));
    let [one, other] = [(); 2].map(|()| key(wave, rng));
    let key = percent_encode(&one);
    let end = percent_encode(&other);

    let reads_snapshot = ["GET /kv/txn/", "GET /kv/txn", "POST /kv/txn"].contains(&name.as_str());
    let has_snapshot = reads_snapshot && rng.percent(50);

    let (mut target, mut body, options): (_, _, &[_]) = match kind {
        "POST /kv/txn" => ("?".to_string(), transaction(wave, rng, has_snapshot), &[]),
        "GET /kv/inspect/@" => (format!("?key={key}"), String::new(), &[]),
        "GET /kv/ranges/@" => ("?".to_string(), String::new(), &[]),
        "GET /kv/@" => {
            let ranges = [
                format!("?prefix={key}"),
                format!("?start={key}&end={end}"),
                format!("?prefix={key}&cursor={}", to_hex(&other)),
            ];
            (
                ranges[rng.index(3)].clone(),
                String::new(),
                &["&reverse=true", "&keys_only=true", "&limit=1", "&nearest=true", "&stale=1"],
            )
        }
        "PUT /kv/@/" => {
            (format!("{key}?"), "v".repeat([0, 1, 9_000][rng.index(3)]), &["&ttl=4294967295"])
        }
        "DELETE /kv/@/" => (format!("?key={key}"), String::new(), &["&with_ttl=true"]),
        _ => {
            (format!("?key={key}"), String::new(), &["&with_ttl=true", "&nearest=true", "&stale=1"])
        }
    };

    target.extend(options.iter().copied().filter(|_| rng.percent(25)));
    if has_snapshot {
        target.push_str(&snapshot(wave, rng));
    }
    if matches!(wave.keys, Keys::Keyspace) {
        let id = if rng.percent(80) { KEYSPACE } else { KEYSPACE - 1 + rng.below(4) as u8 };
        target.push_str(&format!("&keyspace=k{id}"));
    }

    let headers = [
        "If-Match: *",
        "If-None-Match: *",
        "If-None-Match: W/\"a\", \"\"",
        "Skerry-Caller: 0.0.0.0:0",
    ];
    let mut header = if rng.percent(25) { one_of(rng, &headers) } else { "" }.to_string();

    for text in [&mut target, &mut header, &mut body] {
        damage(text, rng);
    }
    Request { head: format!("{name}{target}&timeout=1\n{header}"), name, body }
}

/// A slow request is cancelled, as a call is.
pub(crate) async fn send(
    dialer: Dialer,
    address: SocketAddr,
    request: Request,
) -> (Request, Option<Response>) {
    let exchange = async {
        HttpConnection::open(&dialer, address)
            .await?
            .request(&request.head, request.body.as_bytes())
            .await
    };
    let response = tokio::time::timeout(CANCEL_AFTER, exchange).await;
    (request, response.ok().and_then(Result::ok))
}
