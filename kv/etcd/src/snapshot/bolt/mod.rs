//! The file format of bbolt, etcd's storage engine, as far as snapshot files need it.
//!
//! A database is an array of pages. The first two are *meta pages*, of which the newer names the root of a B+tree. That
//! tree maps the name of each *bucket* to the root of the bucket's own tree. A node of a tree takes one or more
//! consecutive pages: a header, a table of elements, and then their keys and values. Numbers are little-endian.
//!
//! | structure | fields, with their sizes in bytes |
//! | --- | --- |
//! | header | page id 8, kind 2, element count 2, further pages 4 |
//! | leaf element | flags 4, offset of the key from the element 4, key length 4, value length 4 |
//! | branch element | offset of the key from the element 4, key length 4, child's page id 8 |
//! | bucket | root's page id 8, sequence 8; if the page id is 0, the bucket's only leaf follows |
//! | meta | magic 4, version 4, page size 4, flags 4, bucket 16, free list 8, page count 8, transaction 8, checksum 8 |

mod read;
mod write;

pub(super) use self::read::{Cursor, Database, Record};
pub(super) use self::write::DatabaseWriter;

const MAGIC: u32 = 0xED0C_DAED;
const FORMAT_VERSION: u32 = 2;

const META_PAGES: u64 = 2;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;

// The kinds of pages.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;

/// Returns the checksum of a meta page's fields, which is their 64-bit FNV-1a hash.
fn meta_checksum(fields: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xCBF2_9CE4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01B3;
    fields.iter().fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(PRIME))
}
