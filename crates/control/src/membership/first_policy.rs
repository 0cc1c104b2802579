//! The access policy of a cluster that enforces grants from its first request.
//!
//! Region 1 holds the policy, but it cannot form until the nodes accept each other, and that takes
//! a policy. Each node therefore derives the first one by itself:
//!
//! 1. It starts with a *provisional* policy, which has version 0, and is neither stored nor sent.
//! 2. It adds a user for each initial store, as soon as it has seen that store's certificate.
//! 3. With all of them, the policy becomes version 1, which is the same on every node.
//! 4. The leader of region 1 replicates version 1 before it first uses or changes the policy.

use std::collections::BTreeMap;
use std::sync::Arc;

use strata_proto::stratapb::{AccessPolicy, ClusterDecisions, HttpApiSwitch, Role, User};

use super::Cluster;

/// The user who administers a new cluster.
pub const FIRST_ADMIN: &str = "admin";

/// Adds what a closed cluster begins with, unless the store already knows something newer.
pub(super) fn begin(known: &mut ClusterDecisions) {
    known.access.get_or_insert_with(|| policy(0, &[]));
    known.http_api.get_or_insert(HttpApiSwitch {
        version: 0,
        enabled: true,
    });
}

fn policy(version: u64, nodes: &[String]) -> AccessPolicy {
    let mut roles = BTreeMap::from([(FIRST_ADMIN, Role::Admin)]);
    roles.extend(nodes.iter().map(|name| (name.as_str(), Role::Node)));
    let user = |(name, role): (&str, Role)| User {
        name: name.to_owned(),
        role: role.into(),
        id: version,
        ..User::default()
    };
    AccessPolicy {
        version,
        enabled: true,
        users: roles.into_iter().map(user).collect(),
        last_common_name: Some(true),
        ..AccessPolicy::default()
    }
}

impl Cluster {
    /// Returns whether this store still lacks the names of some initial stores.
    pub fn has_provisional_policy(&self) -> bool {
        self.ident.began_closed && self.access_version() == 0
    }

    /// Lets these users act as nodes, if the policy is still provisional. `names` has one entry for
    /// each initial store whose certificate is known. Blocks while a complete policy is synced.
    ///
    /// # Errors
    /// The policy could not be persisted.
    pub fn name_initial_stores(&self, names: &[String]) -> Result<(), String> {
        let writing = self.writing.lock();
        if !self.has_provisional_policy() {
            return Ok(());
        }
        self.decisions.set_access(Arc::new(policy(0, names)));
        drop(writing);
        self.changed.notify(usize::MAX);
        if names.len() < self.ident.initial_stores.len() {
            return Ok(());
        }
        self.merge(&ClusterDecisions {
            access: Some(policy(1, names)),
            ..(*self.decisions()).clone()
        })
    }
}
