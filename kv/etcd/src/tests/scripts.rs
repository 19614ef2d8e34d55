//! Runs the golden scripts in `src/scripts/`. A pair is shown as `key=value@created,modified#version+lease`.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use skerry_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use skerry_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::response_op::Response as OpResponse;
use skerry_proto::etcdserverpb::*;
use skerry_raftstore::engine::{ColumnFamily, Engine as _, KeyRange};

use super::fixture::{Fixture, TENANT, unlimited};
use super::script_users::Users;
use crate::host::Config;
use crate::rows::LogPosition;
use crate::{Error, Request, Response};

/// The arguments of a command. Flags are written `name=1`.
pub(super) struct Words<'a>(pub(super) &'a goldenscript::Command);

impl Words<'_> {
    pub(super) fn at(&self, index: usize) -> &str {
        let mut arguments = self.0.consume_args();
        std::iter::from_fn(|| arguments.next_pos()).nth(index).unwrap_or_default()
    }

    pub(super) fn bytes(&self, index: usize) -> Bytes {
        self.at(index).to_string().into()
    }

    pub(super) fn text(&self, name: &str) -> String {
        self.0.consume_args().take_key(name).unwrap_or_default().to_string()
    }

    pub(super) fn number(&self, name: &str) -> i64 {
        self.text(name).parse().unwrap_or(0)
    }

    fn has(&self, name: &str) -> bool {
        self.number(name) != 0
    }

    fn op(&self) -> Option<Op> {
        let key = self.bytes(0);
        let range_end = self.bytes(1);
        let prev_kv = self.has("prev_kv");
        Some(match &*self.0.name {
            "put" => Op::RequestPut(PutRequest {
                key,
                value: self.bytes(1),
                lease: self.number("lease"),
                prev_kv,
                ignore_value: self.has("ignore_value"),
                ignore_lease: self.has("ignore_lease"),
            }),
            "delete" => Op::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv }),
            "get" => Op::RequestRange(RangeRequest {
                key,
                range_end,
                limit: self.number("limit"),
                revision: self.number("rev"),
                sort_order: SortOrder::from_str_name(&self.text("order"))
                    .map_or(self.number("order") as i32, i32::from),
                sort_target: SortTarget::from_str_name(&self.text("sort"))
                    .unwrap_or_default()
                    .into(),
                serializable: false,
                keys_only: self.has("keys_only"),
                count_only: self.has("count_only"),
                min_mod_revision: self.number("min_mod"),
                max_mod_revision: self.number("max_mod"),
                min_create_revision: self.number("min_create"),
                max_create_revision: self.number("max_create"),
            }),
            _ => return None,
        })
    }

    /// `if KEY TARGET RESULT OPERAND [end=KEY]`
    fn compare(&self) -> Compare {
        let target = CompareTarget::from_str_name(self.at(1)).unwrap();
        let number = self.at(3).parse().unwrap_or(0);
        Compare {
            key: self.bytes(0),
            range_end: self.text("end").into(),
            target: target.into(),
            result: CompareResult::from_str_name(self.at(2)).unwrap().into(),
            target_union: Some(match target {
                CompareTarget::Version => TargetUnion::Version(number),
                CompareTarget::Create => TargetUnion::CreateRevision(number),
                CompareTarget::Mod => TargetUnion::ModRevision(number),
                CompareTarget::Value => TargetUnion::Value(self.bytes(3)),
                CompareTarget::Lease => TargetUnion::Lease(number),
            }),
        }
    }

    fn request(&self) -> Option<Request> {
        let id = self.at(0).parse().unwrap_or(0);
        Some(match &*self.0.name {
            "compact" => {
                Request::Compact(CompactionRequest { revision: id, physical: self.has("physical") })
            }
            "grant" => Request::LeaseGrant(LeaseGrantRequest { id, ttl: self.number("ttl") }),
            "revoke" => Request::LeaseRevoke(LeaseRevokeRequest { id }),
            "keep_alive" => Request::LeaseKeepAlive(LeaseKeepAliveRequest { id }),
            "ttl" => Request::LeaseTimeToLive(LeaseTimeToLiveRequest { id, keys: true }),
            "leases" => Request::LeaseLeases(Default::default()),
            "status" => Request::Status(Default::default()),
            "alarm" => Request::Alarm(AlarmRequest {
                action: alarm_request::AlarmAction::from_str_name(self.at(0)).unwrap().into(),
                alarm: AlarmType::from_str_name(self.at(1)).unwrap_or_default().into(),
                member_id: 1,
            }),
            _ => return None,
        })
    }
}

