//! `/verdict`: gathers the facts for the [verdict on health](crate::health), which the page and `/metrics` share.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use serde_json::{Value, json};
use skerry_proto::region::KeyBounds;

use super::input::build_blocking;
use super::{Answer, Api};
use crate::Result;
use crate::health::{Condition, Facts, Survey};
use crate::state::region_tree::RegionRecord;

pub(super) async fn show(State(api): State<Api>) -> Answer<Value> {
    build_blocking(move || {
        let facts = api.facts()?;
        let silent = facts.stores.iter().filter(|it| facts.is_silent(it));
        let mut json = json!(facts.verdict());
        json["silent_stores"] = silent.map(|it| it.record.store.id).collect();
        json["leaderless_regions"] = facts.ids(Condition::Leaderless).count().into();
        json["certificate_days_left"] = json!(BTreeMap::from_iter(facts.certificate_days()));
        Ok(json)
    })
    .await
}

impl Api {
    /// Returns every region with its condition, in the order of keys; none before bootstrap.
    pub(super) fn surveyed_regions(&self) -> Result<Vec<(Arc<RegionRecord>, Condition)>> {
        if !self.leader_state.cluster().is_bootstrapped() {
            return Ok(Vec::new());
        }
        let survey = Survey::new(&self.leader_state.cluster(), self.leader_state.now())?;
        Ok(survey.judge(self.leader_state.regions_in(KeyBounds::ALL, usize::MAX)?))
    }

    /// Visits all regions, and so belongs on a blocking thread.
    pub(super) fn facts(&self) -> Result<Facts> {
        let (leader_state, regions) = (&self.leader_state, self.surveyed_regions()?);
        let (members, knows_time) =
            (leader_state.members(&self.address), leader_state.knows_time());
        let mut facts = Facts::of(&leader_state.cluster(), regions, leader_state.now());
        (facts.knows_time, facts.is_time_disputed) = (knows_time, leader_state.is_time_disputed());
        let (clock, mut nodes) = (leader_state.majority_clock.as_ref(), Vec::new());
        for listed in members {
            let address = listed.member.client_urls[0].split_once("://").unwrap_or_default().1;
            let name = format!("{} at {address}", listed.member.name);
            match (listed.leads, listed.is_healthy) {
                (true, _) => nodes.push((name, clock.map(|it| it.own_report(&self.dialer)))),
                (false, true) => nodes.push((name, clock.and_then(|it| it.report_of(address)))),
                (false, false) => facts.silent_members.push(name),
            }
        }
        for store in
            facts.stores.iter().filter(|it| !facts.is_silent(it)).map(|it| &it.record.store)
        {
            let name = format!("store {} at {}", store.id, store.address);
            nodes.push((name, clock.and_then(|it| it.report_of(&store.address))));
        }
        facts.nodes =
            nodes.into_iter().filter_map(|(name, report)| Some((name, report?))).collect();
        Ok(facts)
    }
}
