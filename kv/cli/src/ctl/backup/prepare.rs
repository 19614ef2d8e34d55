//! Prepares a cluster for the keys of another: its limits, keyspaces and timestamps. Restores and standbys use it.

use skerry_backup::manifest::KeyspaceSettings;
use skerry_backup::range::PREFIX_BYTES;
use skerry_backup::restore::Contents;
use skerry_base::time::Clock as _;
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::engine::format;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::{KeyspaceConfig, NewKeyspace, NewState, ResetTs};

use crate::backup::Connected;
use crate::error::{Error, Result};

/// The most that a log entry adds to a pair: its header, and the fields of a lock.
const ENTRY_OVERHEAD_BYTES: usize = 320;

/// A scheduler's timestamps lead its clock by up to a window, which is 3 seconds by default.
const LEAD_MS_MAX: u64 = 5_000;

/// The states that a keyspace goes through.
pub(super) const STATES: [&str; 4] = ["ENABLED", "DISABLED", "ARCHIVED", "TOMBSTONE"];

/// Checks that every store would take these keys.
pub(super) async fn check_fit(cluster: &Connected, contents: &Contents) -> Result<()> {
    let has_keyspaces = cluster.client.keyspace().is_some();
    if has_keyspaces
        && [Space::RawLock, Space::RawWrite].iter().any(|it| contents.spaces.contains(it))
    {
        let reason = "the backup has raw keys in the column families lock or write, which only API version 1 has";
        return Err(Error(reason.to_string()));
    }
    let key_bytes = contents.key_bytes_max + if has_keyspaces { PREFIX_BYTES } else { 0 };
    for store in cluster.scheduler.stores().await? {
        let stats = cluster
            .scheduler
            .store_and_stats(StoreId::new(store.id))
            .await?
            .stats
            .unwrap_or_default();
        let limits = [
            ("key", key_bytes, stats.key_size_max),
            // A transaction writes the key for the value and for the lock, which also names a primary key.
            (
                "entry",
                contents.pair_bytes_max + 3 * key_bytes + ENTRY_OVERHEAD_BYTES,
                stats.entry_size_max,
            ),
        ];
        // A limit of 0 has not been reported.
        if let Some((name, bytes, limit)) =
            limits.into_iter().find(|(_, bytes, limit)| (1..*bytes as u64).contains(limit))
        {
            return Err(Error(format!(
                "the backup needs a storage.{name}-size-max of {bytes} bytes or more, and store {} has {limit}",
                store.id
            )));
        }
    }
    Ok(())
}

/// Creates a keyspace as it was. One that is `found` may be in use, so it keeps its state, and gets the old
/// configuration only in a successor. Returns a note if it then differs.
pub(super) async fn restore_keyspace(
    cluster: &Connected,
    name: &str,
    wanted: KeyspaceSettings,
    found: Option<&KeyspaceSettings>,
    is_successor: bool,
) -> Result<Option<String>> {
    let (http, KeyspaceSettings { state, config }) = (&cluster.http, wanted);
    let Some(found) = found else {
        let new = NewKeyspace { name: name.into(), config: Some(config) };
        http.change_keyspace("POST", paths::KEYSPACES, &new).await?;
        return change_state(cluster, name, STATES[0], &state).await.map(|()| None);
    };
    if is_successor {
        let config = config.into_iter().map(|(key, value)| (key, Some(value))).collect();
        let path = paths::with(paths::KEYSPACE_CONFIG, name);
        http.change_keyspace("PATCH", &path, &KeyspaceConfig { config }).await?;
    }
    Ok((found.state != state)
        .then(|| format!("Keyspace {name} stays {}, and not {state}.", found.state)))
}

/// Gives a standby's keyspace the settings of the original.
pub(super) async fn mirror_keyspace(
    cluster: &Connected,
    name: &str,
    wanted: &KeyspaceSettings,
    found: Option<&KeyspaceSettings>,
) -> Result<()> {
    let Some(found) = found else {
        return restore_keyspace(cluster, name, wanted.clone(), None, true).await.map(drop);
    };
    // An archived keyspace cannot come back. The backup may be newer than the first segments after it.
    if !STATES[..2].contains(&&*found.state) && wanted.state != STATES[3] {
        return Ok(());
    }
    if found.config != wanted.config && STATES[..2].contains(&&*found.state) {
        let keys = found.config.keys().chain(wanted.config.keys());
        let config = keys.map(|key| (key.clone(), wanted.config.get(key).cloned())).collect();
        let path = paths::with(paths::KEYSPACE_CONFIG, name);
        cluster.http.change_keyspace("PATCH", &path, &KeyspaceConfig { config }).await?;
    }
    change_state(cluster, name, &found.state, &wanted.state).await
}

async fn change_state(cluster: &Connected, name: &str, from: &str, to: &str) -> Result<()> {
    let [from, to] = [from, to].map(|state| STATES.iter().position(|it| *it == state).unwrap_or(0));
    for state in STATES[to.min(from + 1)..=to].iter().filter(|_| from != to) {
        let (path, state) = (paths::with(paths::KEYSPACE_STATE, name), state.to_string());
        cluster.http.change_keyspace("PUT", &path, &NewState { state }).await?;
    }
    Ok(())
}

/// Makes a cluster the successor of the one that was backed up: its timestamps go on above all that clients of the old
/// one can have seen, even after the backup. Their watches must reload, since they may have seen writes that are lost.
pub(super) async fn succeed(cluster: &Connected, ts: u64, clock_lead_ms: u64) -> Result<()> {
    let old_clock_ms = (cluster.clock.wall_ms() + LEAD_MS_MAX).saturating_add(clock_lead_ms);
    if old_clock_ms > Ts::PHYSICAL_MS_MAX {
        return Err(Error(
            "the clock of this cluster or of the backup is beyond all timestamps".into(),
        ));
    }
    let floor = Ts::compose(old_clock_ms, 0).get().max(ts);
    let body = ResetTs { tso: floor.to_string(), force_use_larger: true };
    cluster.http.post(paths::RESET_TS, &body).await?;
    // An older scheduler would refuse an admin, and has no watches.
    if cluster.format >= format::LOG {
        cluster.scheduler.record_range_deletion(KeyBounds::ALL).await?;
    }
    Ok(())
}
