//! Reads the buckets of a bbolt database in key order, one leaf at a time.
//!
//! **Invariant.** Whatever the file contains, a cursor reads no more bytes than the file has, and never panics. Checked
//! by `a_damaged_file_is_refused_or_loads_without_a_panic`, and by a fuzzer.

use std::collections::VecDeque;
use std::io::{Read, Seek, SeekFrom};
use std::ops::RangeInclusive;

use bytes::Buf as _;

use super::{BRANCH, ELEMENT_BYTES, FORMAT_VERSION, HEADER_BYTES, LEAF, MAGIC, meta_checksum};
use crate::snapshot::error::{Result, SnapshotError};

/// A database has the page size of the machine that created it.
const PAGE_SIZES: RangeInclusive<u64> = 512..=1 << 20;
/// The size of a meta page's fields, including the checksum.
const META_BYTES: usize = 64;
/// bbolt splits a large leaf once it has five records, so this allows for values far beyond etcd's limits.
const NODE_BYTES_MAX: u64 = 256 << 20;
/// Limits the children of all branches on one path. A real tree has a few thousand at most.
const UNVISITED_PAGES_MAX: usize = 1 << 20;

pub(crate) struct Record {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

/// An open database whose meta pages are valid.
pub(crate) struct Database<F> {
    file: F,
    meta: Meta,
}

/// A position in a bucket.
#[derive(Default)]
pub(crate) struct Cursor {
    /// The roots of the subtrees that are still to be read, with the next one last.
    unvisited: Vec<u64>,
    /// The rest of the current leaf.
    records: VecDeque<Record>,
    /// The last key of the current leaf. bbolt has no empty keys.
    last_key: Vec<u8>,
    visited_pages: u64,
}

impl<F: Read + Seek> Database<F> {
    pub(crate) fn open(mut file: F) -> Result<Database<F>> {
        let actual = file.seek(SeekFrom::End(0))?;
        let check_size = |meta: &Meta| {
            let expected = meta.page_count.saturating_mul(meta.page_bytes);
            if actual < expected {
                Err(SnapshotError::Truncated { actual, expected })
            } else {
                Ok(())
            }
        };
        if actual < (HEADER_BYTES + META_BYTES) as u64 {
            return Err(SnapshotError::NotASnapshot);
        }

        let fields = read_at(&mut file, HEADER_BYTES as u64, META_BYTES)?;
        if !fields.starts_with(&MAGIC.to_le_bytes()) {
            return Err(SnapshotError::NotASnapshot);
        }
        let first = Meta::parse(&fields).ok_or(SnapshotError::InvalidPage(0))?;
        check_size(&first)?;

        // bbolt ignores one invalid meta page. Here that could silently drop the last transaction.
        let fields = read_at(&mut file, first.page_bytes + HEADER_BYTES as u64, META_BYTES)?;
        let second = Meta::parse(&fields).ok_or(SnapshotError::InvalidPage(1))?;
        check_size(&second)?;

        let meta = if second.transaction > first.transaction { second } else { first };
        Ok(Database { file, meta })
    }

    /// Returns a cursor at the start of a bucket.
    pub(crate) fn bucket(&mut self, name: &'static str) -> Result<Cursor> {
        let mut buckets = Cursor::at_root(self.meta.root);
        while let Some(Record { key, value }) = self.next_record(&mut buckets)? {
            if key == name.as_bytes() {
                let cursor = Cursor::in_bucket(&value);
                return cursor.ok_or(SnapshotError::InvalidPage(self.meta.root));
            }
        }
        Err(SnapshotError::MissingBucket(name))
    }

    pub(crate) fn next_record(&mut self, cursor: &mut Cursor) -> Result<Option<Record>> {
        while cursor.records.is_empty()
            && let Some(page_id) = cursor.unvisited.pop()
        {
            let node = self.read_node(page_id)?;

            // A tree has each page only once, so this ends any cycle.
            cursor.visited_pages += node.len() as u64 / self.meta.page_bytes;
            if cursor.visited_pages > self.meta.page_count {
                return Err(SnapshotError::InvalidPage(page_id));
            }
            cursor.enter(&node).ok_or(SnapshotError::InvalidPage(page_id))?;
        }
        Ok(cursor.records.pop_front())
    }

