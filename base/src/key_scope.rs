//! The key ranges of *limited clients*, which may use only some keys. Servers check requests against these ranges, and
//! transactions use them to isolate such clients from each other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The key ranges that a limited client may use, with keys as they appear in requests. An empty end is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyScope {
    ranges: Vec<(Vec<u8>, Vec<u8>)>,
}

impl KeyScope {
    /// Creates a scope from pairs of a start key and an end key.
    pub const fn new(ranges: Vec<(Vec<u8>, Vec<u8>)>) -> KeyScope {
        KeyScope { ranges }
    }

    /// Returns the ranges, which may overlap.
    pub fn ranges(&self) -> &[(Vec<u8>, Vec<u8>)] {
        &self.ranges
    }

    pub fn contains_key(&self, key: &[u8]) -> bool {
        self.ranges.iter().any(|(start, end)| **start <= *key && (end.is_empty() || *key < **end))
    }

    /// Whether a single range contains all keys from `from` up to `to`. An empty `to` is unbounded.
    pub fn contains_range(&self, from: &[u8], to: &[u8]) -> bool {
        let reaches = |end: &[u8]| end.is_empty() || (!to.is_empty() && to <= end);
        self.ranges.iter().any(|(start, end)| **start <= *from && reaches(end))
    }
}

/// The scopes of all limited clients. Clones share them, and follow each reload of the roles.
#[derive(Clone, Debug, Default)]
pub struct KeyScopes {
    table: Arc<ScopeTable>,
}

#[derive(Debug, Default)]
struct ScopeTable {
    /// The name and the scope of each client. A removed client keeps its position, with an empty scope, because lock
    /// waits refer to clients by position.
    clients: Mutex<Vec<(String, KeyScope)>>,
    /// The length of `clients`. Every transactional read needs it, and can get it here without the lock.
    count: AtomicUsize,
}

impl KeyScopes {
    pub fn new(grants: impl IntoIterator<Item = (String, KeyScope)>) -> KeyScopes {
        let scopes = KeyScopes::default();
        scopes.replace(grants);
        scopes
    }

    /// Replaces all scopes. A client whose name occurs several times gets the keys of all its grants.
    pub fn replace(&self, grants: impl IntoIterator<Item = (String, KeyScope)>) {
        let mut by_name: BTreeMap<String, KeyScope> = BTreeMap::new();
        for (name, scope) in grants {
            by_name.entry(name).or_default().ranges.extend(scope.ranges);
        }

        let mut clients = self.table.clients.lock();
        for (name, scope) in clients.iter_mut() {
            *scope = by_name.remove(name).unwrap_or_default();
        }
        clients.extend(by_name);
        self.table.count.store(clients.len(), Ordering::SeqCst);
    }

    /// Returns the name and the scope of each limited client that is configured now.
    pub fn current(&self) -> Vec<(String, KeyScope)> {
        self.table
            .clients
            .lock()
            .iter()
            .filter(|(_, scope)| !scope.ranges.is_empty())
            .cloned()
            .collect()
    }

    /// Returns the number of limited clients, including those removed since the start, whose locks may remain.
    pub fn count(&self) -> usize {
        self.table.count.load(Ordering::SeqCst)
    }

    /// Returns the positions of the limited clients that may use `key`. A client's position never changes.
    pub fn clients_for_key(&self, key: &[u8]) -> Vec<usize> {
        let clients = self.table.clients.lock();
        clients
            .iter()
            .enumerate()
            .filter(|(_, (_, scope))| scope.contains_key(key))
            .map(|(position, _)| position)
            .collect()
    }

    /// Returns the keys at which a scope begins or ends, in order.
    pub fn bounds(&self) -> Vec<Vec<u8>> {
        let ranges = self.current().into_iter().flat_map(|(_, scope)| scope.ranges);
        let mut bounds: Vec<_> = ranges.flat_map(|(start, end)| [start, end]).collect();
        bounds.retain(|bound| !bound.is_empty());
        bounds.sort_unstable();
        bounds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(name: &str, start: &str, end: &str) -> (String, KeyScope) {
        (name.to_string(), KeyScope::new(vec![(start.into(), end.into())]))
    }

    #[test]
    fn a_client_has_all_of_its_grants_and_keeps_its_number() {
        let scopes = KeyScopes::new([grant("bank", "a", "b"), grant("shop", "c", "d")]);
        scopes.replace([grant("shop", "c", "d"), grant("shop", "x", "")]);

        assert!(scopes.clients_for_key(b"a").is_empty());
        assert_eq!(scopes.clients_for_key(b"c"), [1]);
        assert_eq!(scopes.clients_for_key(b"z"), [1]);
    }
}
