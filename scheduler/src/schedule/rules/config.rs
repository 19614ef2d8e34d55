//! The persisted configuration of placement rules, in groups, and the edits that the HTTP API makes to it.

use serde::{Deserialize, Serialize};

use super::rule::{DEFAULT_GROUP_ID, DEFAULT_RULE_ID, Rule, null_as_empty};
use crate::{Error, Result};

/// A group with its rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupBundle {
    pub group_id: String,
    /// The group's sort order.
    pub group_index: i64,
    /// Whether the group's rules replace those of earlier groups, in their ranges.
    pub group_override: bool,
    #[serde(deserialize_with = "null_as_empty")]
    pub rules: Vec<Rule>,
}

impl GroupBundle {
    /// A group with no rules and default settings.
    pub fn empty(id: &str) -> GroupBundle {
        GroupBundle { group_id: id.to_string(), ..GroupBundle::default() }
    }
}

/// One change to the configuration of placement rules.
#[derive(Clone, Debug)]
pub enum RuleEdit {
    /// Adds a rule, or replaces the one of the same group and id.
    Put(Rule),
    /// Deletes rules of a group.
    Delete {
        group: String,
        id: String,
        /// Whether to delete every rule whose id starts with `id`.
        is_prefix: bool,
    },
    /// Sets a group's precedence, keeping its rules.
    SetGroupOrder {
        group: String,
        /// The group's sort order.
        index: i64,
        /// Whether the group's rules replace those of earlier groups.
        overrides: bool,
    },
    /// Replaces a group and all its rules.
    ReplaceGroup(GroupBundle),
    /// Deletes all groups.
    Clear,
}

impl RuleEdit {
    /// Returns the number of groups and rules that the edit names.
    pub fn count(&self) -> usize {
        match self {
            RuleEdit::ReplaceGroup(bundle) => 1 + bundle.rules.len(),
            _ => 1,
        }
    }
}

/// All groups with their placement rules.
///
/// **Invariant.** Groups and rules are sorted in order of application, and no group is [`GroupBundle::empty`].
/// Checked by `edits_leave_the_rules_sorted_and_no_group_empty`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleConfig(Vec<GroupBundle>);

impl Default for RuleConfig {
    /// Contains only the default rule, whose count [`super::Rules::sync_default_rule`] later takes from the settings.
    fn default() -> RuleConfig {
        let rule = Rule {
            group_id: DEFAULT_GROUP_ID.to_string(),
            id: DEFAULT_RULE_ID.to_string(),
            count: 1,
            ..Rule::default()
        };
        RuleConfig(vec![GroupBundle { rules: vec![rule], ..GroupBundle::empty(DEFAULT_GROUP_ID) }])
    }
}

impl RuleConfig {
    pub fn bundles(&self) -> &[GroupBundle] {
        &self.0
    }

    pub fn bundle(&self, id: &str) -> Option<&GroupBundle> {
        self.0.iter().find(|bundle| bundle.group_id == id)
    }

    /// The rules of all groups, in order of application.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.0.iter().flat_map(|bundle| &bundle.rules)
    }

    /// Returns the length of the longest id of a group or rule.
    pub fn longest_id_bytes(&self) -> usize {
        let group_id_lengths = self.0.iter().map(|bundle| bundle.group_id.len());
        group_id_lengths.chain(self.rules().map(|rule| rule.id.len())).max().unwrap_or(0)
    }

    pub(super) fn rules_mut(&mut self) -> impl Iterator<Item = &mut Rule> {
        self.0.iter_mut().flat_map(|bundle| &mut bundle.rules)
    }

    /// Applies edits. Validates individual rules; [`super::Rules::new`] validates their combination.
    pub fn with_edits(mut self, edits: Vec<RuleEdit>) -> Result<RuleConfig> {
        for edit in edits {
            self.apply(edit)?;
        }

        // The edits append groups and rules, and may leave groups empty. Restore the invariant.
        self.0.retain(|bundle| *bundle != GroupBundle::empty(&bundle.group_id));
        self.0.sort_by(|a, b| (a.group_index, &a.group_id).cmp(&(b.group_index, &b.group_id)));
        for bundle in &mut self.0 {
            bundle.rules.sort_by(|a, b| (a.index, &a.id).cmp(&(b.index, &b.id)));
        }
        Ok(self)
    }

    fn apply(&mut self, edit: RuleEdit) -> Result<()> {
        match edit {
            RuleEdit::Put(rule) => self.put(rule)?,
            RuleEdit::Delete { group, id, is_prefix } => {
                let is_deleted =
                    |rule: &Rule| rule.id == id || (is_prefix && rule.id.starts_with(&id));
                self.group(&group)?.rules.retain(|rule| !is_deleted(rule));
            }
            RuleEdit::SetGroupOrder { group, index, overrides } => {
                let bundle = self.group(&group)?;
                bundle.group_index = index;
                bundle.group_override = overrides;
            }
            RuleEdit::ReplaceGroup(mut bundle) => {
                let group = bundle.group_id.clone();
                let rules = std::mem::take(&mut bundle.rules);
                *self.group(&group)? = bundle;

                // Add the rules one by one, so that each is validated. A rule may omit its group id.
                for rule in rules {
                    if !rule.group_id.is_empty() && rule.group_id != group {
                        return Err(Error::InvalidValue(format!("{rule} is not in group {group}")));
                    }
                    self.put(Rule { group_id: group.clone(), ..rule })?;
                }
            }
            RuleEdit::Clear => self.0.clear(),
        }
        Ok(())
    }

    /// Validates a rule and adds it, replacing the rule with the same group and id.
    fn put(&mut self, rule: Rule) -> Result<()> {
        if let Some(problem) = rule.problem() {
            return Err(Error::InvalidValue(format!("{rule} {problem}")));
        }

        let rules = &mut self.group(&rule.group_id)?.rules;
        rules.retain(|existing| existing.id != rule.id);
        rules.push(rule);
        Ok(())
    }

    /// Returns the group, creating it if necessary.
    fn group(&mut self, id: &str) -> Result<&mut GroupBundle> {
        if id.is_empty() {
            return Err(Error::InvalidValue("a group of rules needs an id".to_string()));
        }

        let existing = self.0.iter().position(|bundle| bundle.group_id == id);
        let position = existing.unwrap_or_else(|| {
            self.0.push(GroupBundle::empty(id));
            self.0.len() - 1
        });
        Ok(&mut self.0[position])
    }
}
