//! Records who holds the bytes of a [budget](crate::budget), and chooses the connections that must give some back.
//!
//! Memory cannot be taken from a call that is open, a message that is half received, or a response that is not read.
//! Only closing the connection frees it. That is drastic, so it happens only to a holder that has more than twice as
//! much as the one that went short.
//!
//! **Invariant.** A resource group never loses a connection to a group that holds half as much or more, nor a user to
//! such a user of its own group. Checked by `only_a_much_larger_holder_loses_a_connection`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use futures_util::task::AtomicWaker;

/// The identity that gets a fair share of a server's memory, threads and permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceGroup {
    /// The server's own work, and backups.
    Background,
    /// The clients with one certificate, identified by a hash of its name.
    Certificate(u64),
    Keyspace(u32),
    Connection(u64),
    /// A tenant of etcd's API, by its id.
    Etcd(u32),
}

/// What a connection must be closed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    #[error("the peer holds far more memory or streams than a client that needs some")]
    Memory,
    #[error("the peer does not read its watch or keep-alives, and others need the memory")]
    UnreadResponses,
    #[error("the peer has the most connections, and another client needs one")]
    Connections,
}

/// Asks the task that serves a connection to close it.
#[derive(Default)]
pub struct Eviction {
    shortage: OnceLock<Shortage>,
    waker: AtomicWaker,
}

impl Eviction {
    pub fn request(&self, shortage: Shortage) {
        self.shortage.get_or_init(|| shortage);
        self.waker.wake();
    }

    pub fn is_requested(&self) -> bool {
        self.shortage.get().is_some()
    }

