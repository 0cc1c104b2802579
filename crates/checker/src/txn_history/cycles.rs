//! Checks a list-append history for the anomalies of Adya's thesis, by the method of Elle
//! (Kingsbury and Alvaro, 2020).
//!
//! Every value is a list of the transactions that have appended to it, so a read reveals the order
//! of the key's versions. That order gives the dependencies: write-write, write-read, and
//! read-write (an anti-dependency: the reader missed the write). Snapshot isolation allows a cycle
//! only if it has at least two anti-dependencies, as write skew does.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Anomaly, Change, Outcome, TxnHistory, TxnRecord, shown};

/// Size of a list element in bytes. An element is a position in [`TxnHistory::transactions`].
const ELEMENT_BYTES: usize = 4;

/// Returns `list` with one element appended, which identifies a transaction by its position in the
/// history.
#[must_use]
pub fn appended(list: Option<&Bytes>, position: usize) -> Bytes {
    let list = list.map_or(&[][..], |list| list);
    [list, &(position as u32).to_be_bytes()].concat().into()
}

/// Returns the writers of a list's versions, oldest first.
fn writers(list: &[u8]) -> Vec<usize> {
    let number = |element: &[u8]| {
        let bytes = element.iter();
        bytes.fold(0, |number, byte| number << 8 | usize::from(*byte))
    };
    let mut writers = Vec::from_iter(list.chunks(ELEMENT_BYTES).map(number));
    writers.dedup();
    writers
}

/// Checks a history that ends with a read of all keys.
///
/// # Errors
/// Returns the first anomaly.
pub fn check_cycles(history: &TxnHistory) -> Result<(), Anomaly> {
    let transactions = &history.transactions[..];
    let orders = version_orders(transactions)?;
    let mut graph = Graph {
        successors: vec![BTreeSet::new(); transactions.len()],
        anti: BTreeSet::new(),
    };
    for pair in orders.values().flat_map(|order| order.windows(2)) {
        graph.successors[pair[0].1].insert(pair[1].1);
    }
    let visible: BTreeSet<usize> = orders.values().flatten().map(|(_, at)| *at).collect();
    for (reader, txn) in transactions.iter().enumerate() {
        let is_committed =
            matches!(txn.outcome, Outcome::Committed(_)) || visible.contains(&reader);
        for read in &txn.reads {
            // Snapshot reads always create dependencies. A read under a lock creates them only if
            // its transaction is pessimistic and has committed.
            let is_at_locks = txn.is_pessimistic && is_committed;
            if read.lock_ts.is_some() && !is_at_locks {
                continue;
            }
            let order = orders.get(&read.key).map_or(&[][..], Vec::as_slice);
            let length = read.value.as_ref().map_or(0, Bytes::len);
            let seen = order.partition_point(|(bytes, _)| *bytes <= length);
            if let Some((_, writer)) = order[..seen].last() {
                graph.successors[*writer].insert(reader);
            }
            if let Some((_, writer)) = order.get(seen).filter(|(_, writer)| *writer != reader)
                && read.lock_ts.is_some() == is_at_locks
            {
                graph.anti.insert((reader, *writer));
            }
        }
    }
    graph.check(transactions)
}

/// For each key, the length and the writer of every version, oldest first.
type Orders<'a> = BTreeMap<&'a Bytes, Vec<(usize, usize)>>;

fn version_orders(transactions: &[TxnRecord]) -> Result<Orders<'_>, Anomaly> {
    let lists = || {
        let reads = transactions.iter().flat_map(|txn| &txn.reads);
        reads.filter_map(|read| Some((&read.key, read.value.as_ref()?)))
    };
    let mut longest: BTreeMap<&Bytes, &Bytes> = BTreeMap::new();
    for (key, list) in lists() {
        let known = longest.entry(key).or_insert(list);
        if list.len() > known.len() {
            *known = list;
        }
    }
    let mut orders = Orders::new();
    for (key, list) in &longest {
        let mut order = Vec::new();
        for writer in writers(list) {
            let txn = transactions.get(writer);
            let txn = txn.filter(|txn| txn.outcome != Outcome::Aborted);
            match txn.and_then(|txn| txn.writes.get(*key)?.change.value()?) {
                Some(written) if list.starts_with(written) => order.push((written.len(), writer)),
                _ => {
                    return Err(Anomaly::List(format!(
                        "key {key:?} holds element {writer}, which no committed transaction has put there (G1a)"
                    )));
                }
            }
        }
        orders.insert(key, order);
    }
    for (key, list) in lists() {
        let is_version = orders[key].iter().any(|(bytes, _)| *bytes == list.len());
        if !is_version || !longest[key].starts_with(list) {
            return Err(Anomaly::List(format!(
                "{} were read from key {key:?}, which is not a committed version of its list (G1b)",
                shown(Some(list))
            )));
        }
    }
    for (position, txn) in transactions.iter().enumerate() {
        for (key, write) in &txn.writes {
            let mut order = orders.get(key).into_iter().flatten();
            if matches!(
                (txn.outcome, &write.change),
                (Outcome::Committed(_), Change::Put(_))
            ) && !order.any(|(_, writer)| *writer == position)
            {
                return Err(Anomaly::List(format!(
                    "the append of transaction {} to key {key:?} is lost",
                    txn.start_ts
                )));
            }
        }
    }
    Ok(orders)
}

/// The dependency graph. Transactions are identified by their positions in the history.
struct Graph {
    /// Write-write and write-read dependencies.
    successors: Vec<BTreeSet<usize>>,
    /// Read-write dependencies, from the reader to the writer.
    anti: BTreeSet<(usize, usize)>,
}

impl Graph {
    fn check(&self, transactions: &[TxnRecord]) -> Result<(), Anomaly> {
        let count = self.successors.len();
        let mut waiting = vec![0; count];
        for next in self.successors.iter().flatten() {
            waiting[*next] += 1;
        }
        // Sort topologically with Kahn's algorithm, and collect each transaction's ancestors in a
        // bit set along the way.
        let mut ready = Vec::from_iter((0..count).filter(|at| waiting[*at] == 0));
        let mut ancestors = vec![vec![0u64; count.div_ceil(64)]; count];
        while let Some(at) = ready.pop() {
            let mut inherited = ancestors[at].clone();
            inherited[at / 64] |= 1 << (at % 64);
            for &next in &self.successors[at] {
                for (word, more) in ancestors[next].iter_mut().zip(&inherited) {
                    *word |= more;
                }
                waiting[next] -= 1;
                if waiting[next] == 0 {
                    ready.push(next);
                }
            }
        }
        if let Some(at) = waiting.iter().position(|left| *left > 0) {
            return Err(Anomaly::Cycle(format!(
                "transaction {} depends on a cycle of writes and reads (G0, G1c)",
                transactions[at].start_ts
            )));
        }
        for &(reader, writer) in &self.anti {
            if ancestors[reader][writer / 64] >> (writer % 64) & 1 == 1 {
                return Err(Anomaly::Cycle(format!(
                    "transaction {} depends on {}, but has missed one of its writes (G-single)",
                    transactions[reader].start_ts, transactions[writer].start_ts
                )));
            }
        }
        Ok(())
    }
}
