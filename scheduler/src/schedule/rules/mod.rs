//! Placement rules set the number and roles of a key range's replicas, and the labels that their stores must have.
//! Format and precedence follow PD.
//!
//! 1. A [`Rule`] belongs to a group; a group with its rules is a [`GroupBundle`]. All bundles form the [`RuleConfig`],
//!    which is edited by users and persisted.
//! 2. [`Rules`] indexes that configuration: the keys are divided into spans in which the same rules apply. Rules are
//!    ordered by the index and id of their group, then by their own. They add up, unless one overrides those before it
//!    in its group, or a group overrides the groups before it.
//! 3. A [`RegionFit`] says which replica of a region serves which rule. [`crate::schedule::checkers::rule`] repairs a
//!    bad fit, and [`crate::schedule::filter`] keeps balancers from making a fit worse.
//!
//! The rule `pd/default` is there from the start. Its count, location labels and isolation level *are* the settings
//! `max-replicas`, `location-labels` and `isolation-level`. Where it applies alone and without constraints, a region is
//! *plain*: no fit is computed for it unless it needs a repair.
//!
//! **Invariant.** Every key has a rule for a replica that may lead, and at most one for a leader.
//! Checked by `every_key_needs_a_rule_that_may_lead_and_at_most_one_that_must`.
//!
//! Not supported: witnesses, and labels that reserve a store for the rules that name them (PD's `engine`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skerry_base::hex::to_hex;
use skerry_proto::region::{KeyBounds, is_before_end};

use crate::config::settings::ScheduleSettings;
use crate::{Error, Result};

mod config;
mod fit;
mod rule;

pub use self::config::RuleEdit;
pub(crate) use self::config::{GroupBundle, RuleConfig};
pub(crate) use self::fit::{FitReplica, LeaderPreference, RegionFit};
pub use self::rule::{ConstraintOp, LabelConstraint, Role, Rule};

/// Limits the number of rules, since all are written as one row and indexed under the cluster's mutex.
const RULES_MAX: usize = 4_096;

/// Limits the rules that cover one key, overridden ones included, since a fit is computed with every heartbeat.
const OVERLAP_MAX: usize = 32;

/// The keys from `start` to the start of the next span.
#[derive(Clone, Debug)]
struct Span {
    start: Bytes,
    /// Positions in [`Rules::ordered`] of the rules that apply.
    applied: Vec<usize>,
}

/// The rules, indexed by key range.
#[derive(Clone, Debug)]
pub struct Rules {
    config: RuleConfig,
    /// A copy of all rules, in order of application.
    ordered: Vec<Rule>,
    /// The spans, sorted by start key. They cover all keys, so the first starts at the empty key.
    spans: Vec<Span>,
}

impl Default for Rules {
    fn default() -> Rules {
        Rules::new(RuleConfig::default()).expect("the default rule covers all keys")
    }
}

impl Rules {
    /// Indexes a configuration. Fails if it breaks the module's invariant or exceeds a limit.
    pub fn new(config: RuleConfig) -> Result<Rules> {
        let ordered: Vec<Rule> = config.rules().cloned().collect();
        if ordered.len().max(config.bundles().len()) > RULES_MAX {
            return Err(Error::InvalidValue(format!("more than {RULES_MAX} rules or groups")));
        }

        // An edge is a key at which rules start or end, with the positions of those rules.
        // The empty key is always an edge, so that keys before the first rule are checked too.
        let mut edges: BTreeMap<Bytes, Vec<usize>> = [(Bytes::new(), Vec::new())].into();
        for (position, rule) in ordered.iter().enumerate() {
            edges.entry(rule.start_key.clone()).or_default().push(position);
            if !rule.end_key.is_empty() {
                edges.entry(rule.end_key.clone()).or_default().push(position);
            }
        }

        let overriding_groups: BTreeSet<&str> = config
            .bundles()
            .iter()
            .filter(|bundle| bundle.group_override)
            .map(|bundle| bundle.group_id.as_str())
            .collect();

        let mut covering = BTreeSet::new();
        let mut spans = Vec::<Span>::new();
        for (start, positions) in edges {
            // A rule appears at its start and at its end, so toggling it tracks the rules that cover this key.
            let toggled: BTreeSet<usize> = positions.into_iter().collect();
            covering = &covering ^ &toggled;
            let applied =
                resolve_overrides(&ordered, &covering, &overriding_groups).map_err(|conflict| {
                    Error::InvalidValue(format!("keys from {:?} on {conflict}", to_hex(&start)))
                })?;

            // Regions are split where a span begins, so neighbours with the same rules must be one span.
            if spans.last().is_none_or(|last| last.applied != applied) {
                spans.push(Span { start, applied });
            }
        }

        assert!(spans[0].start.is_empty(), "the first span starts at the empty key");
        Ok(Rules { config, ordered, spans })
    }

