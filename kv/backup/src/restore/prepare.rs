//! Prepares a cluster for the keys of another: its limits, keyspaces, timestamps and settings. Restores and standbys
//! use it.
//!
//! A *successor* is a cluster that replaces the one that was backed up.

use std::collections::{BTreeMap, BTreeSet};

use skerry_client::Client;
use skerry_proto::backuppb::Space;
use skerry_proto::types::Ts;
use skerry_scheduler::cluster::backups::{BackupChange, STANDBY_REFUSAL};
use skerry_scheduler::state::backup::OnlineSettings;

use super::pieces::KeyspaceSummary;
use crate::cluster::{Admin, KeyspaceChange, wall_clock};
use crate::error::{Error, Result};
use crate::etcd::{is_unused_default, live_tenants};
use crate::manifest::KeyspaceSettings;
use crate::range::{KEYSPACE_PREFIX_BYTES, KeySelection, Keyspace, keyspace_from_id};
use crate::target::Target;
use crate::text::join_truncated;

/// A scheduler's timestamps lead its clock by up to a window, which is 3 seconds by default.
const TSO_LEAD_MS_MAX: u64 = 5_000;

/// Fails for a standby, which would refuse the command only later and less clearly.
pub async fn refuse_if_standby(cluster: &dyn Admin) -> Result<()> {
    if cluster.backup_state().await.is_ok_and(|state| state.standby.is_some()) {
        return Err(Error::refused(STANDBY_REFUSAL));
    }
    Ok(())
}

