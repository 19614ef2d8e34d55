//! The commands of golden scripts for users, roles and their streams.
//!
//! A command with `cert=USER` or `token=USER` is made by that user, and one with `anonymous=1` by nobody. Each user has
//! a role of its own name. Streams are read only by `poll`, so their clients are as slow as the script wants.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_channel::mpsc;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use skerry_proto::etcdpb::auth_command::Login;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::*;
use skerry_proto::v3electionpb::LeaderRequest;
use skerry_proto::v3lockpb::LockRequest;

use super::fixture::{Fixture, TENANT, UnlimitedMemory, unlimited};
use super::scripts::Words;
use crate::auth::{self, Action, TRUSTED};
use crate::concurrency::ConcurrencyService;
use crate::watch::Watches;
use crate::{Credentials, Response, Result};

pub(super) struct Users {
    watches: Arc<Watches>,
    tokens: BTreeMap<String, String>,
    /// The open calls by name, with their responses as text.
    calls: BTreeMap<String, BoxStream<'static, Result<String>>>,
    watch_requests: BTreeMap<String, mpsc::Sender<Result<WatchRequest>>>,
}

impl Users {
    pub(super) fn new(fixture: &Fixture) -> Users {
        let watches = Watches::new(fixture.etcd.host.clone());
        let notified = watches.clone();
        fixture.world().on_apply = Some(Arc::new(move || notified.notify(TENANT)));
        Users {
            watches,
            tokens: BTreeMap::new(),
            calls: BTreeMap::new(),
            watch_requests: BTreeMap::new(),
        }
    }

    pub(super) fn credentials(&self, words: &Words) -> Credentials {
        let credentials = Credentials {
            common_name: words.text("cert").into(),
            token: self.tokens.get(&words.text("token")).cloned().unwrap_or_default().into(),
            ..Credentials::default()
        };
        let is_store = credentials == Credentials::default() && words.number("anonymous") == 0;
        if is_store { TRUSTED.clone() } else { credentials }
    }

    /// Returns the output of a command, or `None` if it is not one of this module.
    pub(super) fn run(&mut self, fixture: &Fixture, words: &Words) -> Option<String> {
        if let Some(actions) = actions(words) {
            for action in actions {
                let response = fixture.execute(auth::request(action)).unwrap();
                if let ("login", Response::Auth(reply)) = (&*words.0.name, response) {
                    self.tokens.insert(words.at(0).into(), reply.token);
                }
            }
            return Some(String::new());
        }

        if words.0.name != "poll" {
            self.open(fixture, words)?;
        }
        Some(self.poll(fixture))
    }

    /// Runs `COMMAND CALL [KEY [END]]`. `watch` opens its stream if need be, and adds a watcher if it has a key.
    fn open(&mut self, fixture: &Fixture, words: &Words) -> Option<()> {
        let name = words.at(0).to_string();
        let credentials = self.credentials(words);
        let service = ConcurrencyService {
            etcd: fixture.etcd.clone(),
            watches: self.watches.clone(),
            tenant: TENANT,
            credentials: credentials.clone(),
            new_allowance: Arc::new(unlimited),
            memory: Arc::new(UnlimitedMemory),
        };

        let call = match &*words.0.name {
            "watch" => {
                let requests = self.watch_requests.entry(name.clone()).or_insert_with(|| {
                    let (sender, requests) = mpsc::channel(16);
                    let responses =
                        self.watches.open(TENANT, &credentials, service.memory, requests.boxed());
                    self.calls.insert(name, responses.map_ok(show).boxed());
                    sender
                });
                if !words.at(1).is_empty() {
                    let create = WatchCreateRequest {
                        key: words.bytes(1),
                        range_end: words.bytes(2),
                        ..Default::default()
                    };
                    let request_union = Some(RequestUnion::CreateRequest(create));
                    requests.try_send(Ok(WatchRequest { request_union })).unwrap();
                }
                return Some(());
            }
            "lock" => {
                let request = LockRequest { name: words.bytes(1), lease: words.number("lease") };
                stream::once(service.lock(request))
                    .map_ok(|lock| format!("holds {:?}", lock.key))
                    .boxed()
            }
            "observe" => {
                let leaders = service.observe(LeaderRequest { name: words.bytes(1) });
                leaders.map_ok(|leader| format!("leader {:?}", leader.kv.unwrap().key)).boxed()
            }
            "idle" => {
                service.etcd.wait_for_revocation(TENANT, credentials).map(Err).into_stream().boxed()
            }
            _ => return None,
        };
        self.calls.insert(name, call);
        Some(())
    }

    /// Returns the responses that all calls have ready, and forgets the calls that have ended.
    fn poll(&mut self, fixture: &Fixture) -> String {
        let mut lines = Vec::new();
        self.calls.retain(|name, call| {
            loop {
                match fixture.at_once(call.next()) {
                    Some(Some(Ok(text))) => lines.push(format!("{name}: {text}")),
                    Some(Some(Err(error))) => {
                        lines.push(format!("{name} ends with code {}: {error}", error.code))
                    }
                    Some(None) => return false,
                    None => return true,
                }
            }
        });
        lines.join("\n")
    }
}

/// Returns the actions of a command that changes users or roles, or logs in.
fn actions(words: &Words) -> Option<Vec<Action>> {
    let name = || words.at(0).to_string();
    let key = words.bytes(1);
    let range_end = words.bytes(2);
    let action = match &*words.0.name {
        "add_user" => {
            return Some(vec![
                Action::UserAdd(AuthUserAddRequest { name: name(), ..Default::default() }),
                Action::RoleAdd(AuthRoleAddRequest { name: name() }),
                Action::UserGrantRole(AuthUserGrantRoleRequest { user: name(), role: name() }),
            ]);
        }
        "permit" => {
            let kind = permission::Type::from_str_name(&words.text("only"));
            let perm_type = kind.unwrap_or(permission::Type::Readwrite).into();
            let perm = Some(Permission { perm_type, key, range_end });
            Action::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: name(), perm })
        }
        "forbid" => Action::RoleRevokePermission(AuthRoleRevokePermissionRequest {
            role: name(),
            key,
            range_end,
        }),
        "revoke_role" => {
            Action::UserRevokeRole(AuthUserRevokeRoleRequest { name: name(), role: name() })
        }
        "delete_role" => Action::RoleDelete(AuthRoleDeleteRequest { role: name() }),
        "delete_user" => Action::UserDelete(AuthUserDeleteRequest { name: name() }),
        "change_password" => Action::UserChangePassword(AuthUserChangePasswordRequest {
            name: name(),
            hashed_password: "bmV3".into(),
            ..Default::default()
        }),
        "enable_auth" => Action::Enable(Default::default()),
        "login" => Action::Login(Login { name: name(), now_ms: 0 }),
        _ => return None,
    };
    Some(vec![action])
}

fn show(response: WatchResponse) -> String {
    let id = response.watch_id;
    if response.canceled {
        return format!("watcher {id} is canceled: {}", response.cancel_reason);
    }
    if response.created {
        return format!("watcher {id} is created");
    }
    let value = |encoded| Event::decode(encoded).unwrap().kv.unwrap().value;
    format!("watcher {id} gets {:?}", response.events.into_iter().map(value).collect::<Vec<_>>())
}
