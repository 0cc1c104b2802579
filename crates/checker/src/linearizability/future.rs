//! Prunes the search. To do so, it tracks the values that the remaining reads must see, and the
//! operations that can write those values.
//!
//! An *item* is an operation that has been compiled for the search. A response *needs* a value if
//! the key must have held that value to produce the response. A *node* is one value of one key:
//! either a needed value, or a value that appends can extend to a needed value. A node's *readers*
//! are the items that need its value. Its *sources* are the items that set the value, and the
//! appends that produce the value from another node.
//!
//! This shortens the search in three ways:
//! * An item with an unknown outcome is omitted if no response needs the value that it writes. No
//!   read can tell whether such an item took effect.
//! * If a value was read and has only one source, that source must have taken effect before the
//!   first reader returned. This holds even if the source got no response.
//! * A step must not overwrite a value that a remaining reader needs, unless a remaining item can
//!   restore the value before that reader returns ([`Future::survives`]).
//!
//! Invariant: all three rules are logical consequences of the history, so they speed up the search
//! but never change its verdict.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::compiled::{ABSENT, Effect, Item, Need, ValueId, Values};

/// Maximum number of nodes. If a component has more, pruning is disabled for it.
const NODES_MAX: usize = 100_000;
/// Maximum length of a chain of appends that a check follows, starting from one value. The limit
/// applies in both directions: towards shorter values and towards longer values.
const DEPTH_MAX: u32 = 4;
/// Maximum number of nodes that are checked for one step.
const VISITS_MAX: u32 = 48;

type NodeId = usize;

/// A list of the items that read a node's value, or of the items that set that value. The list is
/// sorted, so a check only needs to inspect the first unplaced item.
#[derive(Debug, Default)]
struct Queue {
    items: Vec<usize>,
    /// All items before this position are already placed.
    hint: usize,
}

#[derive(Debug)]
struct Node {
    key: usize,
    value: ValueId,
    /// The items that read the value, in return order.
    readers: Queue,
    /// The items that set the value, in invocation order.
    setters: Queue,
    /// The appends that produce this value. Each entry holds the append's item, and the node of the
    /// value before the append.
    appends: Vec<(usize, NodeId)>,
    /// The nodes that result from appending to this value.
    longer: Vec<NodeId>,
    /// The value must have been written before this position in the order of events.
    deadline: Option<u64>,
}

/// Tracks the values that the remaining reads must see.
#[derive(Debug)]
pub(super) struct Future {
    nodes: Vec<Node>,
    ids: BTreeMap<(usize, ValueId), NodeId>,
    /// For each item, the queues that contain it. Each entry holds the node, a flag (true for the
    /// node's readers, false for its setters), and the item's index in that queue.
    places: Vec<Vec<(NodeId, bool, usize)>>,
    /// For each item, whether the search has placed it.
    taken: Vec<bool>,
    invoked: Vec<u64>,
    returned: Vec<u64>,
    /// For each item, whether it is an append that can contribute to a needed value.
    appending: Vec<bool>,
    /// For each key, whether pruning is disabled. Pruning requires knowing exactly which values the
    /// reads of the key need, so it is disabled if those values are unknown.
    untracked: Vec<bool>,
    visits: u32,
}

impl Future {
    /// Finds the values that the items need. Also changes `items` in two ways. An item with an
    /// unknown outcome is removed if no response can show its effect. If a read proves that an item
    /// took effect before some position, the item's `returned` is lowered to that position.
    pub fn new(items: &mut Vec<Item>, keys: usize, values: &mut Values) -> Self {
        let mut future = Future {
            nodes: Vec::new(),
            ids: BTreeMap::new(),
            places: Vec::new(),
            taken: Vec::new(),
            invoked: Vec::new(),
            returned: Vec::new(),
            appending: Vec::new(),
            untracked: vec![false; keys],
            visits: 0,
        };
        future.add_needed(items);
        future.add_sources(items, keys, values);
        let seen: Vec<bool> = (0..items.len())
            .map(|number| items[number].returned.is_some() || future.may_be_seen(number, items))
            .collect();
        let mut kept = seen.into_iter();
        items.retain(|_| kept.next() == Some(true));
        // Removing items has renumbered the rest, so rebuild the nodes.
        future = Future {
            nodes: Vec::new(),
            ids: BTreeMap::new(),
            untracked: vec![false; keys],
            ..future
        };
        future.add_needed(items);
        future.add_sources(items, keys, values);
        future.require_sources(items);
        future.build_queues(items);
        future
    }

    fn node(&mut self, key: usize, value: ValueId) -> NodeId {
        if let Some(id) = self.ids.get(&(key, value)) {
            return *id;
        }
        let id = self.nodes.len();
        self.nodes.push(Node {
            key,
            value,
            readers: Queue::default(),
            setters: Queue::default(),
            appends: Vec::new(),
            longer: Vec::new(),
            deadline: None,
        });
        self.ids.insert((key, value), id);
        id
    }

