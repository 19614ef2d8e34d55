//! Finds the ranges that contain a key, for `group`: an interval tree, balanced by random priorities (a treap).

use std::cmp::Ordering;

use bytes::Bytes;
use skerry_raftstore::engine::KeyRange;

/// Ordered by the start of the range, and then by the id.
pub(super) struct IntervalTree<T>(Option<Box<Node<T>>>);

struct Node<T> {
    range: KeyRange,
    id: T,
    /// At least that of its children.
    priority: u64,
    /// The last end in this subtree. Empty if one of its ranges has none.
    end_max: Bytes,
    left: IntervalTree<T>,
    right: IntervalTree<T>,
}

impl<T: Copy + Ord> IntervalTree<T> {
    pub(super) const EMPTY: IntervalTree<T> = IntervalTree(None);

    pub(super) fn insert(&mut self, range: KeyRange, id: T, priority: u64) {
        let (before, after) = self.take().split((&range.start, id));
        let end_max = Bytes::new();
        let left = IntervalTree::EMPTY;
        let right = IntervalTree::EMPTY;
        let node =
            IntervalTree::from_node(Box::new(Node { range, id, priority, end_max, left, right }));
        *self = before.join(node).join(after);
    }

    pub(super) fn remove(&mut self, range: &KeyRange, id: T) {
        let (before, after) = self.take().split((&range.start, id));
        *self = before.join(after);
    }

    /// Visits the id of each range that contains `key`.
    pub(super) fn find(&self, key: &Bytes, visit: &mut impl FnMut(T)) {
        let may_contain = |node: &&Node<T>| node.end_max.is_empty() || *key < node.end_max;
        let Some(node) = self.0.as_deref().filter(may_contain) else { return };
        node.left.find(key, visit);
        if node.range.contains(key) {
            visit(node.id);
        } else if *key < node.range.start {
            return;
        }
        node.right.find(key, visit);
    }

    fn take(&mut self) -> IntervalTree<T> {
        IntervalTree(self.0.take())
    }

    /// Returns the tree of a node whose children have changed.
    fn from_node(mut node: Box<Node<T>>) -> IntervalTree<T> {
        let ends = node.left.0.iter().chain(&node.right.0).map(|child| &child.end_max);
        let last = ends.chain([&node.range.end]).max_by_key(|end| (end.is_empty(), *end));
        node.end_max = last.expect("it has its own").clone();
        IntervalTree(Some(node))
    }

    /// Returns the nodes before and after `at`, and drops one that is exactly there.
    fn split(self, at: (&Bytes, T)) -> (IntervalTree<T>, IntervalTree<T>) {
        let Some(mut node) = self.0 else { return (IntervalTree::EMPTY, IntervalTree::EMPTY) };
        let other;
        match (&node.range.start, node.id).cmp(&at) {
            Ordering::Equal => (node.left, node.right),
            Ordering::Less => {
                (node.right, other) = node.right.take().split(at);
                (IntervalTree::from_node(node), other)
            }
            Ordering::Greater => {
                (other, node.left) = node.left.take().split(at);
                (other, IntervalTree::from_node(node))
            }
        }
    }

    fn join(self, after: IntervalTree<T>) -> IntervalTree<T> {
        match (self.0, after.0) {
            (None, only) | (only, None) => IntervalTree(only),
            (Some(mut first), Some(second)) if first.priority > second.priority => {
                first.right = first.right.take().join(IntervalTree(Some(second)));
                IntervalTree::from_node(first)
            }
            (first, Some(mut second)) => {
                second.left = IntervalTree(first).join(second.left.take());
                IntervalTree::from_node(second)
            }
        }
    }
}
