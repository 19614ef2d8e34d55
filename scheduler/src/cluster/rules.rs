//! The cluster's placement rules ([`crate::schedule::rules`]). Edits are validated and persisted atomically, and the
//! default rule is kept in sync with the settings it mirrors.

use serde_json::Map;
use skerry_proto::metapb;

use super::{Cluster, Decision, invalid, limits};
use crate::Result;
use crate::persist::Change;
use crate::schedule::checkers::replica::is_fully_replicated;
use crate::schedule::rules::{RegionFit, Rule, RuleEdit, Rules};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

impl Cluster {
    pub fn rules(&self) -> Result<&Rules> {
        self.meta()?;
        Ok(&self.rules)
    }

    /// Applies all edits or none. A new rule that matches no store is rejected as a likely typo.
    pub fn edit_rules(&self, edits: Vec<RuleEdit>) -> Result<Decision<()>> {
        let before = self.rules()?.config();
        limits::RULE_EDITS.check(edits.iter().map(RuleEdit::count).sum())?;
        let book = before.clone().with_edits(edits)?;
        limits::RULE_ID_BYTES.check_change(before.longest_id_bytes(), book.longest_id_bytes())?;
        limits::RULES_BYTES.check_change(limits::json_bytes(before), limits::json_bytes(&book))?;
        // Validate before the write: `install` cannot refuse a row.
        Rules::new(book.clone())?;
        let is_new = |rule: &&Rule| !before.rules().any(|known| known == *rule);
        let has_store =
            |rule: &Rule| self.stores.iter().any(|it| !it.is_tombstone() && rule.matches_store(it));
        if let Some(rule) = book.rules().filter(|rule| !has_store(rule)).find(is_new) {
            return Err(invalid(format!("no store has the labels that {rule} wants")));
        }
        // The default rule follows the settings, so an edit of it would be undone unless they change too.
        let mut changes = match book.rules().filter(|rule| rule.is_default()).find(is_new) {
            Some(rule) => self.default_rule_changes(rule)?,
            None => Vec::new(),
        };
        changes.extend((book != *before).then_some(Change::Rules(book)));
        Ok(Decision { response: (), changes })
    }

    /// Which replica of a region serves which rule.
    pub fn fit(&self, record: &RegionRecord, now: Moment) -> RegionFit<'_> {
        self.view(now).match_rules(record)
    }

    /// Whether a region has exactly the required replicas, all healthy.
    pub fn is_replicated(&self, record: &RegionRecord, now: Moment) -> bool {
        is_fully_replicated(&self.view(now), record, None)
    }

    /// To be called whenever the rules or the settings may have changed.
    pub(super) fn sync_default_rule(&mut self) {
        let replicas_max = self.meta.map_or(1, |settings| settings.max_peer_count);
        self.rules.sync_default_rule(replicas_max, self.schedule_settings.current());
    }

    fn default_rule_changes(&self, default: &Rule) -> Result<Vec<Change>> {
        let places = Map::from_iter([
            ("location-labels".to_string(), default.location_labels.clone().into()),
            ("isolation-level".to_string(), default.isolation_level.clone().into()),
        ]);
        let count = metapb::Cluster { max_peer_count: default.count, ..self.meta()? };
        Ok([self.change_settings(&places)?.changes, self.put_meta(Some(count))?.changes].concat())
    }
}