    fn add_needed(&mut self, items: &[Item]) {
        for (number, item) in items.iter().enumerate() {
            for step in &item.steps {
                match step.need {
                    Need::Equals(value) => {
                        let node = self.node(step.key, value);
                        if item.returned.is_some() {
                            self.nodes[node].readers.items.push(number);
                        }
                    }
                    Need::Differs(_) => self.untracked[step.key] = true,
                    Need::Any | Need::Never => {}
                }
                if let Effect::Swap { expected, .. } = step.effect {
                    self.node(step.key, expected);
                    self.untracked[step.key] = true;
                }
            }
        }
    }

    fn add_sources(&mut self, items: &[Item], keys: usize, values: &mut Values) {
        self.appending = vec![false; items.len()];
        let empty = values.id_of(Some(Bytes::new()));
        // For each key, whether a put or swap can set it to the empty value.
        let mut emptied = vec![false; keys];
        // For each key, the appended suffixes, each with the items that append it.
        let mut tails: BTreeMap<usize, BTreeMap<Bytes, Vec<usize>>> = BTreeMap::new();
        for (number, item) in items.iter().enumerate() {
            for step in &item.steps {
                if let Effect::Set(value) | Effect::Swap { new: value, .. } = step.effect {
                    emptied[step.key] |= value == empty;
                }
                if let Effect::Append(tail) = step.effect
                    && let Some(tail) = values.get(tail).cloned()
                {
                    if tail.is_empty() {
                        self.untracked[step.key] = true;
                    } else {
                        let tails = tails.entry(step.key).or_default();
                        tails.entry(tail).or_default().push(number);
                    }
                }
            }
        }
        let mut next = 0;
        while next < self.nodes.len() && self.nodes.len() <= NODES_MAX {
            let key = self.nodes[next].key;
            if let Some(tails) = tails.get(&key) {
                self.add_appends(next, tails, emptied[key], values);
            }
            next += 1;
        }
        if self.nodes.len() > NODES_MAX {
            self.untracked.fill(true);
        }
        for (number, item) in items.iter().enumerate() {
            for step in &item.steps {
                let value = match step.effect {
                    Effect::Set(value) | Effect::Swap { new: value, .. } => value,
                    Effect::Keep | Effect::Append(_) => continue,
                };
                if let Some(node) = self.ids.get(&(step.key, value)) {
                    self.nodes[*node].setters.items.push(number);
                }
            }
        }
    }

    /// Adds a node for each shorter value that an append can extend to the value of `node`.
    fn add_appends(
        &mut self,
        node: NodeId,
        tails: &BTreeMap<Bytes, Vec<usize>>,
        emptied: bool,
        values: &mut Values,
    ) {
        let key = self.nodes[node].key;
        let Some(whole) = values.get(self.nodes[node].value).cloned() else {
            return;
        };
        let mut lengths: Vec<usize> = tails.keys().map(Bytes::len).collect();
        lengths.sort_unstable();
        lengths.dedup();
        for length in lengths.into_iter().filter(|length| *length <= whole.len()) {
            let rest = whole.slice(..whole.len() - length);
            let Some(items) = tails.get(&whole[rest.len()..]) else {
                continue;
            };
            for item in items {
                self.appending[*item] = true;
            }
            let mut shorter = Vec::new();
            if !rest.is_empty() || emptied {
                shorter.push(values.id_of(Some(rest.clone())));
            }
            if rest.is_empty() {
                shorter.push(ABSENT);
            }
            for value in shorter {
                let from = self.node(key, value);
                self.nodes[from].longer.push(node);
                let appends = items.iter().map(|item| (*item, from));
                self.nodes[node].appends.extend(appends);
            }
        }
    }

    fn may_be_seen(&self, number: usize, items: &[Item]) -> bool {
        items[number].steps.iter().any(|step| {
            let seen = |value| self.ids.contains_key(&(step.key, value));
            self.untracked[step.key]
                || match step.effect {
                    Effect::Keep => false,
                    Effect::Set(value) | Effect::Swap { new: value, .. } => seen(value),
                    Effect::Append(_) => self.appending[number],
                }
        })
    }

    /// Finds each item that is the only source of a value that was read. Such an item must have
    /// taken effect, so its `returned` is set to no later than the return of the first reader.
    fn require_sources(&mut self, items: &mut [Item]) {
        for node in 0..self.nodes.len() {
            let readers = self.nodes[node].readers.items.iter();
            let first = readers.filter_map(|item| items[*item].returned).min();
            if let Some(deadline) = first {
                self.require(node, deadline, items);
            }
        }
    }

