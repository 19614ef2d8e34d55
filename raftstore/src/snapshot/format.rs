//! The on-disk format of a snapshot: file names, the file list, and its validation.
//!
//! ```text
//! gen_<region>_<term>_<index>_<family>.sst       the first part of a family
//! gen_<region>_<term>_<index>_<family>_<n>.sst   later parts, from n = 2 (family raw only)
//! gen_<region>_<term>_<index>.meta               the list; written last
//! ```
//!
//! A received snapshot has `rev` instead of `gen`. Unfinished files have an extra `.tmp` suffix, and a table being
//! ingested may have a second name ending in `.ingest`.
//!
//! The list is the encoded `raft_serverpb.RaftSnapshotData` that raft sends to the receiver, followed by its CRC-32 (4
//! bytes, little-endian). It identifies files only by family and part number, so it cannot point outside the directory.
//! Files are sorted by family, as in [`ColumnFamily::DATA`], then by number. An empty part of the region has no table;
//! the receiver clears that range itself.
//!
//! Part 4 of family `raw` holds the rows of [reserved ranges](crate::region::policy), which may be gigabytes. It is cut
//! into tables of limited size. Those after the first are *continuations*: they are numbered from 5, and delete no
//! range.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use prost::Message as _;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{RaftSnapshotData, SnapshotCfFile, SnapshotMeta};

use super::error::InvalidSnapshot;
use super::{Side, SnapshotId, disk};
use crate::engine::files::{FileDigest, temporary_path};
use crate::engine::keys::DataSpace;
use crate::engine::{ColumnFamily, KeyRange};
use crate::{Error, Result};

/// The format version. Other versions are refused, since their tables might not clear their ranges.
pub const VERSION: u64 = 2;

/// Length of the checksum that follows the list.
const CRC_BYTES: usize = 4;

/// The suffixes of unfinished files, and of tables that are being ingested.
const TEMPORARY_SUFFIXES: [&str; 2] = [".tmp", ".ingest"];

/// The parts of family `raw`, in the order of their numbers.
const RAW_PARTS: [DataSpace; DataSpace::ALL.len()] =
    [DataSpace::RawLock, DataSpace::RawWrite, DataSpace::Main, DataSpace::Reserved];
/// The number of the part of family `raw` that holds the rows of reserved ranges.
const RESERVED_PART: usize = 4;

/// A contiguous range of a region's data in one column family.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) family: ColumnFamily,
    /// The part's number within the family, starting at 1.
    pub(super) number: usize,
    pub(super) range: KeyRange,
}

impl Part {
    /// Whether the part holds reserved rows: it is [`RESERVED_PART`] or a continuation.
    pub(super) fn is_reserved(&self) -> bool {
        self.number >= RESERVED_PART
    }

    /// Whether the part holds the reserved rows that did not fit into earlier tables.
    pub(super) fn is_continuation(&self) -> bool {
        self.number > RESERVED_PART
    }
}

/// One entry of the file list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableMeta {
    /// The column family that the table is ingested into.
    pub(super) family: ColumnFamily,
    /// The table's part number within the family, starting at 1.
    pub(super) number: usize,
    /// Length of the file.
    pub(super) size: u64,
    /// CRC-32 of the whole file.
    pub(super) checksum: u32,
}

impl TableMeta {
    /// Whether this is a second or later table of reserved rows.
    pub(super) fn is_continuation(&self) -> bool {
        self.number > RESERVED_PART
    }

    /// Checks a file's size and checksum against this entry.
    pub(super) fn verify(&self, size: u64, checksum: u32) -> Result<(), InvalidSnapshot> {
        if size != self.size {
            return Err(InvalidSnapshot::TableSize { found: size, expected: self.size });
        }
        if checksum != self.checksum {
            let expected = self.checksum;
            return Err(InvalidSnapshot::TableChecksum { found: checksum, expected });
        }
        Ok(())
    }
}

