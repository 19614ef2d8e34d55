//! The distribution of data in one map: the cumulative size at selected keys, called marks.
//!
//! A scan marks every key at first. When there are too many marks, they are thinned to an even spacing in bytes. So
//! memory is bounded, and every offset is near a mark whatever the sizes of the pairs.

use bytes::Bytes;

use super::{Map, region_size_of};
use crate::Result;
use crate::engine::View;
use crate::region::size::RegionSize;

/// Above this many marks, they are thinned to half as many.
const MARKS_MAX: usize = 1024;

/// A map's marks and total size.
#[derive(Default)]
pub(super) struct Outline {
    /// In the order of their keys.
    marks: Vec<Mark>,
    total: RegionSize,
    /// The minimum bytes between two marks.
    spacing: u64,
}

pub(super) struct Mark {
    /// A data key, which may not exist.
    pub(super) key: Bytes,
    /// The amount of data before the key.
    pub(super) before: RegionSize,
}

impl Outline {
    /// Builds an exact outline by scanning the whole map.
    pub(super) fn count(view: &dyn View, map: &Map) -> Result<Outline> {
        let mut outline = Outline::default();
        let mut cursor = view.cursor_once(map.family, &map.range)?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid {
            outline.add(cursor.key(), region_size_of(map.family, cursor.as_ref()));
            is_valid = cursor.next()?;
        }
        Ok(outline)
    }

    /// Adds the data from `key` up to the next key added. Keys must ascend.
    pub(super) fn add(&mut self, key: &[u8], region_size: RegionSize) {
        let last = self.marks.last().map(|mark| mark.before.bytes);
        if last.is_none_or(|last| self.total.bytes - last >= self.spacing) {
            let key = Bytes::copy_from_slice(key);
            self.marks.push(Mark { key, before: self.total });
        }
        self.total += region_size;
        if self.marks.len() > MARKS_MAX {
            self.thin_out();
        }
    }

    /// In the order of their keys.
    pub(super) fn marks(&self) -> &[Mark] {
        &self.marks
    }

    pub(super) fn total(&self) -> RegionSize {
        self.total
    }

    fn thin_out(&mut self) {
        let spacing = self.total.bytes / (MARKS_MAX as u64 / 2);
        let mut last = None;
        self.marks.retain(|Mark { before, .. }| {
            let stays = last.is_none_or(|last| before.bytes - last >= spacing);
            if stays {
                last = Some(before.bytes);
            }
            stays
        });
        self.spacing = spacing;
    }
}
