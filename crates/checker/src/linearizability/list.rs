//! A linked list of the invocations and returns of the operations that the search has not placed
//! yet. Placing an operation removes its two events from the list, and backtracking restores them.
//! Both take constant time.

use super::compiled::Item;

pub(super) const HEAD: usize = 0;
pub(super) const END: usize = 1;

/// A doubly linked list of the invocations and returns of all unplaced operations with known
/// outcomes.
pub(super) struct List {
    pub(super) next: Vec<usize>,
    previous: Vec<usize>,
    /// The list nodes of each item: `invocation` holds the node of its invocation, and `response`
    /// the node of its return.
    pub(super) invocation: Vec<usize>,
    response: Vec<usize>,
    nodes: Vec<Node>,
}

#[derive(Clone, Copy)]
enum Node {
    Bound,
    Invoked { place: usize },
    Returned { at: u64 },
}

impl List {
    pub(super) fn new(items: &[Item], known: &[usize]) -> Self {
        let mut events: Vec<(u64, usize, bool)> = Vec::with_capacity(known.len() * 2);
        for (place, item) in known.iter().enumerate() {
            let item = &items[*item];
            events.push((item.invoked, place, true));
            events.extend(item.returned.map(|at| (at, place, false)));
        }
        events.sort_unstable();
        let mut list = List {
            next: vec![END, END],
            previous: vec![HEAD, HEAD],
            invocation: vec![HEAD; known.len()],
            response: vec![HEAD; known.len()],
            nodes: vec![Node::Bound, Node::Bound],
        };
        for (at, place, invoked) in events {
            let node = list.nodes.len();
            if invoked {
                list.nodes.push(Node::Invoked { place });
                list.invocation[place] = node;
            } else {
                list.nodes.push(Node::Returned { at });
                list.response[place] = node;
            }
            let last = list.previous[END];
            list.next.push(END);
            list.previous.push(last);
            list.next[last] = node;
            list.previous[END] = node;
        }
        list
    }

    pub(super) fn invoked_at(&self, node: usize) -> Option<usize> {
        match self.nodes[node] {
            Node::Invoked { place } => Some(place),
            Node::Returned { .. } | Node::Bound => None,
        }
    }

    /// Returns the position of the first return in the list.
    pub(super) fn first_return(&self) -> u64 {
        let mut node = self.next[HEAD];
        while node != END {
            if let Node::Returned { at } = self.nodes[node] {
                return at;
            }
            node = self.next[node];
        }
        u64::MAX
    }

    pub(super) fn unlink(&mut self, place: usize) {
        for node in [self.invocation[place], self.response[place]] {
            let (before, after) = (self.previous[node], self.next[node]);
            self.next[before] = after;
            self.previous[after] = before;
        }
    }

    /// Undoes the latest `unlink`.
    pub(super) fn relink(&mut self, place: usize) {
        for node in [self.response[place], self.invocation[place]] {
            let (before, after) = (self.previous[node], self.next[node]);
            assert_eq!(self.next[before], after, "nodes are linked out of order");
            self.next[before] = node;
            self.previous[after] = node;
        }
    }
}
