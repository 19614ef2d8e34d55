//! Top-N selection: keeps the pairs that come first in a query's sort order, while a scan delivers pairs in key order.

use super::query::{Pair, RangeQuery};

/// The first pairs in a query's order among those that were pushed so far.
pub(super) struct SortWindow {
    /// The selected pairs. They are in the query's order only after [`SortWindow::trim`].
    pub(super) pairs: Vec<Pair>,
    pub(super) memory_bytes: usize,
    count_max: usize,
    /// The first pair that was dropped. A later one must be dropped even if it fits, or the window would have a gap.
    cutoff: Option<Pair>,
}

impl SortWindow {
    pub(super) fn new(count_max: usize) -> SortWindow {
        SortWindow { pairs: Vec::new(), memory_bytes: 0, count_max, cutoff: None }
    }

    /// Offers a pair. The window grows to twice `count_max` before it is trimmed, so that it is seldom sorted.
    pub(super) fn push(&mut self, query: &RangeQuery, pair: Pair) {
        if self.cutoff.as_ref().is_some_and(|cutoff| query.compare(&pair, cutoff).is_gt()) {
            return;
        }

        self.memory_bytes += query.memory_bytes(&pair.key, &pair.entry.version);
        self.pairs.push(pair);
        if self.pairs.len() / 2 > self.count_max {
            self.trim(query, usize::MAX);
        }
    }

    /// Sorts the pairs, and drops those beyond the count or beyond `bytes_max`. The first one always stays.
    pub(super) fn trim(&mut self, query: &RangeQuery, bytes_max: usize) {
        if query.is_sorted() {
            self.pairs.sort_by(|one, other| query.compare(one, other));
        }

        while self.pairs.len() > 1
            && (self.pairs.len() > self.count_max || self.memory_bytes > bytes_max)
            && let Some(last) = self.pairs.pop()
        {
            self.memory_bytes -= query.memory_bytes(&last.key, &last.entry.version);
            self.cutoff = Some(last);
        }
    }
}