/// Returns a region's parts, in the order of the file list. Family `raw` has four: a table deletes only one range, and
/// the region has a range in each of four data spaces, with other regions in between.
pub(super) fn parts(region: &metapb::Region) -> Vec<Part> {
    let range_in = |space: DataSpace| {
        let range = space.range(&region.start_key, &region.end_key);
        assert!(!range.is_empty(), "a region has an empty range: {region}");
        range
    };

    let mut parts = Vec::new();
    for family in ColumnFamily::DATA {
        if family == ColumnFamily::Raw {
            for (number, space) in (1..).zip(RAW_PARTS) {
                parts.push(Part { family, number, range: range_in(space) });
            }
        } else {
            parts.push(Part { family, number: 1, range: range_in(DataSpace::Main) });
        }
    }
    parts
}

/// The name of a part, in file names and in the list.
fn part_name(family: ColumnFamily, number: usize) -> String {
    match number {
        1 => family.to_string(),
        _ => format!("{family}_{number}"),
    }
}

/// Parses a name made by [`part_name`] into its family and number. Returns `None` for any other name.
fn parse_part_name(name: &str) -> Option<(ColumnFamily, usize)> {
    let Some(digits) = name.strip_prefix("raw_") else {
        let family = ColumnFamily::DATA.into_iter().find(|family| family.name() == name)?;
        return Some((family, 1));
    };

    // The name of the first part has no number.
    let (number, rest) = parse_number(digits)?;
    if number < 2 || !rest.is_empty() {
        return None;
    }
    Some((ColumnFamily::Raw, number.try_into().ok()?))
}

/// The path of the table for part `number` of `family`.
pub(super) fn table_path(
    directory: &Path,
    side: Side,
    id: SnapshotId,
    family: ColumnFamily,
    number: usize,
) -> PathBuf {
    directory.join(format!("{}_{id}_{}.sst", side.prefix(), part_name(family, number)))
}

/// The path of the file list.
pub(super) fn meta_path(directory: &Path, side: Side, id: SnapshotId) -> PathBuf {
    directory.join(format!("{}_{id}.meta", side.prefix()))
}

/// Returns the snapshot that a file belongs to, or `None` if this is not a snapshot file's name.
pub(super) fn parse_file_name(name: &str) -> Option<(SnapshotId, Side)> {
    let final_name = TEMPORARY_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix));
    let (prefix, rest) = final_name.unwrap_or(name).split_once('_')?;
    let side = [Side::Sender, Side::Receiver].into_iter().find(|side| side.prefix() == prefix)?;

    let (region_id, rest) = parse_number(rest)?;
    let (term, rest) = parse_number(rest.strip_prefix('_')?)?;
    let (index, rest) = parse_number(rest.strip_prefix('_')?)?;
    let id = SnapshotId { region_id, term, index };

    if rest == ".meta" {
        return Some((id, side));
    }
    let part = rest.strip_prefix('_')?.strip_suffix(".sst")?;
    parse_part_name(part).map(|_| (id, side))
}

/// Parses a leading decimal number in canonical form. Returns it and the remaining text.
fn parse_number(text: &str) -> Option<(u64, &str)> {
    let digits = text.find(|character: char| !character.is_ascii_digit()).unwrap_or(text.len());
    let (number, rest) = text.split_at(digits);
    let value: u64 = number.parse().ok()?;
    (value.to_string() == number).then_some((value, rest))
}

/// Builds the file list that raft sends.
pub(super) fn build_meta(region: &metapb::Region, tables: &[TableMeta]) -> RaftSnapshotData {
    let cf_files = tables
        .iter()
        .map(|table| SnapshotCfFile {
            cf: part_name(table.family, table.number),
            size: table.size,
            checksum: table.checksum,
        })
        .collect();

    RaftSnapshotData {
        region: Some(region.clone()),
        file_size: tables.iter().map(|table| table.size).sum(),
        version: VERSION,
        meta: Some(SnapshotMeta { cf_files, ..SnapshotMeta::default() }),
        merge: None,
        newest_commit: None,
        gc: None,
    }
}

