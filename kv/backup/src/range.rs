//! Converts between the keys of applications and the region boundaries that manifests have.

use skerry_client::keys::KeyForm;
use skerry_proto::backuppb::Space;
use skerry_proto::codec::KeyMode;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::KeyspaceId;

use crate::manifest::{About, is_raw};
use crate::target::Keys;

/// `None` with API V1.
pub type Keyspace = Option<KeyspaceId>;

pub(crate) fn keyspace_of(id: Option<u32>) -> Keyspace {
    id?.try_into().ok()
}

pub(crate) fn id_of(keyspace: Keyspace) -> Option<u32> {
    keyspace.map(|it| it.get())
}

pub(crate) fn form(space: Space, keyspace: Keyspace) -> KeyForm {
    KeyForm::new(if is_raw(space) { KeyMode::Raw } else { KeyMode::Transactional }, keyspace)
}

/// Returns the start and the end of `keys`.
pub fn boundaries(space: Space, keyspace: Keyspace, keys: &Keys) -> [Vec<u8>; 2] {
    let form = form(space, keyspace);
    let boundary =
        |wire: &[u8]| if wire.is_empty() { Vec::new() } else { form.boundary(wire).into_owned() };
    [boundary(&form.wire(&keys.start)), boundary(&form.wire_end(&keys.end))]
}

/// Returns a text such as `the raw keys from "a" before "m" in keyspace shop`.
pub fn describe(space: Space, range: KeyBounds<'_>, cluster: &About) -> String {
    let part = |(keyspace, name): (Keyspace, Option<&str>)| {
        let (form, [first, last]) =
            (form(space, keyspace), boundaries(space, keyspace, &Keys::default()));
        let inside = range.clamp(&KeyBounds::new(&first, &last))?;
        let key = |boundary| form.user(&form.first_key_from(boundary)).escape_ascii().to_string();
        let words = [
            Some(format!("the {} keys", if is_raw(space) { "raw" } else { "transactional" })),
            (inside.start != first).then(|| format!("from \"{}\"", key(inside.start))),
            (inside.end != last).then(|| format!("before \"{}\"", key(inside.end))),
            name.map(|name| format!("in keyspace {name}")),
        ];
        Some(Vec::from_iter(words.into_iter().flatten()).join(" "))
    };
    let parts = Vec::from_iter(cluster.all_keyspaces().into_iter().filter_map(part));
    if parts.is_empty() { "keys outside of all keyspaces".to_string() } else { parts.join(" and ") }
}