/// Whether the cluster has no key, and no etcd tenant that is in use.
pub(crate) async fn is_cluster_empty(cluster: &dyn Admin) -> Result<bool> {
    let all_keys = KeySelection::default();
    for (keyspace, _) in cluster.keyspaces().await?.all_keyspaces() {
        let target =
            Target::new(&cluster.client().in_keyspace(keyspace), &all_keys, wall_clock(cluster));
        for are_raw in [false, true] {
            match target.check_empty(are_raw).await {
                Err(Error::Refused(_)) => return Ok(false),
                result => result?,
            }
        }
    }

    for tenant in live_tenants(cluster).await? {
        if !is_unused_default(cluster, &tenant).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Checks that the cluster supports the column families in `contents`, and that no pair exceeds a store's size limits.
pub(crate) async fn check_size_limits(
    cluster: &dyn Admin,
    contents: &BTreeMap<Keyspace, KeyspaceSummary>,
) -> Result<()> {
    let has_keyspaces = cluster.client().keyspace().is_some();
    let mut spaces = contents.values().flat_map(|summary| &summary.spaces);
    if has_keyspaces && spaces.any(|space| matches!(space, Space::RawLock | Space::RawWrite)) {
        return Err(Error::refused(
            "the backup has raw keys in the column families lock or write, which only API version 1 has",
        ));
    }

    let prefix_bytes = if has_keyspaces { KEYSPACE_PREFIX_BYTES } else { 0 };
    let key_bytes =
        prefix_bytes + contents.values().map(|summary| summary.key_bytes_max).max().unwrap_or(0);
    let pair_bytes =
        prefix_bytes + contents.values().map(|summary| summary.pair_bytes_max).max().unwrap_or(0);

    for store in cluster.stores().await? {
        for (name, bytes, limit) in
            [("key", key_bytes, store.key_size_max), ("entry", pair_bytes, store.entry_size_max)]
        {
            // The limit is 0 if the store has not reported it.
            if limit > 0 && limit < bytes as u64 {
                return Err(Error::Refused(format!(
                    "the backup needs a storage.{name}-size-max of {bytes} bytes or more, and store {} has {limit}",
                    store.store_id
                )));
            }
        }
    }
    Ok(())
}

/// Returns a client for the keyspace `name`, and creates the keyspace if it does not exist. Without a name, the client
/// uses the keyspace DEFAULT, or none in a cluster with API V1.
pub async fn keyspace_client(cluster: &dyn Admin, name: Option<&str>) -> Result<Client> {
    let client = cluster.client();
    let Some(name) = name else { return Ok(client.clone()) };
    if client.keyspace().is_none() {
        return Err(Error::Refused(format!("this cluster has API V1, and so no keyspace {name}")));
    }

    let mut ids = cluster.keyspaces().await?.keyspaces;
    if !ids.contains_key(name) {
        cluster.change_keyspace(name, KeyspaceChange::Create(BTreeMap::new())).await?;
        ids = cluster.keyspaces().await?.keyspaces;
    }

    let id = keyspace_from_id(ids.remove(name))
        .ok_or_else(|| Error::Refused(format!("there is no keyspace {name}")))?;
    Ok(client.in_keyspace(Some(id)))
}

/// Returns the ids of all keyspaces, once the missing ones of `wanted` are created in the order of the returned ids.
///
/// A scheduler assigns consecutive ids. So a keyspace keeps its wanted id if that is among the next ones, and the other
/// keyspaces fill the remaining places.
pub(crate) fn plan_keyspace_ids(
    existing: &BTreeMap<String, u32>,
    wanted: &BTreeMap<String, u32>,
) -> BTreeMap<String, u32> {
    let mut missing: Vec<_> =
        wanted.iter().filter(|(name, _)| !existing.contains_key(*name)).collect();
    missing.sort_by_key(|(_, id)| **id);
    let first_id = existing.values().max().map_or(0, |id| id + 1);
    let mut free_ids: BTreeSet<u32> = (first_id..).take(missing.len()).collect();

    let (kept, displaced): (Vec<_>, Vec<_>) =
        missing.into_iter().partition(|(_, id)| free_ids.remove(*id));
    let mut ids = existing.clone();
    ids.extend(kept.into_iter().map(|(name, id)| (name.clone(), *id)));
    ids.extend(displaced.into_iter().map(|(name, _)| name.clone()).zip(free_ids));
    ids
}

/// Creates a keyspace with the `desired` settings, unless it exists and so has `current` ones.
///
/// An existing keyspace may be in use, so it keeps its state, and is reconfigured only in a successor. Returns a note
/// for the operator if its state is not the desired one.
pub(crate) async fn restore_keyspace(
    cluster: &dyn Admin,
    name: &str,
    desired: &KeyspaceSettings,
    current: Option<&KeyspaceSettings>,
    is_successor: bool,
) -> Result<Option<String>> {
    let KeyspaceSettings { state, config } = desired.clone();
    let Some(current) = current else {
        cluster.change_keyspace(name, KeyspaceChange::Create(config)).await?;
        let [enabled, ..] = KeyspaceSettings::STATES;
        change_keyspace_state(cluster, name, enabled, &state).await?;
        return Ok(None);
    };

    if is_successor && !current.is_archived() {
        let config = config.into_iter().map(|(key, value)| (key, Some(value))).collect();
        cluster.change_keyspace(name, KeyspaceChange::Configure(config)).await?;
    }

    if current.state == state {
        return Ok(None);
    }
    Ok(Some(format!("Keyspace {name} stays {}, and not {state}.", current.state)))
}

/// Changes the state of a keyspace. A later state is reached through all states in between, an earlier one directly.
pub(crate) async fn change_keyspace_state(
    cluster: &dyn Admin,
    name: &str,
    from: &str,
    to: &str,
) -> Result<()> {
    let states = KeyspaceSettings::STATES;
    let index_of = |state_name| states.iter().position(|state| *state == state_name).unwrap_or(0);
    let from = index_of(from);
    let to = index_of(to);
    if from == to {
        return Ok(());
    }

    for state in &states[to.min(from + 1)..=to] {
        cluster.change_keyspace(name, KeyspaceChange::SetState(state)).await?;
    }
    Ok(())
}

/// Makes a cluster the successor of the one that was backed up.
///
/// Its timestamps continue above any that clients of the old cluster can have seen, even after the backup. The watches
/// of these clients must reload, since they may have seen writes that are lost.
pub(crate) async fn become_successor(
    cluster: &dyn Admin,
    ts: u64,
    clock_lead_ms: u64,
) -> Result<()> {
    let old_clock_ms = (cluster.clock().wall_ms() + TSO_LEAD_MS_MAX).saturating_add(clock_lead_ms);
    if old_clock_ms > Ts::PHYSICAL_MS_MAX {
        return Err(Error::refused(
            "the clock of this cluster or of the backup is beyond all timestamps",
        ));
    }
    cluster.raise_timestamps(Ts::compose(old_clock_ms, 0).get().max(ts)).await?;

    // TiKV's PD, which reports no format, keeps no such records.
    if cluster.format() > 0 {
        cluster.record_deletion_of_all_keys().await?;
    }
    Ok(())
}

/// Sets the quotas of the old cluster. Its other settings may not suit these machines, and so are applied only on
/// request. Returns a note if they are not.
pub(crate) async fn restore_settings(
    cluster: &dyn Admin,
    settings: &OnlineSettings,
    applies_all: bool,
) -> Result<Option<String>> {
    if !settings.quotas.is_empty() {
        cluster.change_backups(BackupChange::RestoreQuotas(settings.quotas.clone())).await?;
    }

    if settings.scheduler.is_empty() && settings.stores.is_empty() {
        return Ok(None);
    }
    if applies_all {
        cluster.change_backups(BackupChange::RestoreSettings(settings.clone())).await?;
        return Ok(None);
    }

    let of_scheduler = settings.scheduler.iter().map(|(name, value)| format!("{name} {value}"));
    let of_stores = settings.stores.iter().map(|(name, value)| format!("{name} {value}"));
    Ok(Some(format!(
        "Without --with-settings, these online settings of the old cluster were not applied: {}.",
        join_truncated(of_scheduler.chain(of_stores))
    )))
}