/// Validates a file list and returns its tables. Every list from disk or another store goes through here.
pub(super) fn validate_meta(
    id: SnapshotId,
    data: &RaftSnapshotData,
) -> Result<Vec<TableMeta>, InvalidSnapshot> {
    if data.version != VERSION {
        return Err(InvalidSnapshot::Version { found: data.version, supported: VERSION });
    }
    let region_id = data.region.as_ref().map(|region| region.id);
    if region_id != Some(id.region_id) {
        return Err(InvalidSnapshot::Region { found: region_id, expected: id.region_id });
    }

    let files = data.meta.as_ref().map(|meta| &meta.cf_files[..]).unwrap_or_default();
    let mut tables: Vec<TableMeta> = Vec::with_capacity(files.len());
    let mut total = 0_u64;
    for file in files {
        let (family, number) = parse_part_name(&file.cf)
            .ok_or_else(|| InvalidSnapshot::UnknownPart(file.cf.clone()))?;
        if file.size == 0 {
            return Err(InvalidSnapshot::EmptyPart(file.cf.clone()));
        }
        total = total.checked_add(file.size).ok_or(InvalidSnapshot::SizeOverflow)?;
        tables.push(TableMeta { family, number, size: file.size, checksum: file.checksum });
    }
    if total != data.file_size {
        return Err(InvalidSnapshot::TotalSize { found: total, expected: data.file_size });
    }

    // Strict ordering also rules out duplicate parts.
    let sort_key = |table: &TableMeta| {
        (ColumnFamily::DATA.iter().position(|family| *family == table.family), table.number)
    };
    if !tables.is_sorted_by(|table, next| sort_key(table) < sort_key(next)) {
        return Err(InvalidSnapshot::Unsorted);
    }
    Ok(tables)
}