struct Runner {
    fixture: Fixture,
    users: Users,
    /// The transactions between `txn` and `end`, each with whether its `else` has come.
    open: Vec<(TxnRequest, bool)>,
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &Self::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn std::error::Error>> {
        let words = Words(command);
        let ended = self.open.pop_if(|_| command.name == "end").map(|(txn, _)| Op::RequestTxn(txn));
        let request = match (ended.or(words.op()), self.open.last_mut()) {
            (Some(op), Some((txn, is_else))) => {
                let branch = if *is_else { &mut txn.failure } else { &mut txn.success };
                branch.extend(vec![
                    RequestOp { request: Some(op) };
                    words.number("times").max(1) as usize
                ]);
                return Ok(String::new());
            }
            (Some(Op::RequestRange(request)), _) => Request::Range(request),
            (Some(Op::RequestPut(request)), _) => Request::Put(request),
            (Some(Op::RequestDeleteRange(request)), _) => Request::DeleteRange(request),
            (Some(Op::RequestTxn(request)), _) => Request::Txn(request),
            (None, _) => match words.request() {
                Some(request) => request,
                None => {
                    let output = self.users.run(&self.fixture, &words);
                    return Ok(output.unwrap_or_else(|| self.other(&words)));
                }
            },
        };

        // With `times`, the requests share a batch.
        let credentials = self.users.credentials(&words);
        let execute =
            |request| self.fixture.etcd.execute(TENANT, &credentials, request, unlimited());
        let requests = vec![request; words.number("times").max(1) as usize];
        let mut results = self.fixture.run(join_all(requests.into_iter().map(execute)));
        if words.has("times") {
            return Ok(format!("{} succeed", results.iter().flatten().count()));
        }
        Ok(results.remove(0).map_or_else(|error| error.to_string(), show))
    }
}

impl Runner {
    fn other(&mut self, words: &Words) -> String {
        let fixture = &self.fixture;
        let number = words.at(0).parse().unwrap_or(0);
        match &*words.0.name {
            "txn" => self.open.push(Default::default()),
            "if" => self.open.last_mut().unwrap().0.compare.push(words.compare()),
            "else" => self.open.last_mut().unwrap().1 = true,
            "wait" => fixture.wait(Duration::from_secs(number)),
            "elect" => {
                for _ in 0..number.max(1) {
                    fixture.wait(Duration::from_secs(words.number("every") as u64));
                    fixture.elect();
                }
            }
            "set" => {
                let mut world = fixture.world();
                let number = words.at(1).parse().unwrap();
                match words.at(0) {
                    "quota" => world.record.quota_bytes = number,
                    "retention_s" => world.record.retention_ms = 1000 * number,
                    "retention_revisions" => world.record.retention_revisions = number,
                    "deleted" => world.record.is_deleted = number != 0,
                    "disk_full" => world.is_disk_full = number != 0,
                    other => panic!("no setting {other}"),
                }
                drop(world);
                fixture.etcd.wake(TENANT);
                fixture.wait(Duration::ZERO);
            }
            "state" => {
                let state = fixture.reader().state;
                let has_timers = fixture.has_timers();
                return format!(
                    "compacted={} bytes={} timers={has_timers}",
                    state.compacted, state.bytes
                );
            }
            "depose" => return self.depose(words.has("planned")),
            "hand_over" => return self.hand_over(),
            "fail_writes" => {
                let error = if words.at(1) == "unknown" { Error::TIMEOUT } else { Error::NO_SPACE };
                fixture.world().writes = vec![Err(error); number as usize].into();
            }
            "events" => return self.events(number as i64),
            "rows" => return self.rows(words.has("hex")),
            other => panic!("no command {other}"),
        }
        String::new()
    }

    /// Ends this store's leadership, and shows what it hands over. The store then also plays the next leader.
    fn depose(&self, is_planned: bool) -> String {
        let fixture = &self.fixture;
        let mut world = fixture.world();
        world.transferred_term = is_planned.then_some(world.term);
        world.term += 1;
        world.is_follower = true;
        world.last_forwarded = None;
        world.forwards =
            [Err(Error::REFUSED), Ok(Response::LeaseHandover(Default::default()))].into();
        drop(world);

        fixture.etcd.wake(TENANT);
        fixture.run(fixture.etcd.finish_handovers());
        fixture.world().is_follower = false;
        fixture.etcd.wake(TENANT);
        fixture.wait(Duration::ZERO);

        let world = fixture.world();
        let Some(Request::LeaseHandover(handover)) = &world.last_forwarded else {
            return "nothing is handed over".into();
        };
        assert!(world.forwards.is_empty(), "a refused handover is sent again");
        let seconds =
            handover.remaining_ms.iter().map(|(id, ms)| format!("{id}: {} s", ms.div_ceil(1000)));
        seconds.collect::<Vec<_>>().join(", ")
    }

