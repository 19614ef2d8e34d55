//! An *alarm* says that something was lost. Unlike other findings it does not go away by itself, so the cluster is
//! unhealthy until an operator disarms it. Alarms are etcd keys, and so outlive a restart.

use serde::{Deserialize, Serialize};
use skerry_proto::codec::next_prefix;
use skerry_proto::etcdserverpb::RangeRequest;

use super::{Cluster, Decision};
use crate::persist::Change;

const PREFIX: &str = "/skerry/alarms/";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// Replaces an earlier alarm of this name.
    pub name: String,
    pub title: String,
    pub advice: String,
}

impl Cluster {
    pub fn alarms(&self) -> Vec<Alarm> {
        let range_end = next_prefix(PREFIX.as_bytes()).into();
        let found = self.etcd_keys.range(&RangeRequest {
            key: PREFIX.into(),
            range_end,
            ..Default::default()
        });
        found
            .iter()
            .flat_map(|it| &it.kvs)
            .filter_map(|pair| serde_json::from_slice(&pair.value).ok())
            .collect()
    }

    pub fn raise_alarm(&self, alarm: &Alarm) -> Decision<()> {
        self.etcd_put_json(format!("{PREFIX}{}", alarm.name), alarm)
    }

    /// Removes all alarms, and returns them.
    pub fn disarm(&self) -> Decision<Vec<Alarm>> {
        let answer = self.alarms();
        let changes = answer
            .iter()
            .map(|it| Change::EtcdKeyGone(format!("{PREFIX}{}", it.name).into()))
            .collect();
        Decision { answer, changes }
    }
}
