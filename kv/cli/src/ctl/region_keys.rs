//! Converts between the keys that users type and read, and region boundaries. Used by the `region`, `operator`, `rule`
//! and `recover` commands.

use skerry_client_core::keys::KeyCodec;
use skerry_proto::boundary::KeyFormatter;
use skerry_proto::codec::{self, KeyMode};
use skerry_proto::types::KeyspaceId;
use skerry_scheduler::state::keyspace::{DEFAULT_NAME, VERSION_LABEL};
use skerry_server::scheduler_client::SchedulerClient;

use crate::error::{Error, Result};
use crate::output::text::escape_truncated;

/// Returns a formatter for table cells, which truncates long keys.
pub(super) async fn formatter(scheduler: &SchedulerClient) -> Result<KeyFormatter> {
    Ok(KeyFormatter { has_keyspaces: has_keyspaces(scheduler).await?, escape: escape_truncated })
}

/// Formats the start and the end of a key range as two table cells. An empty key means that the range is unbounded.
pub(super) fn format_range(formatter: &KeyFormatter, start: &[u8], end: &[u8]) -> [String; 2] {
    let start = if start.is_empty() { "(first)".to_string() } else { formatter.boundary(start) };
    let end = if end.is_empty() { "(last)".to_string() } else { formatter.boundary(end) };
    [start, end]
}

/// Returns the codec for the keys of the named keyspace, or of `DEFAULT` if there is no name.
pub(super) async fn codec_for_keyspace(
    scheduler: &SchedulerClient,
    name: Option<&str>,
    is_raw: bool,
) -> Result<KeyCodec> {
    if !has_keyspaces(scheduler).await? {
        if name.is_some() {
            return Err(Error("--keyspace needs a cluster of API version 2".to_string()));
        }
        return Ok(new_codec(None, is_raw));
    }

    let keyspace = scheduler.keyspace(name.unwrap_or(DEFAULT_NAME)).await?;
    let id = KeyspaceId::try_from(keyspace.id()).map_err(|error| Error(error.to_string()))?;
    Ok(new_codec(Some(id), is_raw))
}

/// Returns the codec for a region's keys. With API version 2, a region has only one keyspace and one kind of key.
pub(super) async fn codec_for_region(
    scheduler: &SchedulerClient,
    region_id: u64,
    is_raw: bool,
) -> Result<KeyCodec> {
    if !has_keyspaces(scheduler).await? {
        return Ok(new_codec(None, is_raw));
    }

    let region = scheduler.region_by_id(region_id).await?.region;
    let start = codec::first_key_from(&region.unwrap_or_default().start_key);
    let Some(keyspace) = codec::keyspace_of(&start) else {
        return Err(Error(format!(
            "no keyspace has a region {region_id}; `skerry ctl region key KEY` finds the region of a key"
        )));
    };
    Ok(new_codec(Some(keyspace), is_raw || start.starts_with(&[KeyMode::Raw.byte()])))
}

/// Converts a key from the command line to the form in which it is compared with region boundaries.
pub(super) fn boundary(key_codec: KeyCodec, key: &[u8]) -> Vec<u8> {
    key_codec.to_boundary(&key_codec.to_wire(key)).into_owned()
}

fn new_codec(keyspace: Option<KeyspaceId>, is_raw: bool) -> KeyCodec {
    KeyCodec::new(if is_raw { KeyMode::Raw } else { KeyMode::Transactional }, keyspace)
}

/// Returns whether the cluster uses API version 2, which its stores announce in a label.
async fn has_keyspaces(scheduler: &SchedulerClient) -> Result<bool> {
    let stores = scheduler.stores().await?;
    let mut labels = stores.iter().flat_map(|store| &store.labels);
    Ok(labels.any(|label| label.key == VERSION_LABEL && label.value == "2"))
}
