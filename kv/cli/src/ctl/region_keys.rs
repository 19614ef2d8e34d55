//! Converts between the keys that people type and read, and region boundaries. Used by `region`, `operator` and
//! `recover`.

use skerry_client_core::keys::KeyCodec;
use skerry_proto::boundary::KeyFormatter;
use skerry_proto::codec::{self, KeyMode};
use skerry_proto::types::KeyspaceId;
use skerry_scheduler::state::keyspace::{DEFAULT_NAME, VERSION_LABEL};
use skerry_server::scheduler_client::SchedulerClient;

use crate::error::{Error, Result};
use crate::output::text::{escape_truncated, unescape};

/// Returns a formatter for the columns of a table.
pub(super) async fn formatter(scheduler: &SchedulerClient) -> Result<KeyFormatter> {
    Ok(KeyFormatter { has_keyspaces: has_keyspaces(scheduler).await?, escape: escape_truncated })
}

/// Returns the form of the keys in the keyspace with this name, by default in `DEFAULT`.
pub(super) async fn form_in_keyspace(
    scheduler: &SchedulerClient,
    name: Option<&str>,
    is_raw: bool,
) -> Result<KeyCodec> {
    if !has_keyspaces(scheduler).await? {
        if name.is_some() {
            return Err(Error("--keyspace needs a cluster of API version 2".to_string()));
        }
        return Ok(form(None, is_raw));
    }

    let keyspace = scheduler.keyspace(name.unwrap_or(DEFAULT_NAME)).await?;
    let id = KeyspaceId::try_from(keyspace.id()).map_err(|error| Error(error.to_string()))?;
    Ok(form(Some(id), is_raw))
}

/// Returns the form of the keys in a region. With API version 2, a region has only one keyspace and one kind of key.
pub(super) async fn form_in_region(
    scheduler: &SchedulerClient,
    region_id: u64,
    is_raw: bool,
) -> Result<KeyCodec> {
    if !has_keyspaces(scheduler).await? {
        return Ok(form(None, is_raw));
    }

    let region = scheduler.region_by_id(region_id).await?.region;
    let start = codec::first_key_from(&region.unwrap_or_default().start_key);
    let Some(keyspace) = codec::keyspace_of(&start) else {
        return Err(Error(format!(
            "no keyspace has a region {region_id}; `skerry ctl region key KEY` finds the region of a key"
        )));
    };
    Ok(form(Some(keyspace), is_raw || start.starts_with(&[KeyMode::Raw.byte()])))
}

/// Converts a key from the command line to the form in which it is compared with region boundaries.
pub(super) fn boundary(form: KeyCodec, text: &str) -> Vec<u8> {
    form.to_boundary(&form.to_wire(&unescape(text))).into_owned()
}

fn form(keyspace: Option<KeyspaceId>, is_raw: bool) -> KeyCodec {
    KeyCodec::new(if is_raw { KeyMode::Raw } else { KeyMode::Transactional }, keyspace)
}

async fn has_keyspaces(scheduler: &SchedulerClient) -> Result<bool> {
    let stores = scheduler.stores().await?;
    let mut labels = stores.iter().flat_map(|store| &store.labels);
    Ok(labels.any(|label| label.key == VERSION_LABEL && label.value == "2"))
}
