//! One placement rule. PD's JSON format is used both over HTTP and on disk.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use skerry_base::hex::to_hex;
use skerry_proto::codec::{decode_bytes, encode_bytes};
use skerry_proto::region::KeyBounds;

use crate::schedule::location::Topology;
use crate::state::stores::StoreRecord;

/// The group and the id of the rule that mirrors the settings.
pub(super) const DEFAULT_GROUP_ID: &str = "pd";
pub(super) const DEFAULT_RULE_ID: &str = "default";

/// The role of a rule's replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The replicas vote and may lead.
    #[default]
    Voter,
    /// The rule's only replica should be the leader.
    Leader,
    /// The replicas vote, but transfer leadership away if they are elected.
    Follower,
    /// The replicas have the data and serve reads, but do not vote.
    Learner,
}

/// The comparison of a label constraint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ConstraintOp {
    In,
    /// Also matches a store without the label.
    NotIn,
    Exists,
    NotExists,
}

/// A condition on one label of a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelConstraint {
    pub key: String,
    pub op: ConstraintOp,
    #[serde(default, deserialize_with = "null_as_empty", skip_serializing_if = "is_unset")]
    pub values: Vec<String>,
}

impl LabelConstraint {
    fn matches(&self, store: &StoreRecord) -> bool {
        let value = store.label(&self.key);
        let is_listed = self.values.iter().any(|listed| Some(&listed[..]) == value);
        match self.op {
            ConstraintOp::In => is_listed,
            ConstraintOp::NotIn => !is_listed,
            ConstraintOp::Exists => value.is_some(),
            ConstraintOp::NotExists => value.is_none(),
        }
    }
}

/// Requires `count` replicas of one role for a key range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    pub group_id: String,
    /// Unique within the group.
    pub id: String,
    /// The sort order within the group.
    #[serde(skip_serializing_if = "is_unset")]
    pub index: i64,
    /// Whether the rule replaces the earlier rules of its group, in its range.
    #[serde(rename = "override", skip_serializing_if = "is_unset")]
    pub overrides: bool,
    /// The first key, as a region boundary.
    #[serde(with = "skerry_base::hex")]
    pub start_key: Bytes,
    /// The exclusive end; empty if unbounded.
    #[serde(with = "skerry_base::hex")]
    pub end_key: Bytes,
    pub role: Role,
    /// Witnesses are not supported. The field is parsed only so that such a rule can be rejected.
    pub is_witness: bool,
    pub count: u32,
    /// Conditions that the replicas' stores must meet.
    #[serde(deserialize_with = "null_as_empty", skip_serializing_if = "is_unset")]
    pub label_constraints: Vec<LabelConstraint>,
    /// The labels by which the replicas are kept apart, from the top level down, such as `zone` and then `host`.
    #[serde(deserialize_with = "null_as_empty", skip_serializing_if = "is_unset")]
    pub location_labels: Vec<String>,
    /// The label whose value no two of the rule's replicas may share, or empty.
    #[serde(skip_serializing_if = "is_unset")]
    pub isolation_level: String,
}

impl Rule {
    /// Whether this is the rule that mirrors the settings.
    pub fn is_default(&self) -> bool {
        self.group_id == DEFAULT_GROUP_ID && self.id == DEFAULT_RULE_ID
    }

    /// Whether the rule's replicas vote.
    pub fn is_voting(&self) -> bool {
        self.role != Role::Learner
    }

    pub fn bounds(&self) -> KeyBounds<'_> {
        KeyBounds::new(&self.start_key, &self.end_key)
    }

    /// Whether a store meets all of the rule's label constraints.
    pub fn matches_store(&self, store: &StoreRecord) -> bool {
        self.label_constraints.iter().all(|constraint| constraint.matches(store))
    }

    /// Returns the reason if the rule is invalid, worded to follow its name.
    pub(super) fn problem(&self) -> Option<String> {
        let level = &self.isolation_level;
        let is_valid_level = level.is_empty() || self.location_labels.contains(level);
        let problems = [
            (self.group_id.is_empty() || self.id.is_empty(), "needs a group_id and an id"),
            (self.count == 0, "needs a count of at least 1"),
            (self.role == Role::Leader && self.count > 1, "requires more than one leader"),
            (self.is_witness, "requires witnesses, which are not supported"),
            (self.bounds().is_empty(), "has an end_key that is not after its start_key"),
            (!is_valid_level, "has an isolation_level that is not one of its location_labels"),
            (
                self.is_default() && self.role != Role::Voter,
                "represents max-replicas and must have the role voter: give other roles another id",
            ),
        ];
        for (is_invalid, message) in problems {
            if is_invalid {
                return Some(message.to_string());
            }
        }

        key_problem(&self.start_key).or_else(|| key_problem(&self.end_key))
    }
}

impl<'a> From<&'a Rule> for Topology<'a> {
    fn from(rule: &'a Rule) -> Topology<'a> {
        Topology { labels: &rule.location_labels, isolation_level: &rule.isolation_level }
    }
}

/// Formats as `rule pd/default`.
impl fmt::Display for Rule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "rule {}/{}", self.group_id, self.id)
    }
}

/// Returns the reason if `key` cannot be the start or end of a rule.
///
/// Regions are split at the keys of rules. Transactional clients fail on a boundary that they cannot decode, and one
/// with bytes after the encoded key would separate the versions of that key.
fn key_problem(key: &[u8]) -> Option<String> {
    let is_boundary = key.is_empty() || decode_bytes(key).is_ok_and(|(_, rest)| rest.is_empty());
    if is_boundary {
        return None;
    }

    let plain = to_hex(key);
    let encoded = to_hex(&encode_bytes(key));
    Some(format!("has the key {plain}, which is not encoded: as a region boundary it is {encoded}"))
}

fn is_unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Deserializes a list, accepting the `null` that Go programs write for an empty one.
pub(super) fn null_as_empty<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