    fn require(&mut self, node: NodeId, deadline: u64, items: &mut [Item]) {
        let mut open = vec![(node, deadline)];
        while let Some((id, deadline)) = open.pop() {
            let node = &mut self.nodes[id];
            let known = node.deadline.is_some_and(|known| known <= deadline);
            if known || self.untracked[node.key] || node.value == ABSENT {
                continue;
            }
            node.deadline = Some(deadline);
            let (source, from) = match (&node.setters.items[..], &node.appends[..]) {
                ([setter], []) => (*setter, None),
                ([], [(append, from)]) => (*append, Some(*from)),
                _ => continue,
            };
            let item = &mut items[source];
            let was_unknown = item.returned.is_none();
            let returned = item.returned.unwrap_or(u64::MAX).min(deadline);
            item.returned = Some(returned);
            open.extend(from.map(|from| (from, returned)));
            for step in &items[source].steps {
                if let Need::Equals(value) = step.need
                    && let Some(needed) = self.ids.get(&(step.key, value)).copied()
                {
                    if was_unknown {
                        self.nodes[needed].readers.items.push(source);
                    }
                    open.push((needed, returned));
                }
            }
        }
    }

    fn build_queues(&mut self, items: &[Item]) {
        self.taken = vec![false; items.len()];
        self.invoked = items.iter().map(|item| item.invoked).collect();
        self.returned = items
            .iter()
            .map(|item| item.returned.unwrap_or(u64::MAX))
            .collect();
        self.places = vec![Vec::new(); items.len()];
        for (id, node) in self.nodes.iter_mut().enumerate() {
            let returned = &self.returned;
            node.readers
                .items
                .sort_unstable_by_key(|item| returned[*item]);
            let invoked = &self.invoked;
            node.setters
                .items
                .sort_unstable_by_key(|item| invoked[*item]);
            for (reads, queue) in [(true, &node.readers), (false, &node.setters)] {
                for (place, item) in queue.items.iter().enumerate() {
                    self.places[*item].push((id, reads, place));
                }
            }
        }
    }

    /// Records that the search has placed an item in its candidate order.
    pub fn take(&mut self, item: usize) {
        self.taken[item] = true;
    }

    /// Records that the search has backtracked and removed an item from its candidate order.
    pub fn release(&mut self, item: usize) {
        self.taken[item] = false;
        for (node, reads, place) in &self.places[item] {
            let node = &mut self.nodes[*node];
            let queue = if *reads {
                &mut node.readers
            } else {
                &mut node.setters
            };
            queue.hint = queue.hint.min(*place);
        }
    }

    /// Returns whether the unplaced reads of a key can still be satisfied after the key's value
    /// changes from `from` to `to`. The item that makes the change must already be marked as
    /// placed.
    pub fn survives(&mut self, key: usize, from: ValueId, to: ValueId) -> bool {
        if from == to || self.untracked[key] {
            return true;
        }
        let Some(node) = self.ids.get(&(key, from)).copied() else {
            return true;
        };
        self.visits = 0;
        self.branch_survives(node, to, 0)
    }

    fn branch_survives(&mut self, node: NodeId, to: ValueId, depth: u32) -> bool {
        if self.nodes[node].value == to {
            return true;
        }
        self.visits += 1;
        let reader = first_free(&mut self.nodes[node].readers, &self.taken);
        if let Some(reader) = reader {
            let before = self.returned[reader];
            if !self.is_reachable(node, to, before, 0) {
                return false;
            }
        }
        for place in 0..self.nodes[node].longer.len() {
            if depth >= DEPTH_MAX || self.visits >= VISITS_MAX {
                break;
            }
            let longer = self.nodes[node].longer[place];
            if !self.branch_survives(longer, to, depth + 1) {
                return false;
            }
        }
        true
    }

    /// Returns whether the key can still change from its current value `now` to the node's value.
    /// The change may use only unplaced items that were invoked before position `before`.
    fn is_reachable(&mut self, node: NodeId, now: ValueId, before: u64, depth: u32) -> bool {
        if self.nodes[node].value == now || depth >= DEPTH_MAX {
            return true;
        }
        let setter = first_free(&mut self.nodes[node].setters, &self.taken);
        if setter.is_some_and(|setter| self.invoked[setter] < before) {
            return true;
        }
        (0..self.nodes[node].appends.len()).any(|place| {
            let (append, from) = self.nodes[node].appends[place];
            !self.taken[append]
                && self.invoked[append] < before
                && self.is_reachable(from, now, before, depth + 1)
        })
    }
}

fn first_free(queue: &mut Queue, taken: &[bool]) -> Option<usize> {
    while queue.items.get(queue.hint).is_some_and(|item| taken[*item]) {
        queue.hint += 1;
    }
    queue.items.get(queue.hint).copied()
}
