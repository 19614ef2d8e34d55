//! Encodes a request from its descriptor.
//!
//! Random values fail the first check. So each field has *plausible* values, chosen by its name from the few keys and
//! timestamps of a [`Wave`], and *wild* ones. Each request draws its own share of wild values.

use prost::Message as _;
use prost::encoding::{bytes, fixed32, fixed64, uint64};
use prost_types::FieldDescriptorProto as Field;
use prost_types::field_descriptor_proto::{Label, Type};
use skerry_base::random::Rng;
use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::backuppb::Space;
use skerry_proto::codec::{KeyMode, encode_bytes};
use skerry_proto::kvrpcpb::{Context, Op};
use skerry_proto::pdpb::RequestHeader;
use skerry_proto::watchpb::{Position, Subject};

use crate::keys::{KEYSPACE, Keys};
use crate::schema::{Call, Schema};

/// Some messages contain themselves.
const DEPTH_MAX: usize = 6;

/// What a client knows of the cluster, for the next few requests.
pub(crate) struct Wave {
    pub(crate) number: u64,
    pub(crate) keys: Keys,
    pub(crate) header: RequestHeader,
    /// The routes to the wave's keys.
    pub(crate) raw: Context,
    pub(crate) transactional: Context,
    pub(crate) stores: Vec<u64>,
    /// In ascending order.
    pub(crate) timestamps: [u64; 6],
    /// The start of the transaction that has the foreign locks.
    pub(crate) foreign_ts: u64,
    /// Of the fuzzer's etcd tenant.
    pub(crate) revision: u64,
}

impl Wave {
    /// Returns `None` while a scheduler or a leader is missing.
    pub(crate) async fn new(
        scheduler: &SchedulerClient,
        keys: Keys,
        stores: Vec<u64>,
        number: u64,
        foreign_ts: u64,
    ) -> Option<Wave> {
        let mut timestamps = [0; 6];
        for ts in &mut timestamps {
            *ts = scheduler.timestamp().await.ok()?.get();
        }

        let route = async |mode| route(scheduler, keys, mode, &keys.of_wave(mode, number)).await;
        Some(Wave {
            number,
            keys,
            header: scheduler.header().unwrap_or_default(),
            raw: route(KeyMode::Raw).await?,
            transactional: route(KeyMode::Transactional).await?,
            stores,
            timestamps,
            foreign_ts,
            revision: 0,
        })
    }
}

pub(crate) async fn route(
    scheduler: &SchedulerClient,
    keys: Keys,
    mode: KeyMode,
    key: &[u8],
) -> Option<Context> {
    let found = scheduler.region(&keys.boundary(mode, key)).await.ok()?;
    let (region, leader) = found.region.zip(found.leader.filter(|leader| leader.store_id != 0))?;

    Some(Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(leader),
        api_version: keys.api_version().into(),
        ..Default::default()
    })
}

pub(crate) struct Generator<'a> {
    schema: &'a Schema,
    wave: &'a Wave,
    rng: &'a mut Rng,
    wild_percent: u64,
    /// The length of most lists: many must be as long as another.
    length: u64,
    /// The messages that are being encoded, the outermost first.
    inside: Vec<&'a str>,
    /// Without it, a request leaves out the fields of pessimistic transactions.
    is_pessimistic: bool,
    is_raw_watch: bool,
}

impl<'a> Generator<'a> {
    /// Returns a store, mostly the right one, and a request.
    pub(crate) fn request(
        schema: &'a Schema,
        wave: &'a Wave,
        rng: &'a mut Rng,
        call: &'a Call,
    ) -> (u64, Vec<u8>) {
        let mut generator = Generator {
            wild_percent: [0, 3, 10, 35][rng.index(4)],
            length: [1, 1, 2, 3][rng.index(4)],
            is_pessimistic: rng.percent(40),
            is_raw_watch: call.request.starts_with(".watchpb.") && rng.percent(40),
            inside: vec![&call.request],
            schema,
            wave,
            rng,
        };

        let mut request = generator.fields(&call.request, 100);
        let leader = generator.route().peer.unwrap_or_default();
        let any = generator.pick(&wave.stores);

        if rng.percent(2) && !request.is_empty() {
            let index = rng.index(request.len());
            request[index] ^= 1 << rng.below(8);
        }

        (if rng.percent(5) { any } else { leader.store_id }, request)
    }

    fn is_wild(&mut self) -> bool {
        self.rng.percent(self.wild_percent)
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        self.rng.choose(all).expect("there is a choice")
    }

    fn is_inside(&self, part: &str) -> bool {
        self.inside.iter().any(|name| name.contains(part))
    }

    fn mode(&self) -> KeyMode {
        if self.is_raw_watch || self.is_inside(".Raw") {
            KeyMode::Raw
        } else {
            KeyMode::Transactional
        }
    }