    /// Completes when the connection must close. Only one task at a time may wait for this.
    pub async fn requested(&self) -> Shortage {
        poll_fn(|context| {
            // Register before the check, so that a request in between still wakes this task.
            self.waker.register(context.waker());
            self.shortage.get().copied().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// On whose behalf memory is reserved.
#[derive(Clone)]
pub struct Holder {
    pub group: ResourceGroup,
    /// Identifies an etcd user within its tenant. It is 0 for all other holders.
    pub user: u64,
    /// The connection whose end frees the memory, unless there is none or it also serves other groups.
    pub connection: Option<Arc<Eviction>>,
}

impl From<ResourceGroup> for Holder {
    fn from(group: ResourceGroup) -> Holder {
        Holder { group, user: 0, connection: None }
    }
}

/// A user with its group.
pub(crate) type UserKey = (ResourceGroup, u64);
/// A user, and the address in memory of its connection's [`Eviction`].
type ConnectionKey = (UserKey, usize);

impl Holder {
    pub(crate) fn user_key(&self) -> UserKey {
        (self.group, self.user)
    }
}

/// The bytes of a budget by their holders. The maps have no empty entries.
#[derive(Default)]
pub(crate) struct Holdings {
    pub(crate) total: usize,
    groups: BTreeMap<ResourceGroup, usize>,
    users: BTreeMap<UserKey, usize>,
    /// The bytes of each connection, by the second in which they were reserved.
    connections: BTreeMap<(ConnectionKey, u64), (usize, Arc<Eviction>)>,
}

/// A holder's need that the budget could not meet, and the limits within which it is met by eviction.
pub(crate) struct Claim {
    pub(crate) claimant: UserKey,
    /// The bytes that the claimant has asked for.
    pub(crate) bytes: usize,
    /// Eviction stops once no more than this will be in use.
    pub(crate) total_target: usize,
    /// Only the bytes that were reserved before this second count against their holder.
    pub(crate) reserved_before_s: u64,
    /// A group or user that holds no more than this is spared.
    pub(crate) spared_bytes: usize,
}

impl Holdings {
    pub(crate) fn of_group(&self, group: ResourceGroup) -> usize {
        self.groups.get(&group).copied().unwrap_or(0)
    }

    pub(crate) fn of_user(&self, user: UserKey) -> usize {
        self.users.get(&user).copied().unwrap_or(0)
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.total == 0 && self.groups.len() + self.users.len() + self.connections.len() == 0
    }

    /// Accounts for a reservation, made in the second `since_s`, that changes its size from `from` to `to` bytes.
    pub(crate) fn resize(&mut self, holder: &Holder, since_s: u64, from: usize, to: usize) {
        self.total = self.total + to - from;
        adjust(&mut self.groups, holder.group, from, to);
        adjust(&mut self.users, holder.user_key(), from, to);

        let Some(connection) = &holder.connection else { return };
        let key = ((holder.user_key(), Arc::as_ptr(connection).addr()), since_s);
        let (bytes, _) = self.connections.entry(key).or_insert_with(|| (0, connection.clone()));
        *bytes = *bytes + to - from;
        if *bytes == 0 {
            self.connections.remove(&key);
        }
    }

    /// Closes connections for `claim`: the largest connections of the largest users of the largest groups.
    pub(crate) fn evict(&self, claim: &Claim) {
        let mut remaining_total = self.total;
        let mut groups: BTreeMap<ResourceGroup, usize> = BTreeMap::new();
        let mut users: BTreeMap<UserKey, usize> = BTreeMap::new();
        let mut candidates: BTreeMap<ConnectionKey, (usize, &Eviction)> = BTreeMap::new();
        for (&((user, address), since_s), (bytes, connection)) in &self.connections {
            if connection.is_requested() {
                // These bytes are about to be freed, so no other connection must close for them.
                remaining_total -= bytes;
            } else if since_s < claim.reserved_before_s {
                *groups.entry(user.0).or_default() += bytes;
                *users.entry(user).or_default() += bytes;
                candidates.entry((user, address)).or_insert((0, connection)).0 += bytes;
            }
        }

        let mut candidates: Vec<_> = candidates.into_iter().collect();
        candidates
            .sort_by_key(|((user, _), (bytes, _))| Reverse((groups[&user.0], users[user], *bytes)));

        let (own_group, _) = claim.claimant;
        for ((user, _), (bytes, connection)) in candidates {
            if remaining_total <= claim.total_target {
                return;
            }

            // Groups are compared with groups, so that a tenant gains nothing by having many users.
            let (victim_bytes, claimant_bytes) = if user.0 == own_group {
                (users.get_mut(&user), self.of_user(claim.claimant))
            } else {
                (groups.get_mut(&user.0), self.of_group(own_group))
            };
            let victim_bytes = victim_bytes.expect("every candidate was counted above");
            if *victim_bytes > claim.spared_bytes.max(2 * (claimant_bytes + claim.bytes)) {
                connection.request(Shortage::Memory);
                *victim_bytes -= bytes;
                remaining_total -= bytes;
            }
        }
    }
}

fn adjust<K: Ord + Copy>(held: &mut BTreeMap<K, usize>, key: K, from: usize, to: usize) {
    let bytes = held.entry(key).or_default();
    *bytes = *bytes + to - from;
    if *bytes == 0 {
        held.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns which of the connections, given as group, user and bytes, are closed when the last one asks for a byte.
    fn evicted(connections: &[(u32, u64, usize)], total_target: usize) -> Vec<usize> {
        let mut holdings = Holdings::default();
        let mut holders = Vec::new();
        for &(group, user, bytes) in connections {
            let holder = Holder {
                group: ResourceGroup::Etcd(group),
                user,
                connection: Some(Arc::default()),
            };
            holdings.resize(&holder, 0, 0, bytes);
            holders.push(holder);
        }

        let claimant = holders[holders.len() - 1].user_key();
        let claim =
            Claim { claimant, bytes: 1, total_target, reserved_before_s: 1, spared_bytes: 0 };
        // The second claim finds that enough is about to be freed.
        holdings.evict(&claim);
        holdings.evict(&claim);

        let is_evicted =
            |holder: &Holder| holder.connection.iter().any(|connection| connection.is_requested());
        (0..holders.len()).filter(|&index| is_evicted(&holders[index])).collect()
    }

    #[test]
    fn only_a_much_larger_holder_loses_a_connection() {
        assert_eq!(evicted(&[(1, 0, 60), (2, 0, 30)], 0), [0; 0]);
        assert_eq!(evicted(&[(1, 0, 60), (2, 0, 20)], 0), [0]);

        assert_eq!(evicted(&[(1, 1, 60), (1, 2, 30)], 0), [0; 0]);
        assert_eq!(evicted(&[(1, 1, 60), (1, 2, 20)], 0), [0]);

        // A new user of a large group takes nothing from a smaller group.
        assert_eq!(evicted(&[(2, 0, 40), (1, 1, 2), (1, 2, 2), (1, 3, 50), (1, 4, 0)], 0), [3]);
    }

    #[test]
    fn the_largest_user_of_the_largest_group_gives_up_no_more_than_is_needed() {
        let connections = [(1, 0, 40), (2, 1, 20), (2, 2, 10), (2, 2, 15), (3, 0, 1)];
        assert_eq!(evicted(&connections, 75), [3]);
        assert_eq!(evicted(&connections, 65), [2, 3]);
    }
}
