//! The key ranges of limited clients. Servers check requests against them, and transactions use them to isolate these
//! clients from each other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The keys that a limited client may use, as they are in requests: ranges, where an empty end means none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyScope(Vec<(Vec<u8>, Vec<u8>)>);

impl KeyScope {
    /// Creates a scope from pairs of a start key and an end key.
    pub const fn new(ranges: Vec<(Vec<u8>, Vec<u8>)>) -> KeyScope {
        KeyScope(ranges)
    }

    /// Returns the ranges, which may overlap.
    pub fn ranges(&self) -> &[(Vec<u8>, Vec<u8>)] {
        &self.0
    }

    pub fn contains_key(&self, key: &[u8]) -> bool {
        self.0.iter().any(|(start, end)| **start <= *key && (end.is_empty() || *key < **end))
    }

    /// Whether one of the ranges has all keys from `from` up to `to`. An empty `to` means no end.
    pub fn contains_range(&self, from: &[u8], to: &[u8]) -> bool {
        let reaches = |end: &[u8]| end.is_empty() || !to.is_empty() && to <= end;
        self.0.iter().any(|(start, end)| **start <= *from && reaches(end))
    }
}

/// The scopes of all limited clients. Clones share them, and follow each reload of the roles.
#[derive(Clone, Debug, Default)]
pub struct KeyScopes(Arc<ScopeTable>);

#[derive(Debug, Default)]
struct ScopeTable {
    /// A removed client keeps its position, with an empty scope, because lock waits refer to clients by position.
    clients: Mutex<Vec<(String, KeyScope)>>,
    /// The length of `clients`, which every transactional read asks for.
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
            by_name.entry(name).or_default().0.extend(scope.0);
        }

        let mut clients = self.0.clients.lock();
        for (name, scope) in clients.iter_mut() {
            *scope = by_name.remove(name).unwrap_or_default();
        }
        clients.extend(by_name);
        self.0.count.store(clients.len(), Ordering::SeqCst);
    }

    /// Returns the name and the scope of each limited client that is configured now.
    pub fn current(&self) -> Vec<(String, KeyScope)> {
        self.0.clients.lock().iter().filter(|(_, scope)| !scope.0.is_empty()).cloned().collect()
    }

    /// Returns the number of limited clients, including those removed since the start, whose locks may remain.
    pub fn count(&self) -> usize {
        self.0.count.load(Ordering::SeqCst)
    }

    /// Returns the numbers of the limited clients that may use `key`.
    pub fn clients_for_key(&self, key: &[u8]) -> Vec<usize> {
        let clients = self.0.clients.lock();
        (0..clients.len()).filter(|number| clients[*number].1.contains_key(key)).collect()
    }

    /// Returns the keys at which a scope begins or ends, in order.
    pub fn bounds(&self) -> Vec<Vec<u8>> {
        let ranges = self.current().into_iter().flat_map(|(_, scope)| scope.0);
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
