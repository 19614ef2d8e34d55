//! The cluster's placement rules ([`crate::schedule::rules`]). Edits are validated and persisted atomically, and the
//! default rule is kept in sync with the settings it mirrors.

use serde_json::Map;
use skerry_proto::metapb;

use super::Placement;
use crate::Result;
use crate::cluster::{Decision, invalid, limits};
use crate::persist::Change;
use crate::schedule::filter::is_fully_replicated;
use crate::schedule::rules::{RegionFit, Rule, RuleEdit, Rules};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

impl Placement {
    pub fn rules(&self) -> Result<&Rules> {
        self.check_bootstrapped()?;
        Ok(&self.rules)
    }

    /// Applies all edits or none. A new rule that matches no store is rejected as a likely typo.
    pub fn edit_rules(&self, edits: Vec<RuleEdit>) -> Result<Decision<()>> {
        let before = self.rules()?.config();
        limits::RULE_EDITS.check(edits.iter().map(RuleEdit::count).sum())?;
        let after = before.clone().with_edits(edits)?;
        limits::RULE_ID_BYTES.check_change(before.longest_id_bytes(), after.longest_id_bytes())?;
        limits::RULES_BYTES.check_change(limits::json_bytes(before), limits::json_bytes(&after))?;

        // Validate before the write: `install` cannot refuse a row.
        Rules::new(after.clone())?;

        let is_new = |rule: &&Rule| !before.rules().any(|existing| existing == *rule);
        let has_store =
            |rule: &Rule| self.stores.without_tombstones().any(|store| rule.matches_store(store));
        if let Some(rule) = after.rules().filter(|rule| !has_store(rule)).find(is_new) {
            return Err(invalid(format!("no store has the labels that {rule} requires")));
        }

        // The default rule follows the settings, so an edit of it would be undone unless they change too.
        let mut changes = match after.rules().filter(|rule| rule.is_default()).find(is_new) {
            Some(rule) => self.default_rule_changes(rule)?,
            None => Vec::new(),
        };
        if after != *before {
            changes.push(Change::Rules(after));
        }
        Ok(Decision { response: (), changes })
    }

    /// Matches the replicas of a region to its placement rules.
    pub fn fit(&self, record: &RegionRecord, now: Moment) -> RegionFit<'_> {
        self.view(now).match_rules(record)
    }

    /// Whether a region has exactly the required replicas, all healthy.
    pub fn is_replicated(&self, record: &RegionRecord, now: Moment) -> bool {
        is_fully_replicated(&self.view(now), record, None)
    }

    /// Updates the default rule from the settings that it mirrors. Call it whenever either may have changed.
    pub(in crate::cluster) fn sync_default_rule(&mut self) {
        let replicas_max = self.meta.map_or(1, |settings| settings.max_peer_count);
        self.rules.sync_default_rule(replicas_max, self.schedule_settings.current());
    }

    /// Returns the changes that make the settings and the replica count match an edited default rule.
    fn default_rule_changes(&self, default: &Rule) -> Result<Vec<Change>> {
        let mut settings = Map::new();
        settings.insert("location-labels".to_string(), default.location_labels.clone().into());
        settings.insert("isolation-level".to_string(), default.isolation_level.clone().into());
        let meta = metapb::Cluster { max_peer_count: default.count, ..self.meta()? };

        let mut changes = self.change_settings(&settings)?.changes;
        changes.extend(self.put_meta(Some(meta))?.changes);
        Ok(changes)
    }
}
