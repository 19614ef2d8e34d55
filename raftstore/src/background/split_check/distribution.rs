//! The distribution of data in one map: the cumulative size at selected keys, called marks.
//!
//! A scan marks every key at first. When there are too many marks, they are thinned to an even spacing in bytes. So
//! memory is bounded, and every offset is near a mark whatever the sizes of the pairs.

use bytes::Bytes;

use super::{FamilyRange, pair_size};
use crate::Result;
use crate::engine::View;
use crate::region::size::RegionSize;

/// Above this many marks, they are thinned to half as many.
const POINTS_MAX: usize = 1024;

/// A map's marks and total size.
#[derive(Default)]
pub(super) struct SizeDistribution {
    /// In the order of their keys.
    points: Vec<SizePoint>,
    total: RegionSize,
    /// The minimum bytes between two marks.
    spacing: u64,
}

pub(super) struct SizePoint {
    /// A data key, which may not exist.
    pub(super) key: Bytes,
    /// The amount of data before the key.
    pub(super) size_before: RegionSize,
}

impl SizeDistribution {
    /// Builds an exact outline by scanning the whole map.
    pub(super) fn from_scan(view: &dyn View, map: &FamilyRange) -> Result<SizeDistribution> {
        let mut outline = SizeDistribution::default();
        let mut cursor = view.uncached_cursor(map.family, &map.range)?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid {
            outline.add(cursor.key(), pair_size(map.family, cursor.as_ref()));
            is_valid = cursor.next()?;
        }
        Ok(outline)
    }

    /// Adds the data from `key` up to the next key added. Keys must ascend.
    pub(super) fn add(&mut self, key: &[u8], region_size: RegionSize) {
        let last = self.points.last().map(|mark| mark.size_before.bytes);
        if last.is_none_or(|last| self.total.bytes - last >= self.spacing) {
            let key = Bytes::copy_from_slice(key);
            self.points.push(SizePoint { key, size_before: self.total });
        }
        self.total += region_size;
        if self.points.len() > POINTS_MAX {
            self.downsample();
        }
    }

    /// In the order of their keys.
    pub(super) fn points(&self) -> &[SizePoint] {
        &self.points
    }

    pub(super) fn total(&self) -> RegionSize {
        self.total
    }

    fn downsample(&mut self) {
        let spacing = self.total.bytes / (POINTS_MAX as u64 / 2);
        let mut last = None;
        self.points.retain(|SizePoint { size_before, .. }| {
            let stays = last.is_none_or(|last| size_before.bytes - last >= spacing);
            if stays {
                last = Some(size_before.bytes);
            }
            stays
        });
        self.spacing = spacing;
    }
}