    fn read_node(&mut self, page_id: u64) -> Result<Vec<u8>> {
        let Meta { page_bytes, page_count, .. } = self.meta;
        if page_id >= page_count {
            return Err(SnapshotError::InvalidPage(page_id));
        }

        let mut node = read_at(&mut self.file, page_id * page_bytes, page_bytes as usize)?;
        // The size comes from the file, so it is checked before that much memory is allocated.
        let header = Header::parse(&mut &node[..]).filter(|header| {
            header.page_id == page_id
                && header.pages <= page_count - page_id
                && header.pages * page_bytes <= NODE_BYTES_MAX
        });
        let header = header.ok_or(SnapshotError::InvalidPage(page_id))?;

        node.resize((header.pages * page_bytes) as usize, 0);
        self.file.read_exact(&mut node[page_bytes as usize..])?;
        Ok(node)
    }
}

impl Cursor {
    fn at_root(page_id: u64) -> Cursor {
        Cursor { unvisited: vec![page_id], ..Cursor::default() }
    }

    /// Opens the bucket that a value of the root tree describes. Returns `None` if it is invalid.
    fn in_bucket(value: &[u8]) -> Option<Cursor> {
        let mut fields = value;
        let root = fields.try_get_u64_le().ok()?;
        let _sequence = fields.try_get_u64_le().ok()?;
        if root != 0 {
            return Some(Cursor::at_root(root));
        }

        let mut cursor = Cursor::default();
        cursor.enter(fields)?;
        Some(cursor)
    }

    /// Queues the children or the records of a node. Returns `None` if it is invalid.
    fn enter(&mut self, node: &[u8]) -> Option<()> {
        let mut fields = node;
        let header = Header::parse(&mut fields)?;
        let table = fields.split_off(..usize::from(header.element_count) * ELEMENT_BYTES)?;
        match header.kind {
            BRANCH if !table.is_empty() => self.enter_branch(table),
            LEAF => self.enter_leaf(table, fields),
            _ => None,
        }
    }

    fn enter_branch(&mut self, table: &[u8]) -> Option<()> {
        // `unvisited` is a stack, so the first child goes on top. A child's page id is the last field of its element.
        for element in table.chunks(ELEMENT_BYTES).rev() {
            self.unvisited.push(u64::from_le_bytes(*element.last_chunk()?));
        }
        (self.unvisited.len() <= UNVISITED_PAGES_MAX).then_some(())
    }

    /// bbolt leaves no gaps between records. Insisting on that rules out records that overlap.
    fn enter_leaf(&mut self, table: &[u8], mut data: &[u8]) -> Option<()> {
        let mut key_start = table.len();
        for (index, mut element) in table.chunks(ELEMENT_BYTES).enumerate() {
            let _flags = element.try_get_u32_le().ok()?;
            let offset = element.try_get_u32_le().ok()? as usize;
            let key = data.split_off(..element.try_get_u32_le().ok()? as usize)?;
            let value = data.split_off(..element.try_get_u32_le().ok()? as usize)?;
            if offset != key_start - index * ELEMENT_BYTES || key <= &self.last_key[..] {
                return None;
            }

            key_start += key.len() + value.len();
            key.clone_into(&mut self.last_key);
            self.records.push_back(Record { key: key.to_vec(), value: value.to_vec() });
        }
        Some(())
    }
}

struct Meta {
    page_bytes: u64,
    root: u64,
    page_count: u64,
    transaction: u64,
}

impl Meta {
    fn parse(bytes: &[u8]) -> Option<Meta> {
        let (covered, checksum) = bytes.split_last_chunk()?;
        let mut fields = covered;
        let magic = fields.try_get_u32_le().ok()?;
        let version = fields.try_get_u32_le().ok()?;
        let page_bytes = u64::from(fields.try_get_u32_le().ok()?);
        let _flags = fields.try_get_u32_le().ok()?;
        let root = fields.try_get_u64_le().ok()?;
        let _sequence = fields.try_get_u64_le().ok()?;
        let _free_list = fields.try_get_u64_le().ok()?;
        let page_count = fields.try_get_u64_le().ok()?;
        let transaction = fields.try_get_u64_le().ok()?;

        let is_valid = magic == MAGIC
            && version == FORMAT_VERSION
            && PAGE_SIZES.contains(&page_bytes)
            && u64::from_le_bytes(*checksum) == meta_checksum(covered);
        is_valid.then_some(Meta { page_bytes, root, page_count, transaction })
    }
}

struct Header {
    page_id: u64,
    kind: u16,
    element_count: u16,
    /// The number of pages that the node takes.
    pages: u64,
}

impl Header {
    fn parse(fields: &mut &[u8]) -> Option<Header> {
        Some(Header {
            page_id: fields.try_get_u64_le().ok()?,
            kind: fields.try_get_u16_le().ok()?,
            element_count: fields.try_get_u16_le().ok()?,
            pages: 1 + u64::from(fields.try_get_u32_le().ok()?),
        })
    }
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, length: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut bytes)?;
    Ok(bytes)
}