    /// Delivers the last handover.
    fn hand_over(&self) -> String {
        let handover = self.fixture.world().last_forwarded.clone().unwrap();
        self.fixture.execute(handover).map_or_else(|error| error.to_string(), |_| String::new())
    }

    fn events(&self, revision: i64) -> String {
        let reader = self.fixture.reader();
        let mut lines = Vec::new();
        let read = reader.scan_changes(LogPosition::revision_start(revision), |change| {
            let event = reader.event(&change, true)?;
            lines.push(format!(
                "{:?} {} was {}",
                event.r#type(),
                pairs(&event.kv),
                pairs(&event.prev_kv)
            ));
            Ok(ControlFlow::Continue(()))
        });
        read.map_or_else(|error| error.to_string(), |()| lines.join("\n"))
    }

    /// Returns all bytes, or the kind of each row.
    fn rows(&self, in_full: bool) -> String {
        let view = self.fixture.engine().view();
        let mut text = String::new();
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let mut cursor = view.cursor(ColumnFamily::Raw, &KeyRange::default()).unwrap();
        let mut is_valid = cursor.seek_to_first().unwrap();
        while is_valid {
            if in_full {
                text += &format!("{}\n  0x{}\n", hex(cursor.key()), hex(cursor.value()));
            } else {
                text.push(cursor.key()[19].into())
            }
            is_valid = cursor.next().unwrap();
        }
        text
    }
}

fn pairs<'a>(kvs: impl IntoIterator<Item = &'a KeyValue>) -> String {
    let show =
        |KeyValue { key, value, create_revision, mod_revision, version, lease }: &KeyValue| {
            let lease = if *lease == 0 { String::new() } else { format!("+{lease}") };
            format!(
                "{}={}@{create_revision},{mod_revision}#{version}{lease}",
                key.escape_ascii(),
                value.escape_ascii()
            )
        };
    format!("[{}]", kvs.into_iter().map(show).collect::<Vec<_>>().join(" "))
}

fn show(mut response: Response) -> String {
    let revision = response.header_mut().unwrap().revision;
    let text = match response {
        Response::Range(range) => {
            format!(
                "{} of {}{}",
                pairs(&range.kvs),
                range.count,
                if range.more { ", more" } else { "" }
            )
        }
        Response::Put(put) => format!("put {}", pairs(&put.prev_kv)),
        Response::DeleteRange(delete) => {
            format!("deleted {} {}", delete.deleted, pairs(&delete.prev_kvs))
        }
        Response::Txn(txn) => {
            txn.responses.into_iter().fold(txn.succeeded.to_string(), |text, op| {
                let line = show(match op.response.unwrap() {
                    OpResponse::ResponseRange(range) => Response::Range(range),
                    OpResponse::ResponsePut(put) => Response::Put(put),
                    OpResponse::ResponseDeleteRange(delete) => Response::DeleteRange(delete),
                    OpResponse::ResponseTxn(txn) => Response::Txn(txn),
                });
                text + &format!("\n{line}").replace('\n', "\n  ")
            })
        }
        Response::LeaseGrant(lease) => format!("lease {} for {} s", lease.id, lease.ttl),
        Response::LeaseKeepAlive(lease) => format!("lease {} for {} s", lease.id, lease.ttl),
        Response::LeaseTimeToLive(lease) => {
            format!("{} of {} s {:?}", lease.ttl, lease.granted_ttl, lease.keys)
        }
        Response::LeaseLeases(list) => {
            format!("{:?}", list.leases.iter().map(|lease| lease.id).collect::<Vec<_>>())
        }
        Response::Alarm(list) => {
            format!("{:?}", list.alarms.iter().map(AlarmMember::alarm).collect::<Vec<_>>())
        }
        Response::Status(status) => {
            format!("{} of {} bytes {:?}", status.db_size, status.db_size_quota, status.errors)
        }
        _ => "done".to_string(),
    };
    format!("{revision}: {text}")
}

#[test]
fn requests_match_the_golden_scripts() {
    let run = |name: &str, fixture: Fixture| {
        let mut runner = Runner { users: Users::new(&fixture), fixture, open: Vec::new() };
        goldenscript::run(&mut runner, format!("src/scripts/{name}")).unwrap();
    };
    for name in
        ["keys", "txn", "leases", "lease_handover", "revocation", "compaction", "quota", "rows"]
    {
        run(name, Fixture::new());
    }
    run("lease_shares", Fixture::with(|config| Config { leases_max: 150, ..config }));
}