/// Encodes the `.meta` file.
pub(super) fn encode_meta(data: &RaftSnapshotData) -> Vec<u8> {
    let mut bytes = data.encode_to_vec();
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Verifies the checksum of a `.meta` file, and decodes its file list.
fn decode_meta(bytes: &[u8]) -> Result<RaftSnapshotData, InvalidSnapshot> {
    let (data, checksum) =
        bytes.split_last_chunk::<CRC_BYTES>().ok_or(InvalidSnapshot::ListTruncated)?;
    if crc32fast::hash(data) != u32::from_le_bytes(*checksum) {
        return Err(InvalidSnapshot::ListChecksum);
    }
    Ok(RaftSnapshotData::decode(data)?)
}

/// A snapshot whose file list exists. Its tables have not necessarily been verified.
#[derive(Debug)]
pub(super) struct StoredSnapshot {
    directory: PathBuf,
    side: Side,
    id: SnapshotId,
    /// The file list as raft sends it.
    pub(super) data: RaftSnapshotData,
    pub(super) tables: Vec<TableMeta>,
}

impl StoredSnapshot {
    /// Reads a snapshot's file list, if it exists.
    pub(super) fn find(
        directory: &Path,
        side: Side,
        id: SnapshotId,
    ) -> Result<Option<StoredSnapshot>> {
        let path = meta_path(directory, side, id);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(disk::io_error(&path, error)),
        };

        let data = decode_meta(&bytes).map_err(|reason| Error::corrupted_file(&path, reason))?;
        let tables =
            validate_meta(id, &data).map_err(|reason| Error::corrupted_file(&path, reason))?;
        Ok(Some(StoredSnapshot { directory: directory.to_path_buf(), side, id, data, tables }))
    }

    /// Reads a snapshot's file list. A missing list counts as corruption.
    pub(super) fn open(directory: &Path, side: Side, id: SnapshotId) -> Result<StoredSnapshot> {
        StoredSnapshot::find(directory, side, id)?
            .ok_or_else(|| Error::corrupted_file(&meta_path(directory, side, id), "it is missing"))
    }

    /// Returns the snapshot if it is complete, matches `region` and passes verification. Otherwise removes its files so
    /// that it can be recreated.
    pub(super) fn find_valid(
        directory: &Path,
        side: Side,
        id: SnapshotId,
        region: &metapb::Region,
    ) -> Result<Option<StoredSnapshot>> {
        let verified = match StoredSnapshot::find(directory, side, id) {
            Ok(Some(stored)) if stored.data.region.as_ref() != Some(region) => Ok(None),
            Ok(Some(stored)) => stored.verify().map(|()| Some(stored)),
            other => other,
        };

        match verified {
            Ok(Some(stored)) => Ok(Some(stored)),
            Ok(None) | Err(Error::Corrupted { .. }) => {
                remove(directory, side, id)?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Compares the tables with the list. Continuations could take minutes, so each is verified only when it is used.
    pub(super) fn verify(&self) -> Result<()> {
        for table in self.tables.iter().filter(|table| !table.is_continuation()) {
            self.verify_table(table)?;
        }
        Ok(())
    }

    /// Reads one table, and compares its size and checksum with the list.
    pub(super) fn verify_table(&self, table: &TableMeta) -> Result<()> {
        let path = self.path(table);
        let FileDigest { size, checksum } = disk::size_and_checksum(&path)?;
        table.verify(size, checksum).map_err(|reason| Error::corrupted_file(&path, reason))
    }

    pub(super) fn path(&self, table: &TableMeta) -> PathBuf {
        table_path(&self.directory, self.side, self.id, table.family, table.number)
    }

    pub(super) fn meta_path(&self) -> PathBuf {
        meta_path(&self.directory, self.side, self.id)
    }
}

/// Completes a snapshot whose tables have their final names: syncs the directory, then writes the list.
pub(super) fn complete(
    directory: &Path,
    side: Side,
    id: SnapshotId,
    data: &RaftSnapshotData,
) -> Result<()> {
    // Otherwise the list could survive a power loss that undoes a table's rename.
    disk::sync_directory(directory)?;

    let path = meta_path(directory, side, id);
    let mut file = disk::create_temporary(&path)?;
    disk::append(&path, &mut file, &encode_meta(data))?;
    disk::sync(&path, &file)?;
    disk::rename_to_final(&path)?;
    disk::sync_directory(directory)
}

/// Removes all files of a snapshot, finished or not. The list goes first, so that a crash midway cannot leave a
/// snapshot that looks complete.
pub(super) fn remove(directory: &Path, side: Side, id: SnapshotId) -> Result<()> {
    remove_up_to(directory, side, id, usize::MAX)?;
    Ok(())
}

/// Removes a snapshot's file list, and then at most `tables_max` of its tables. Returns whether no table remains.
pub(super) fn remove_up_to(
    directory: &Path,
    side: Side,
    id: SnapshotId,
    tables_max: usize,
) -> Result<bool> {
    let list_path = meta_path(directory, side, id);
    disk::remove(&list_path)?;
    disk::remove(&temporary_path(&list_path))?;

    let mut tables = list_files(directory)?.into_iter().filter(|(_, owner)| *owner == (id, side));
    for (name, _) in tables.by_ref().take(tables_max) {
        disk::remove(&directory.join(name))?;
    }
    Ok(tables.next().is_none())
}

/// Lists the snapshot files in a directory by name, each with its snapshot. Ignores other files.
pub(super) fn list_files(directory: &Path) -> Result<BTreeMap<String, (SnapshotId, Side)>> {
    let to_error = |error| disk::io_error(directory, error);
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).map_err(to_error)? {
        let name = entry.map_err(to_error)?.file_name().to_string_lossy().into_owned();
        if let Some(owner) = parse_file_name(&name) {
            files.insert(name, owner);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ID: SnapshotId = SnapshotId { region_id: 7, term: 6, index: 120 };

    fn good() -> RaftSnapshotData {
        let region = metapb::Region { id: 7, ..metapb::Region::default() };
        let mut tables: Vec<TableMeta> = ColumnFamily::DATA
            .map(|family| TableMeta { family, number: 1, size: 10, checksum: 5 })
            .to_vec();
        tables.push(TableMeta { family: ColumnFamily::Raw, number: 2, size: 3, checksum: 4 });
        build_meta(&region, &tables)
    }

    #[test]
    fn snapshot_file_names_never_change() {
        let name = |path: PathBuf| path.to_str().expect("UTF-8").to_string();
        let table =
            |side, family, number| name(table_path(Path::new(""), side, ID, family, number));
        assert_eq!(table(Side::Sender, ColumnFamily::Write, 1), "gen_7_6_120_write.sst");
        assert_eq!(table(Side::Receiver, ColumnFamily::Raw, 3), "rev_7_6_120_raw_3.sst");
        assert_eq!(name(meta_path(Path::new(""), Side::Receiver, ID)), "rev_7_6_120.meta");
    }

    #[test]
    fn snapshot_file_names_are_parsed_and_foreign_names_are_not() {
        let ours = [
            "gen_7_6_120_default.sst",
            "gen_7_6_120_raw_2.sst",
            "gen_7_6_120_raw_2.sst.tmp",
            "gen_7_6_120_lock.sst.ingest",
            "gen_7_6_120.meta",
            "gen_7_6_120.meta.tmp",
        ];

        for name in ours {
            assert_eq!(parse_file_name(name), Some((ID, Side::Sender)), "{name}");
            let received = name.replacen("gen", "rev", 1);
            assert_eq!(parse_file_name(&received), Some((ID, Side::Receiver)), "{received}");
        }

        let strangers = [
            "",
            "gen",
            "gen_7_6",
            "gen_7_6_120",
            "gen_7_6_120_raft.sst",
            "gen_7_6_120_raw_1.sst",
            "gen_7_6_120_raw_02.sst",
            "gen_7_6_120_raw_0.sst",
            "gen_7_6_120_write_2.sst",
            "gen_7_6_0120.meta",
            "gen_7_6_120_raw.sst.old",
            "gen_7_+6_120.meta",
            "gen_7_6_120_raw_2_3.sst",
            "old_7_6_120.meta",
            "gen_7_6_99999999999999999999.meta",
        ];
        for name in strangers {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }

    #[test]
    fn invalid_snapshot_metadata_is_refused_with_its_reason() {
        assert!(validate_meta(ID, &good()).is_ok());

        type Change = fn(&mut RaftSnapshotData);
        let changes: [(Change, InvalidSnapshot); 10] = [
            (|data| data.version = 1, InvalidSnapshot::Version { found: 1, supported: VERSION }),
            (|data| data.region = None, InvalidSnapshot::Region { found: None, expected: 7 }),
            (
                |data| data.region.get_or_insert_default().id = 8,
                InvalidSnapshot::Region { found: Some(8), expected: 7 },
            ),
            (|data| data.meta = None, InvalidSnapshot::TotalSize { found: 0, expected: 43 }),
            (|data| data.file_size += 1, InvalidSnapshot::TotalSize { found: 43, expected: 44 }),
            (
                |data| files(data)[2].cf = "raft".to_string(),
                InvalidSnapshot::UnknownPart("raft".into()),
            ),
            (|data| files(data).swap(0, 1), InvalidSnapshot::Unsorted),
            (|data| files(data)[4].cf = "raw".to_string(), InvalidSnapshot::Unsorted),
            (|data| files(data)[4].size = 0, InvalidSnapshot::EmptyPart("raw_2".into())),
            (|data| files(data)[4].size = u64::MAX, InvalidSnapshot::SizeOverflow),
        ];

        for (change, reason) in changes {
            let mut data = good();
            change(&mut data);
            assert_eq!(validate_meta(ID, &data), Err(reason));
        }

        let mut data = good();
        data.file_size -= files(&mut data).remove(1).size;
        assert_eq!(validate_meta(ID, &data).expect("a part may hold nothing").len(), 4);
    }

    fn files(data: &mut RaftSnapshotData) -> &mut Vec<SnapshotCfFile> {
        &mut data.meta.get_or_insert_default().cf_files
    }

    #[test]
    fn any_flipped_bit_or_truncation_of_snapshot_metadata_is_detected() {
        let bytes = encode_meta(&good());
        assert_eq!(decode_meta(&bytes), Ok(good()));
        for offset in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[offset] ^= 1 << (offset % 8);
            assert!(decode_meta(&bad).is_err(), "byte {offset} changed");
            assert!(decode_meta(&bytes[..offset]).is_err(), "cut at {offset}");
        }
    }

    proptest! {
        #[test]
        fn a_file_name_yields_its_snapshot_id(region_id: u64, term: u64, index: u64, number in 1..2_000_usize) {
            let id = SnapshotId { region_id, term, index };
            for side in [Side::Sender, Side::Receiver] {
                let path = table_path(Path::new("d"), side, id, ColumnFamily::Raw, number);
                let name = path.file_name().and_then(|name| name.to_str()).expect("a name");
                prop_assert_eq!(parse_file_name(name), Some((id, side)));
            }
        }

        #[test]
        fn validating_arbitrary_snapshot_metadata_never_panics(bytes: Vec<u8>) {
            if let Ok(data) = RaftSnapshotData::decode(&bytes[..]) {
                let _ = validate_meta(ID, &data);
            }
            let _ = decode_meta(&bytes);
        }
    }
}
