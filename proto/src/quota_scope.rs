//! What a quota applies to, and its text form in messages and files: `client/NAME`, `etcd/NAME` or `keyspace/ID`.

use std::fmt;
use std::str::FromStr;

/// What a quota applies to. `K` identifies a keyspace: stores know only its id, and operators use its name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaScope<K = u32> {
    /// A client that may use only some keys, by its name in `security.limited-clients`.
    Client(String),
    /// An etcd tenant, by name. Its leader enforces its quota, so it does not appear in heartbeats.
    Etcd(String),
    Keyspace(K),
}

/// A scope as operators write it, with the name of a keyspace instead of its id.
pub type NamedQuotaScope = QuotaScope<String>;

/// A text that does not name a [`QuotaScope`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a quota scope is keyspace/NAME, client/NAME or etcd/NAME")]
pub struct InvalidQuotaScope;

impl<K: fmt::Display> fmt::Display for QuotaScope<K> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QuotaScope::Client(name) => write!(formatter, "client/{name}"),
            QuotaScope::Etcd(name) => write!(formatter, "etcd/{name}"),
            QuotaScope::Keyspace(keyspace) => write!(formatter, "keyspace/{keyspace}"),
        }
    }
}

impl<K: FromStr> FromStr for QuotaScope<K> {
    type Err = InvalidQuotaScope;

    fn from_str(text: &str) -> Result<Self, InvalidQuotaScope> {
        match text.split_once('/') {
            Some(("client", name)) => Ok(QuotaScope::Client(name.to_string())),
            Some(("etcd", name)) => Ok(QuotaScope::Etcd(name.to_string())),
            Some(("keyspace", keyspace)) => {
                keyspace.parse().map(QuotaScope::Keyspace).map_err(|_| InvalidQuotaScope)
            }
            _ => Err(InvalidQuotaScope),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_scope_keeps_its_stored_text() {
        let cases: [(&str, QuotaScope); 3] = [
            ("client/spiffe://shop/a", QuotaScope::Client("spiffe://shop/a".to_string())),
            ("etcd/default", QuotaScope::Etcd("default".to_string())),
            ("keyspace/7", QuotaScope::Keyspace(7)),
        ];
        for (text, scope) in cases {
            assert_eq!(scope.to_string(), text);
            assert_eq!(text.parse::<QuotaScope>(), Ok(scope));
        }
    }

    #[test]
    fn unknown_kinds_and_names_in_place_of_ids_are_refused() {
        for text in ["", "client", "table/7", "keyspace/shop"] {
            assert_eq!(text.parse::<QuotaScope>(), Err(InvalidQuotaScope));
        }
        assert!("keyspace/shop".parse::<NamedQuotaScope>().is_ok());
    }
}
