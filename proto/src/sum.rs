//! The arithmetic of a backup's [`Sum`]: stores add up pairs, and the backup adds up pages.

use std::ops::AddAssign;

use crate::backuppb::Sum;

impl AddAssign for Sum {
    fn add_assign(&mut self, other: Sum) {
        self.pairs = self.pairs.wrapping_add(other.pairs);
        self.hash = self.hash.wrapping_add(other.hash);
    }
}
