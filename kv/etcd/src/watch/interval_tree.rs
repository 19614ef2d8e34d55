//! An interval tree, with which `group` finds the watched ranges that contain a key. It is a treap: random priorities
//! keep it balanced.

use std::cmp::Ordering;

use bytes::Bytes;
use skerry_raftstore::engine::KeyRange;

/// A set of key ranges with ids, ordered by the start of the range and then by the id.
pub(super) struct IntervalTree<T>(Option<Box<Node<T>>>);

struct Node<T> {
    range: KeyRange,
    id: T,
    /// No child has a higher priority than its parent.
    priority: u64,
    /// The greatest range end in this subtree. Empty if one of the ranges is unbounded.
    end_max: Bytes,
    left: IntervalTree<T>,
    right: IntervalTree<T>,
}

impl<T: Copy + Ord> IntervalTree<T> {
    pub(super) const EMPTY: IntervalTree<T> = IntervalTree(None);

    /// Adds a range. `priority` must be random for the tree to stay balanced.
    pub(super) fn insert(&mut self, range: KeyRange, id: T, priority: u64) {
        let (before, after) = self.take().split((&range.start, id));
        let node = Box::new(Node {
            range,
            id,
            priority,
            end_max: Bytes::new(),
            left: IntervalTree::EMPTY,
            right: IntervalTree::EMPTY,
        });
        *self = before.join(IntervalTree::from_node(node)).join(after);
    }

    pub(super) fn remove(&mut self, range: &KeyRange, id: T) {
        let (before, after) = self.take().split((&range.start, id));
        *self = before.join(after);
    }

    /// Visits the id of each range that contains `key`.
    pub(super) fn find(&self, key: &Bytes, visit: &mut impl FnMut(T)) {
        let Some(node) = &self.0 else { return };
        let may_contain_key = node.end_max.is_empty() || *key < node.end_max;
        if !may_contain_key {
            return;
        }

        node.left.find(key, visit);
        if node.range.contains(key) {
            visit(node.id);
        } else if *key < node.range.start {
            // All ranges in the right subtree start after the key too.
            return;
        }
        node.right.find(key, visit);
    }

    fn take(&mut self) -> IntervalTree<T> {
        IntervalTree(self.0.take())
    }

    /// Recomputes `end_max` of a node whose children have changed, and returns the node as a tree.
    fn from_node(mut node: Box<Node<T>>) -> IntervalTree<T> {
        let ends = node.left.0.iter().chain(&node.right.0).map(|child| &child.end_max);
        let last = ends.chain([&node.range.end]).max_by_key(|end| (end.is_empty(), *end));
        node.end_max = last.expect("the node's own range has an end").clone();
        IntervalTree(Some(node))
    }

    /// Returns the nodes before and after `at`, and drops one that is exactly there.
    fn split(self, at: (&Bytes, T)) -> (IntervalTree<T>, IntervalTree<T>) {
        let Some(mut node) = self.0 else { return (IntervalTree::EMPTY, IntervalTree::EMPTY) };
        match (&node.range.start, node.id).cmp(&at) {
            Ordering::Equal => (node.left, node.right),
            Ordering::Less => {
                let (before, after) = node.right.take().split(at);
                node.right = before;
                (IntervalTree::from_node(node), after)
            }
            Ordering::Greater => {
                let (before, after) = node.left.take().split(at);
                node.left = after;
                (before, IntervalTree::from_node(node))
            }
        }
    }

    /// Merges two trees. All nodes of `self` must sort before those of `after`.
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
