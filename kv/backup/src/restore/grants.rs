//! Checks that copied keys reach no *limited client* (one that may use only some keys) that could not read them before.
//! Restores and standbys use it.
//!
//! The rights of clients come from each cluster's own configuration. They may differ there, and even the same entry
//! covers other keys once a keyspace has another id or name, or a key another prefix.
//!
//! **Invariant.** A restore writes nothing, and a standby stays closed, if a limited client would gain keys. Checked by
//! `a_restore_gives_no_limited_client_new_keys` and `a_standby_gives_no_limited_client_new_keys`.

use std::collections::BTreeMap;

use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;
use skerry_scheduler::state::backup::Grants;

use crate::error::{Error, Result};
use crate::manifest::ClusterMetadata;
use crate::range::{KeySelection, Keyspace, key_form};

/// The rights of clients in the cluster from which keys are copied.
pub(crate) struct SourceRights<'a> {
    /// Empty if they are not known. The source is then assumed to have had the configuration of the target.
    pub(crate) grants: Vec<&'a Grants>,
    pub(crate) keyspace_ids: &'a BTreeMap<String, u32>,
}

impl SourceRights<'_> {
    /// Fails if a limited client of `target` would gain access when `keys` are copied from the first keyspace of each
    /// pair to the second. `target` must list the keyspaces that it will have by then.
    pub(crate) fn check_copy(
        &self,
        target: &ClusterMetadata,
        keyspaces: &[(Keyspace, Keyspace)],
        keys: &KeySelection,
    ) -> Result<()> {
        let Some(target_grants) = &target.online_settings.grants else { return Ok(()) };
        let source_grants =
            if self.grants.is_empty() { &[target_grants][..] } else { &self.grants };

        for client in &target_grants.limited {
            if source_grants.iter().any(|grants| grants.unlimited.contains(&client.name)) {
                continue;
            }
            let old_entries = source_grants.iter().flat_map(|grants| &grants.limited);
            let old_scopes: Vec<_> = old_entries
                .filter(|entry| entry.name == client.name)
                .map(|entry| entry.scope(self.keyspace_ids))
                .collect();
            let scope = client.scope(&target.keyspaces);

            for &(from, to) in keyspaces {
                let is_gained = |space, range| {
                    let Some(origin) = keys.origin_of(space, to, range) else { return false };
                    let codec = key_form(space, from);
                    let start = codec.to_wire(&origin.start);
                    let end = codec.to_wire_end(&origin.end);
                    !old_scopes.iter().any(|old_scope| old_scope.contains_range(&start, &end))
                };
                let mut ranges =
                    scope.ranges().iter().map(|(start, end)| KeyBounds::new(start, end));
                if ranges.any(|range| {
                    is_gained(Space::Raw, range) || is_gained(Space::Transactional, range)
                }) {
                    return Err(self.refusal(&client.name, from));
                }
            }
        }
        Ok(())
    }

    fn refusal(&self, client: &str, keyspace: Keyspace) -> Error {
        let id = keyspace.map(|id| id.get());
        let name = self.keyspace_ids.iter().find(|(_, known)| Some(**known) == id);
        let keys = name.map_or("keys".to_string(), |(name, _)| format!("keys of keyspace {name}"));
        Error::Refused(format!(
            "the limited client {client:?} would get {keys} that it could not read in the backup's cluster. In this \
             cluster's security.limited-clients, give it the same keys as there, with keyspaces by name; or remove \
             its entry, and add it again afterwards"
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::range::keyspace_from_id;
    use crate::restore::prepare::plan_keyspace_ids;

    fn ids(pairs: &[(&str, u32)]) -> BTreeMap<String, u32> {
        pairs.iter().map(|(name, id)| (name.to_string(), *id)).collect()
    }

    /// Returns grants in which the client `shop` has one entry with these fields.
    fn shop(mut fields: Value) -> Grants {
        fields["name"] = json!("shop");
        Grants { unlimited: Vec::new(), limited: vec![serde_json::from_value(fields).unwrap()] }
    }

    /// Whether `keys` may be copied from the keyspace `bank`, which has the id 1, to the target's keyspace `to`. There,
    /// `bank` has the id 2 and `other` the id 3.
    fn is_allowed(old: Option<Grants>, new: Grants, to: u32, keys: &KeySelection) -> bool {
        let keyspace_ids = &ids(&[("bank", 1), ("other", 2)]);
        let mut target =
            ClusterMetadata { keyspaces: ids(&[("bank", 2), ("other", 3)]), ..Default::default() };
        target.online_settings.grants = Some(new);

        let keyspaces = [(keyspace_from_id(Some(1)), keyspace_from_id(Some(to)))];
        let rights = SourceRights { grants: old.iter().collect(), keyspace_ids };
        rights.check_copy(&target, &keyspaces, keys).is_ok()
    }

    #[test]
    fn the_same_entry_may_cover_other_keys_after_a_copy() {
        for (entry, to, expected) in [
            (json!({ "keyspace": "bank" }), 2, true),
            (json!({ "keyspace": "other" }), 2, true),
            (json!({ "keyspace": "other" }), 3, false),
            (json!({ "keyspace": 1 }), 2, true),
            (json!({ "keyspace": 2 }), 2, false),
            (json!({ "start": "x\0\0\u{2}", "end": "x\0\0\u{3}" }), 2, false),
            (json!({ "start": "r\0\0\u{2}a", "end": "r\0\0\u{2}b" }), 2, false),
            (json!({ "start": "x" }), 2, true),
        ] {
            // A backup of 0.2.0 records no grants.
            for old in [Some(shop(entry.clone())), None] {
                let is_allowed = is_allowed(old, shop(entry.clone()), to, &KeySelection::default());
                assert_eq!(is_allowed, expected, "{entry} {to}");
            }
        }
    }

    #[test]
    fn an_entry_may_be_narrower_than_in_the_source_but_not_wider() {
        let whole = || shop(json!({ "keyspace": "bank" }));
        let part = || shop(json!({ "keyspace": "bank", "start": "a", "end": "b" }));
        let unlimited = Grants { unlimited: vec!["shop".into()], limited: Vec::new() };
        let mut of_another_client = whole();
        of_another_client.limited[0].name = "bank".into();
        let all = &KeySelection::default();

        assert!(is_allowed(Some(whole()), part(), 2, all));
        assert!(is_allowed(Some(unlimited), whole(), 2, all));
        assert!(!is_allowed(Some(part()), whole(), 2, all));
        assert!(!is_allowed(Some(of_another_client), whole(), 2, all));
    }

    #[test]
    fn a_new_prefix_must_not_move_keys_into_the_range_of_a_client() {
        let grants = shop(json!({ "keyspace": "bank", "start": "s/", "end": "s0" }));
        for (old, new, expected) in [
            ("b/", "s/", false),
            ("b/", "s/copy/", false),
            ("b/", "", false),
            ("b/", "c/", true),
            ("s/", "s/copy/", true),
            ("s/old/", "", true),
        ] {
            let keys = KeySelection {
                start: old.into(),
                end: skerry_proto::codec::next_prefix(old.as_bytes()),
                old_prefix: old.into(),
                new_prefix: new.into(),
            };
            assert_eq!(is_allowed(None, grants.clone(), 2, &keys), expected, "{old} {new}");
        }
    }

    #[test]
    fn a_keyspace_keeps_its_id_if_that_is_free() {
        let wanted = ids(&[("DEFAULT", 0), ("z", 1), ("y", 2), ("x", 3)]);
        assert_eq!(plan_keyspace_ids(&ids(&[("DEFAULT", 0)]), &wanted), wanted);

        let planned = plan_keyspace_ids(&ids(&[("DEFAULT", 0), ("test", 1)]), &wanted);
        assert_eq!(planned, ids(&[("DEFAULT", 0), ("test", 1), ("y", 2), ("x", 3), ("z", 4)]));
    }
}
