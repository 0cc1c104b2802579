//! The addresses of the known nodes. One of them, the preferred node, receives the scheduler calls.
//!
//! A client stays with its preferred node until a call to that node fails.
//!
//! A listed host name may stand for several nodes, of which a connection reaches only one. After a
//! failure, the client adds a [pinned](strata_net::expand) endpoint for each. The name itself stays.
//!
//! Invariant: there is always at least one endpoint.

use crate::channels;
use parking_lot::RwLock;
use std::collections::VecDeque;
use strata_net::{expand, unpinned};

/// Maximum number of endpoints. Nodes that are discovered beyond this limit are ignored.
const ENDPOINTS_MAX: usize = 1024;

pub(crate) struct Endpoints(RwLock<State>);

struct State {
    addresses: Vec<String>,
    /// The addresses that the caller gave, as opposed to those that nodes advertise.
    listed: Vec<String>,
    /// Index of the preferred node.
    preferred: usize,
}

impl Endpoints {
    /// Creates the list of endpoints, or returns `None` if `addresses` is empty.
    pub(crate) fn new(addresses: Vec<String>) -> Option<Self> {
        (!addresses.is_empty()).then(|| {
            Self(RwLock::new(State {
                listed: addresses.clone(),
                addresses,
                preferred: 0,
            }))
        })
    }

    /// Returns all addresses but the pinned ones, in the order in which they were added.
    pub(crate) fn all(&self) -> Vec<String> {
        let mut all = self.0.read().addresses.clone();
        all.retain(|address| unpinned(address) == address);
        all
    }

    /// Returns whether `address` is one of the endpoints with which the client was created, as
    /// opposed to one that a node has advertised.
    pub(crate) fn is_listed(&self, address: &str) -> bool {
        self.0
            .read()
            .listed
            .iter()
            .any(|one| one == unpinned(address))
    }

    /// Returns whether the client can continue if `address` leads to another cluster. It can if
    /// that address was only advertised by a node, and one of the caller's own endpoints is still
    /// in use.
    pub(crate) fn can_do_without(&self, address: &str) -> bool {
        let State {
            addresses, listed, ..
        } = &*self.0.read();
        !listed.iter().any(|one| one == address) && listed.iter().any(|one| addresses.contains(one))
    }

    /// Returns all addresses in the order in which to try them, starting with the preferred one.
    pub(crate) fn in_turn(&self) -> VecDeque<String> {
        let state = self.0.read();
        let mut addresses = VecDeque::from(state.addresses.clone());
        addresses.rotate_left(state.preferred);
        addresses
    }

    /// Returns the address of the node to call next, and the number of nodes.
    pub(crate) fn preferred(&self) -> (String, usize) {
        let state = self.0.read();
        let address = state.addresses[state.preferred].clone();
        (address, state.addresses.len())
    }

    /// Makes a node the preferred one, after a call to it has succeeded.
    pub(crate) fn prefer(&self, address: &str) {
        let mut state = self.0.write();
        if let Some(index) = state.addresses.iter().position(|other| other == address) {
            state.preferred = index;
        }
    }

    /// Records that a call to `address` has failed. If `address` is the preferred node, the next
    /// node becomes the preferred one.
    pub(crate) fn avoid(&self, address: &str) {
        let mut state = self.0.write();
        if state.addresses[state.preferred] == address {
            state.preferred = (state.preferred + 1) % state.addresses.len();
        }
    }

    /// Adds an endpoint. Any store's address is worth adding, because every store serves scheduler
    /// calls and may outlive the nodes known so far.
    pub(crate) fn learn(&self, url: &str) {
        if let Ok(address) = channels::normalize(url) {
            self.add(&address);
        }
    }

    /// Looks up the listed names, and returns the pinned endpoints that are new.
    pub(crate) async fn look_up(&self) -> Vec<String> {
        let listed = self.0.read().listed.clone();
        self.replace_pinned(expand(&listed).await)
    }

    fn replace_pinned(&self, mut found: Vec<String>) -> Vec<String> {
        for old in self.in_turn() {
            if unpinned(&old) != old && !found.contains(&old) {
                self.forget(&old);
            }
        }
        // The name has probably led to its first address, which has just failed.
        found.reverse();
        found.retain(|one| unpinned(one) != one && self.add(one));
        found
    }

    /// Returns whether the address is new, and there was room for it.
    fn add(&self, address: &String) -> bool {
        let addresses = &mut self.0.write().addresses;
        let is_added = addresses.len() < ENDPOINTS_MAX && !addresses.contains(address);
        addresses.extend(is_added.then(|| address.clone()));
        is_added
    }

    /// Drops an endpoint that its node has left, because another cluster may take over its address.
    /// Does nothing if it is the only endpoint.
    pub(crate) fn forget(&self, address: &str) {
        let mut state = self.0.write();
        if state.addresses.iter().any(|other| other != address) {
            state.addresses.retain(|other| other != address);
            state.preferred %= state.addresses.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_endpoints_follow_the_name_and_stay_private() {
        let at = |host| format!("kv:1 (127.0.0.{host}:1)");
        let endpoints = Endpoints::new(vec!["kv:1".into()]).unwrap();
        endpoints.learn("node:1");
        assert_eq!(endpoints.replace_pinned(vec![at(1), at(2)]), [at(2), at(1)]);
        assert_eq!(endpoints.replace_pinned(vec![at(2), at(3)]), [at(3)]);
        assert_eq!(endpoints.in_turn(), ["kv:1", "node:1", &at(2), &at(3)]);
        assert_eq!(endpoints.all(), ["kv:1", "node:1"]);
        // Another cluster at one address of the name does not end the client.
        assert!(endpoints.is_listed(&at(2)) && endpoints.can_do_without(&at(2)));
        assert!(endpoints.replace_pinned(vec!["kv:1".into()]).is_empty());
        assert_eq!(endpoints.in_turn(), ["kv:1", "node:1"]);
    }
}