    /// Brings the default rule in line with the settings.
    pub fn sync_default_rule(&mut self, replicas_max: u32, settings: &ScheduleSettings) {
        let copies = self.ordered.iter_mut().chain(self.config.rules_mut());
        for rule in copies.filter(|rule| rule.is_default()) {
            rule.count = replicas_max;
            rule.location_labels.clone_from(&settings.location_labels);
            rule.isolation_level.clone_from(&settings.isolation_level);
        }
    }

    /// All groups and rules.
    pub fn config(&self) -> &RuleConfig {
        &self.config
    }

    /// The rules that apply to a key, in their order.
    pub fn for_key(&self, key: &[u8]) -> impl Iterator<Item = &Rule> + use<'_> {
        self.spans[self.span_of(key)].applied.iter().map(|position| &self.ordered[*position])
    }

    /// The rules that apply to at least one key.
    pub fn effective(&self) -> impl Iterator<Item = &Rule> {
        let positions: BTreeSet<&usize> =
            self.spans.iter().flat_map(|span| &span.applied).collect();
        positions.into_iter().map(|position| &self.ordered[*position])
    }

    /// The keys inside a range at which other rules start to apply.
    pub fn boundaries(&self, range: KeyBounds<'_>) -> impl Iterator<Item = &Bytes> {
        let later_starts =
            self.spans[self.span_of(range.start) + 1..].iter().map(|span| &span.start);
        later_starts.take_while(move |start| is_before_end(start, range.end))
    }

    /// Whether only the default rule, without constraints, applies to a range.
    pub fn has_only_default_rule(&self, range: KeyBounds<'_>) -> bool {
        let is_plain = |rule: &Rule| rule.is_default() && rule.label_constraints.is_empty();
        self.for_key(range.start).all(is_plain) && self.boundaries(range).next().is_none()
    }

    /// How many replicas the region that starts at a key should have, learners included.
    pub fn replicas_at(&self, key: &[u8]) -> usize {
        self.for_key(key).map(|rule| rule.count as usize).sum()
    }

    /// How many voters the region that starts at a key should have.
    pub fn voters_at(&self, key: &[u8]) -> usize {
        self.for_key(key).filter(|rule| rule.is_voting()).map(|rule| rule.count as usize).sum()
    }

    /// The index of the span that contains `key`.
    fn span_of(&self, key: &[u8]) -> usize {
        self.spans.partition_point(|span| span.start <= key) - 1
    }
}

/// Why the rules of a range are invalid together. Each message continues a description of the range.
#[derive(Debug, thiserror::Error)]
enum RuleConflict {
    #[error("would have more than {OVERLAP_MAX} rules")]
    TooManyRules,

    #[error("would have no rule for a leader or a voter")]
    NoVoter,

    #[error("would have several rules for the leader")]
    SeveralLeaders,
}

/// Returns the `covering` rules that are not overridden, or an error if they are invalid together.
fn resolve_overrides(
    ordered: &[Rule],
    covering: &BTreeSet<usize>,
    overriding_groups: &BTreeSet<&str>,
) -> std::result::Result<Vec<usize>, RuleConflict> {
    if covering.len() > OVERLAP_MAX {
        return Err(RuleConflict::TooManyRules);
    }

    let mut applied: Vec<usize> = Vec::new();
    for position in covering {
        let rule = &ordered[*position];
        applied.retain(|earlier| {
            if ordered[*earlier].group_id == rule.group_id {
                !rule.overrides
            } else {
                !overriding_groups.contains(&rule.group_id[..])
            }
        });
        applied.push(*position);
    }

    let count = |role| applied.iter().filter(|position| ordered[**position].role == role).count();
    match (count(Role::Leader), count(Role::Voter)) {
        (0, 0) => Err(RuleConflict::NoVoter),
        (2.., _) => Err(RuleConflict::SeveralLeaders),
        _ => Ok(applied),
    }
}