    fn route(&self) -> &'a Context {
        if self.mode() == KeyMode::Raw { &self.wave.raw } else { &self.wave.transactional }
    }

    fn message(&mut self, name: &'a str) -> Vec<u8> {
        // A later field replaces an earlier one, so these are right but for a few fields.
        let (base, percent) = match name {
            _ if self.inside.len() == DEPTH_MAX => return Vec::new(),
            ".kvrpcpb.Context" => (self.route().encode_to_vec(), self.wild_percent / 2),
            ".pdpb.RequestHeader" => (self.wave.header.encode_to_vec(), self.wild_percent / 2),
            ".watchpb.Subject" => (self.subject().encode_to_vec(), self.wild_percent),
            ".watchpb.Position" => (self.position().encode_to_vec(), self.wild_percent),
            ".kvrpcpb.KeyError" => (Vec::new(), self.wild_percent),
            _ => (Vec::new(), 100),
        };

        self.inside.push(name);
        let fields = self.fields(name, percent);
        self.inside.pop();

        [base, fields].concat()
    }

    /// Returns the fuzzer's own keys, at times with the foreign ones around them.
    fn subject(&mut self) -> Subject {
        let [below, own, above] = self.wave.keys.prefixes(self.mode());
        let (first, last) = if self.rng.percent(30) { (below, above) } else { (own.clone(), own) };
        let space = if self.is_raw_watch { Space::Raw } else { Space::Transactional };
        Subject {
            space: space.into(),
            start_key: first.into(),
            end_key: [&last[..], b"z"].concat().into(),
        }
    }

    /// The foreign data is in the first entries of a log.
    fn position(&mut self) -> Position {
        let route = self.route();
        let entries = self.pick(&[20, 20, 2_000]);
        let version = route.region_epoch.unwrap_or_default().version;
        Position {
            version,
            index: self.rng.below(entries),
            offset: self.pick(&[0, 0, 1]),
            region_id: route.region_id,
        }
    }

    /// Encodes `percent` of a message's fields, and one of those that are in a oneof.
    fn fields(&mut self, name: &str, percent: u64) -> Vec<u8> {
        let (choices, mut fields): (Vec<&Field>, Vec<&Field>) = self.schema.messages[name]
            .iter()
            .partition(|field| field.oneof_index.is_some() && !field.proto3_optional());
        fields.extend(self.rng.choose(&choices));
        fields.retain(|_| self.rng.percent(percent));
        let mut encoded = Vec::new();
        for field in fields {
            for _ in 0..self.count(field) {
                self.field(field, &mut encoded);
            }
        }
        encoded
    }

    fn count(&mut self, field: &Field) -> u64 {
        let is_list = field.label() == Label::Repeated;
        if self.is_wild() {
            return if is_list { self.pick(&[0, 1, 2, 9]) } else { self.pick(&[0, 1, 1, 1]) };
        }

        let is_left_out = match field.name() {
            "for_update_ts" | "pessimistic_actions" if self.is_inside("Prewrite") => {
                !self.is_pessimistic
            }
            "for_update_ts_constraints" | "assertion" | "cf" | "sample_step" => {
                self.rng.percent(80)
            }
            "min_commit_ts" | "max_commit_ts" | "txn_infos" | "ttl" | "ttls" => {
                self.rng.percent(60)
            }
            "ignore_value" | "ignore_lease" | "lease" | "range_end" => self.rng.percent(70),
            // Then only the subject keeps a watch from foreign keys.
            "start" if self.is_inside(".watchpb.Cursor") => self.rng.percent(70),
            "end" | "after_ts" | "resume_ts" if self.is_inside(".watchpb.") => self.rng.percent(70),
            name if name.contains("revision") => self.rng.percent(70),
            // Without keys these search the region, and without a commit they roll back.
            "keys" | "commit_version" if self.is_inside("ResolveLock") => self.rng.percent(50),
            "keys" if self.is_inside("PessimisticRollback") => self.rng.percent(50),
            _ => false,
        };

        u64::from(!is_left_out) * if is_list { self.length } else { 1 }
    }

    fn field(&mut self, field: &'a Field, out: &mut Vec<u8>) {
        let tag = field.number() as u32;
        let name = field.name();

        match field.r#type() {
            Type::Message => bytes::encode(tag, &self.message(field.type_name()), out),
            Type::String => bytes::encode(tag, &self.text(name).into_bytes(), out),
            Type::Bytes if name.contains("value") => bytes::encode(tag, &self.value(), out),
            Type::Bytes => bytes::encode(tag, &self.key(name), out),
            Type::Bool => uint64::encode(tag, &self.rng.percent(30).into(), out),
            Type::Enum => uint64::encode(tag, &self.variant(field.type_name()), out),
            Type::Double | Type::Fixed64 | Type::Sfixed64 => {
                fixed64::encode(tag, &self.extreme(), out)
            }
            Type::Float | Type::Fixed32 | Type::Sfixed32 => {
                fixed32::encode(tag, &(self.extreme() as u32), out)
            }
            _ => uint64::encode(tag, &self.number(name), out),
        }
    }

    fn text(&mut self, name: &str) -> String {
        match name {
            _ if self.is_wild() => self.pick(&["\0", "/", "ü", "€"]).repeat(self.pick(&[1, 700])),
            "cf" => self.pick(&["default", "lock", "write", "raft"]).to_string(),
            _ => self.pick(&["", "one", "two", "DEFAULT", "gc_worker"]).to_string(),
        }
    }

    /// A value of more than 255 bytes is stored apart from its lock.
    fn value(&mut self) -> Vec<u8> {
        let lengths = if self.is_wild() { [0, 255, 30_000] } else { [1, 1, 256] };
        vec![b'v'; self.pick(&lengths)]
    }

    fn key(&mut self, name: &str) -> Vec<u8> {
        let keys = self.wave.keys;
        let mode = self.mode();
        let mut key = keys.of_wave(mode, self.wave.number);

        if !self.is_wild() {
            key.push(self.pick(if name.contains("primary") { b"aaab" } else { b"abcd" }));
            let is_boundary = self.is_inside(".watchpb.") && !name.ends_with("_key");
            return if is_boundary { keys.boundary(mode, &key) } else { key };
        }

        match self.rng.below(10) {
            0..=2 => return self.pick(&keys.targets(mode)),
            3 => return self.pick(&keys.prefixes(mode)),
            4 => return vec![self.pick(&[0, 0xff]); self.pick(&[0, 0, 1, 9])],
            5 => return encode_bytes(&key),
            6 => key.truncate(self.rng.index(key.len())),
            7 => {
                key =
                    [keys.of_wave(mode, self.rng.below(self.wave.number + 1)), vec![b'a']].concat()
            }
            // Around the length of a group of the encoding, and around the limit.
            _ => key.resize(self.pick(&[8, 9, 16, 17, 8_192, 8_193]), self.pick(&[0, 0xff])),
        }

        key
    }

    fn variant(&mut self, name: &str) -> u64 {
        let all = &self.schema.enums[name];
        match name {
            _ if self.is_wild() => self.pick(&[&all[..], &[all.len() as u64, u64::MAX]].concat()),
            ".kvrpcpb.Op" if self.is_inside("PessimisticLock") => {
                self.pick(&[Op::PessimisticLock, Op::SharedPessimisticLock]) as u64
            }
            _ if self.rng.percent(40) => 0,
            _ => self.pick(all),
        }
    }

    fn number(&mut self, name: &str) -> u64 {
        let Wave { timestamps, foreign_ts, stores, .. } = self.wave;
        let has = |parts: &[&str]| parts.iter().any(|part| name.contains(part));

        let plausible = match name {
            "start_version" | "start_ts" | "lock_ts" | "txn" if self.rng.percent(10) => *foreign_ts,
            "start_version" | "start_ts" | "lock_ts" | "txn" => self.pick(&timestamps[..3]),
            "ts" | "status" | "target" => self.pick(&timestamps[2..]),
            "keyspace_id" | "id" => self.pick(&[0, KEYSPACE.into(), u32::MAX.into()]),
            "region_id" | "regions_id" | "ids" => self.route().region_id,
            _ if has(&["revision"]) => (self.wave.revision + 4).saturating_sub(self.rng.below(12)),
            "versions" => self.pick(&[0, 1, 50]),
            "bytes_max" | "value_bytes" => self.pick(&[1, 1 << 20, 1 << 20]),
            "store_id" | "targetID" => self.pick(stores),
            _ if has(&["_ts", "version", "safe_point"]) => self.pick(&timestamps[2..]),
            _ if has(&["_locks"]) => self.pick(&timestamps[..3]),
            _ if has(&["ttl", "limit"]) => self.pick(&[0, 1, 100]),
            _ => self.rng.below(4),
        };

        match self.is_wild() {
            true if self.rng.percent(30) => plausible.wrapping_add(self.pick(&[1, u64::MAX])),
            true => self.extreme(),
            false => plausible,
        }
    }

    /// Returns a number near one at which a type or a part of a timestamp overflows.
    fn extreme(&mut self) -> u64 {
        let edge: u64 = self.pick(&[0, 0, 0, 1 << 18, 1 << 24, 1 << 31, 1 << 32, 1 << 46, 1 << 63]);
        edge.wrapping_sub(self.rng.below(3))
    }
}
