//! The distribution of data in one [`FamilyRange`]: the cumulative size at selected keys, called points.
//!
//! A scan starts with a point for every key. When there are too many points, they are thinned to an even spacing in
//! bytes. So memory is bounded, and every offset is near a point whatever the sizes of the pairs.

use bytes::Bytes;

use super::{FamilyRange, pair_size};
use crate::Result;
use crate::engine::View;
use crate::region::size::DataAmount;

/// When there are more points than this, they are thinned to half as many.
const POINTS_MAX: usize = 1024;

/// A range's points and total size.
#[derive(Default)]
pub(super) struct SizeDistribution {
    /// The points, sorted by key.
    pub(super) points: Vec<SizePoint>,
    pub(super) total: DataAmount,
    /// The minimum bytes between two points.
    spacing: u64,
}

/// A key and the cumulative size up to it.
pub(super) struct SizePoint {
    /// A data key, which may not exist.
    pub(super) key: Bytes,
    /// The amount of data before the key.
    pub(super) size_before: DataAmount,
}

impl SizeDistribution {
    /// Builds an exact distribution by scanning the whole range.
    pub(super) fn from_scan(
        view: &dyn View,
        family_range: &FamilyRange,
    ) -> Result<SizeDistribution> {
        let mut distribution = SizeDistribution::default();
        let mut cursor = view.uncached_cursor(family_range.family, &family_range.range)?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid {
            distribution.add(cursor.key(), pair_size(family_range.family, cursor.as_ref()));
            is_valid = cursor.next()?;
        }
        Ok(distribution)
    }

    /// Adds the data from `key` up to the next key added. Keys must ascend.
    pub(super) fn add(&mut self, key: &[u8], region_size: DataAmount) {
        let needs_point = self
            .points
            .last()
            .is_none_or(|last| self.total.bytes - last.size_before.bytes >= self.spacing);
        if needs_point {
            self.points
                .push(SizePoint { key: Bytes::copy_from_slice(key), size_before: self.total });
        }

        self.total += region_size;
        if self.points.len() > POINTS_MAX {
            self.downsample();
        }
    }

    /// Widens the spacing, and removes the points that are now too close to their predecessor.
    fn downsample(&mut self) {
        let spacing = self.total.bytes / (POINTS_MAX as u64 / 2);
        let mut last_offset = None;
        self.points.retain(|point| {
            let offset = point.size_before.bytes;
            let is_far_enough = last_offset.is_none_or(|last| offset - last >= spacing);
            if is_far_enough {
                last_offset = Some(offset);
            }
            is_far_enough
        });
        self.spacing = spacing;
    }
}
