//! Writes a bbolt database from sorted records. Children precede their parents, so only one unfinished node of each
//! level is in memory.

use std::collections::BTreeMap;
use std::mem::take;

use super::{
    BRANCH, ELEMENT_BYTES, FORMAT_VERSION, HEADER_BYTES, LEAF, MAGIC, META, META_PAGES,
    meta_checksum,
};

const PAGE_BYTES: usize = 4_096;
/// The size of a full leaf. With a single page, values of a few KiB would leave up to half of the file unused.
const LEAF_BYTES: usize = 8 * PAGE_BYTES;
/// With the keys of etcd's revisions, a branch with this many children fills one page.
const BRANCH_CHILDREN: usize = 118;
/// bbolt panics when it rebalances a branch that has fewer children.
const BRANCH_CHILDREN_MIN: usize = 2;
/// Marks a leaf element whose value is a bucket.
const BUCKET_FLAG: u32 = 1;
/// Tells bbolt to find the free pages by itself, as it does in etcd's own files.
const NO_FREE_LIST: u64 = u64::MAX;

/// A node that has been written, and whose parent has not.
struct Child {
    first_key: Vec<u8>,
    page_id: u64,
}

/// Produces the pages that follow the meta pages, one bucket after the other.
#[derive(Default)]
pub(crate) struct DatabaseWriter {
    /// The finished pages, which the caller may take at any time.
    pub(crate) output: Vec<u8>,
    written_pages: u64,
    /// The keys and values of the unfinished leaf.
    leaf: Vec<(Vec<u8>, Vec<u8>)>,
    leaf_bytes: usize,
    /// The children of the unfinished branches, lowest level first.
    branches: Vec<Vec<Child>>,
    bucket_roots: BTreeMap<&'static str, u64>,
}

impl DatabaseWriter {
    /// Adds a record to the current bucket. Keys must ascend.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        let bytes = ELEMENT_BYTES + key.len() + value.len();
        if !self.leaf.is_empty() && HEADER_BYTES + self.leaf_bytes + bytes > LEAF_BYTES {
            let leaf = self.write_leaf(0);
            self.add_child(0, leaf);
        }

        self.leaf_bytes += bytes;
        self.leaf.push((key, value));
    }

    /// Makes a bucket of the records that were added since the previous bucket.
    pub(crate) fn finish_bucket(&mut self, name: &'static str) {
        let mut node = self.write_leaf(0);
        // Close the unfinished branch of each level. Each becomes the last child of the next, and the top is the root.
        for mut children in take(&mut self.branches) {
            children.push(node);
            node = self.write_branch(&children);
        }
        self.bucket_roots.insert(name, node.page_id);
    }

    /// Writes the list of buckets. Returns the meta pages, with which the file must begin.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        for (name, root) in take(&mut self.bucket_roots) {
            self.leaf.push((name.into(), [root, 0].map(u64::to_le_bytes).concat()));
        }
        let root = self.write_leaf(BUCKET_FLAG).page_id;
        let page_count = META_PAGES + self.written_pages;

        let mut pages = Vec::new();
        for page_id in 0..META_PAGES {
            let format = [MAGIC, FORMAT_VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes);
            // bbolt writes even transactions to page 0 and odd ones to page 1.
            let transaction = page_id;
            let content = [root, 0, NO_FREE_LIST, page_count, transaction].map(u64::to_le_bytes);
            let fields = [format.as_flattened(), content.as_flattened()].concat();
            let checksum = meta_checksum(&fields).to_le_bytes();
            append_node(&mut pages, page_id, META, 0, &[&fields, &checksum]);
        }
        pages
    }

    /// Returns the size of the database so far, including its meta pages.
    pub(crate) fn database_bytes(&self) -> u64 {
        (META_PAGES + self.written_pages) * PAGE_BYTES as u64
    }

    fn add_child(&mut self, level: usize, child: Child) {
        if level == self.branches.len() {
            self.branches.push(Vec::new());
        }
        let children = &mut self.branches[level];
        children.push(child);

        // Some children stay behind, because the next branch may be the last of its level.
        if children.len() == BRANCH_CHILDREN + BRANCH_CHILDREN_MIN {
            let full: Vec<_> = children.drain(..BRANCH_CHILDREN).collect();
            let branch = self.write_branch(&full);
            self.add_child(level + 1, branch);
        }
    }

    fn write_leaf(&mut self, flags: u32) -> Child {
        let records = take(&mut self.leaf);
        self.leaf_bytes = 0;

        let mut table = Vec::new();
        let mut key_start = records.len() * ELEMENT_BYTES;
        for (key, value) in &records {
            // An offset counts from its own element, which begins at the current end of the table.
            let offset = (key_start - table.len()) as u32;
            for field in [flags, offset, key.len() as u32, value.len() as u32] {
                table.extend(field.to_le_bytes());
            }
            key_start += key.len() + value.len();
        }

        let mut parts = vec![&table[..]];
        parts.extend(records.iter().flat_map(|(key, value)| [&key[..], &value[..]]));
        let first_key = records.first().map(|(key, _)| key.clone()).unwrap_or_default();
        Child { first_key, page_id: self.write_node(LEAF, records.len(), &parts) }
    }

    fn write_branch(&mut self, children: &[Child]) -> Child {
        assert!(children.len() >= BRANCH_CHILDREN_MIN, "bbolt could not rebalance this branch");

        let mut table = Vec::new();
        let mut keys = Vec::new();
        for child in children {
            let offset = children.len() * ELEMENT_BYTES + keys.len() - table.len();
            table.extend((offset as u32).to_le_bytes());
            table.extend((child.first_key.len() as u32).to_le_bytes());
            table.extend(child.page_id.to_le_bytes());
            keys.extend_from_slice(&child.first_key);
        }

        let page_id = self.write_node(BRANCH, children.len(), &[&table, &keys]);
        Child { first_key: children[0].first_key.clone(), page_id }
    }

    /// Writes a node to the next free pages, and returns the id of the first.
    fn write_node(&mut self, kind: u16, element_count: usize, parts: &[&[u8]]) -> u64 {
        let page_id = META_PAGES + self.written_pages;
        self.written_pages += append_node(&mut self.output, page_id, kind, element_count, parts);
        page_id
    }
}

/// Appends a header and `parts`, padded to whole pages. Returns the number of pages.
fn append_node(
    output: &mut Vec<u8>,
    page_id: u64,
    kind: u16,
    element_count: usize,
    parts: &[&[u8]],
) -> u64 {
    let content_bytes: usize = parts.iter().map(|part| part.len()).sum();
    let pages = (HEADER_BYTES + content_bytes).div_ceil(PAGE_BYTES);
    let end = output.len() + pages * PAGE_BYTES;
    output.reserve(pages * PAGE_BYTES);

    output.extend(page_id.to_le_bytes());
    output.extend(kind.to_le_bytes());
    output.extend((element_count as u16).to_le_bytes());
    output.extend((pages as u32 - 1).to_le_bytes());
    for part in parts {
        output.extend_from_slice(part);
    }
    output.resize(end, 0);
    pages as u64
}
