//! The network between the nodes of a cluster, which a test can partition and slow down.
//!
//! There are two implementations, which support the same faults:
//! * [`Namespaces`]: each node has its own network namespace, and a bridge connects them. Cutting a
//!   link drops its packets.
//! * [`Proxies`]: the fallback for users who lack permission to create namespaces. All nodes use
//!   the loopback interface, and each connection between two nodes goes through that pair's proxy.
//!
//! Clients always reach every node.
//!
//! A test that needs rates, byte counts or a different delay on each link uses a [`Router`] instead.
//!
//! Invariant: each call of [`Network::cut`] replaces the set of cut links, so earlier cuts do not
//! accumulate.

mod namespaces;
mod proxies;
mod router;

use crate::proxy::Impairment;
pub use namespaces::Namespaces;
pub(crate) use namespaces::enter_thread;
pub use proxies::Proxies;
pub use router::{Router, Shape};
use std::collections::BTreeSet;

/// The directed links on which nothing is delivered, as (from, to) pairs of store ids.
pub type Cuts = BTreeSet<(u64, u64)>;

/// The environment variable that selects `namespaces` or `proxies`. If it is unset, namespaces are
/// used where possible.
const CHOICE: &str = "NEMESIS_NETWORK";

/// The network of a cluster.
#[derive(Debug)]
pub enum Network {
    /// Each node runs in its own network namespace.
    Namespaces(Namespaces),
    /// Nodes connect to each other through proxies.
    Proxies(Proxies),
}

/// Features of the network that a test needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needs {
    /// Only network partitions.
    Cuts,
    /// Network partitions, delay and packet loss. With namespaces, delay and loss require netem,
    /// which not every kernel has.
    Impairment,
}

/// Creates the network namespaces, or returns `None` if the test must use proxies.
pub(crate) fn choose(needs: Needs, nodes: u64) -> Option<Namespaces> {
    let choice = std::env::var(CHOICE).unwrap_or_default();
    if choice == "proxies" {
        println!("network: proxies, as {CHOICE} says");
        return None;
    }
    match Namespaces::create(nodes) {
        Ok(namespaces) if needs == Needs::Impairment && !namespaces.has_netem() => {
            // The kernel lacks netem, which a user cannot simply install. Fall back to proxies.
            // They inject the same faults, so there is no need to report a skipped check.
            println!("network: proxies, as this kernel has no netem");
            None
        }
        Ok(namespaces) => {
            println!("network: namespaces");
            Some(namespaces)
        }
        Err(reason) => {
            assert_ne!(choice, "namespaces", "{CHOICE}, but: {reason}");
            crate::skip(&format!("no network namespaces, using proxies: {reason}"));
            None
        }
    }
}

impl Network {
    /// Returns the address on which a node listens.
    pub fn address(&self, id: u64) -> String {
        match self {
            Self::Namespaces(namespaces) => namespaces.address(id),
            Self::Proxies(proxies) => proxies.address(id),
        }
    }

    /// Returns the wrapper command that runs a node in its network.
    pub fn enter(&self, id: u64) -> Vec<String> {
        match self {
            Self::Namespaces(namespaces) => namespaces.enter(id),
            Self::Proxies(_) => Vec::new(),
        }
    }

    /// Returns the port redirects for node `id`. The map's keys are the ports of the other nodes,
    /// and its values are the ports of the proxies that `id` uses to reach them. The map is empty
    /// with namespaces.
    pub fn redirects(&self, id: u64) -> std::collections::BTreeMap<u16, u16> {
        match self {
            Self::Namespaces(_) => Default::default(),
            Self::Proxies(proxies) => proxies.redirects(id),
        }
    }

    /// Cuts these directed links and restores all others.
    ///
    /// # Panics
    /// If the network cannot be reconfigured.
    pub fn cut(&mut self, cuts: &Cuts) {
        match self {
            Self::Namespaces(namespaces) => namespaces.cut(cuts),
            Self::Proxies(proxies) => proxies.cut(cuts),
        }
    }

    /// Returns whether the network supports [`Network::set_impairment`].
    pub fn supports_impairment(&self) -> bool {
        match self {
            Self::Namespaces(namespaces) => namespaces.has_netem(),
            Self::Proxies(_) => true,
        }
    }

    /// Delays and drops the nodes' packets.
    ///
    /// # Panics
    /// If the kernel does not support this.
    pub fn set_impairment(&mut self, impairment: Impairment) {
        match self {
            Self::Namespaces(namespaces) => namespaces.set_impairment(impairment),
            Self::Proxies(proxies) => proxies.set_impairment(impairment),
        }
    }

    /// Breaks the open connections between nodes, if the network uses proxies.
    pub fn break_connections(&self) {
        match self {
            // Nothing to do: with namespaces, faults affect only packets, not whole connections.
            Self::Namespaces(_) => {}
            Self::Proxies(proxies) => proxies.break_connections(),
        }
    }
}

/// Returns the links in both directions between every node in `left` and every node in `right`.
pub fn between(left: &[u64], right: &[u64]) -> Cuts {
    let pairs = left
        .iter()
        .flat_map(|a| right.iter().map(move |b| (*a, *b)));
    pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

/// Returns the links from `from` to each node in `to`.
pub fn one_way(from: u64, to: &[u64]) -> Cuts {
    to.iter().map(|to| (from, *to)).collect()
}

/// Arranges `nodes` in a ring, and returns the links between all nodes that are not neighbours.
pub fn ring(nodes: &[u64]) -> Cuts {
    let count = nodes.len();
    let mut cuts = Cuts::new();
    for (a, from) in nodes.iter().enumerate() {
        for (b, to) in nodes.iter().enumerate() {
            let apart = a.abs_diff(b);
            if apart > 1 && apart != count - 1 {
                cuts.insert((*from, *to));
            }
        }
    }
    cuts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ring_partition_leaves_each_node_two_neighbours() {
        let nodes = [1, 2, 3, 4, 5];
        let cuts = ring(&nodes);
        for node in nodes {
            assert_eq!(cuts.iter().filter(|(from, _)| *from == node).count(), 2);
            assert_eq!(cuts.iter().filter(|(_, to)| *to == node).count(), 2);
        }
        assert!(cuts.contains(&(1, 3)) && !cuts.contains(&(1, 5)) && !cuts.contains(&(1, 2)));
        assert!(ring(&[1, 2, 3]).is_empty());
        assert_eq!(between(&[1], &[2, 3]).len(), 4);
        assert_eq!(one_way(1, &[2, 3]), Cuts::from([(1, 2), (1, 3)]));
    }
}
