//! Tracks which stores belong to the cluster, and how a store proves its membership.
//!
//! Raft assumes that each voter is one process, which never forgets what it has acknowledged. A
//! store ID cannot guarantee that, because disks are wiped, restored from snapshots and copied to
//! other machines. A process that voted under a member's ID without that member's data could make
//! the cluster lose committed writes. Stores therefore check each other in a handshake, before they
//! exchange any Raft message. Start with `verdict`, which lists all cases.
//!
//! | module | responsibility |
//! |---|---|
//! | `decisions`, `client_id` | this store's copy of region 1's cluster-wide decisions |
//! | `address_book`, `addresses`, `discovery` | the address book, and how it follows stores that move |
//! | `handshake`, `inquiry` | what two stores exchange, ask and record when they connect |
//! | `verdict` | who belongs: one table of all cases |
//! | `clones` | how a second process of a running store stays out |
//! | `admission` | why a store that has lost its data never votes |
//! | `first_policy` | who may call a new cluster, before region 1 has an access policy |
//! | `floor` | when the data directory of an older release is upgraded |
//! | `witness` | why an older copy of a data directory never votes |
//! | `refusal`, `strangers` | who is wrong in a refusal, and which refused copies users see |
//! | `join`, `admit` | the two sides of a join: the new node's and the cluster's |
//! | `records` | what is persisted, and where |
//!
//! This module needs no running store. Methods that persist a change block until it is synced, and
//! their documentation says so.

mod address_book;
mod addresses;
mod admission;
mod admit;
mod client_id;
mod clones;
mod decisions;
mod discovery;
mod first_policy;
mod floor;
mod handshake;
mod inquiry;
mod join;
mod records;
mod refusal;
mod strangers;
mod verdict;
mod witness;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use event_listener::Event;
use parking_lot::Mutex;
use strata_proto::metapb::Store;
use strata_proto::stratapb::{StoreIdent, Version1Use};
use strata_scheduler::level_of;

use address_book::AddressBook;
use admission::Admission;
use decisions::Decisions;
use strangers::Strangers;
use witness::Witness;

pub(crate) use client_id::BOOTSTRAPPING;
pub use clones::{boot_of, check_not_running};
pub use first_policy::FIRST_ADMIN;
pub use handshake::HandshakeError;
pub use join::{Dialer, Joined, Joiner};
pub use records::{BOOTSTRAPPED_RAW, Records, mark_new_cluster, read_decisions, write_decisions};
pub use refusal::{Cause, Refusal};

/// What a process tells other stores about itself.
#[derive(Clone, Debug)]
pub struct Process {
    /// The store's address, labels, version and start time, and the highest cluster level that its
    /// binary supports.
    pub store: Store,
    /// How long the store's replicas refuse to vote after a message from a leader.
    pub election_timeout: Duration,
    /// A nonzero number that distinguishes this process from all others of the same store.
    pub boot: u64,
    /// The nodes that the operator has declared to be members, as `ID:INCARNATION@ADDRESS`.
    pub vouched: Vec<String>,
}

impl Process {
    /// Returns the highest cluster level that the binary supports.
    #[must_use]
    pub fn level(&self) -> u64 {
        level_of(&self.store)
    }
}

/// A store's identity, and its view of its cluster. Each part of that view keeps its state private
/// to its module. This type coordinates the changes that span several parts.
pub struct Cluster {
    /// The cluster ID that nodes use among themselves. Clients see [`Cluster::client_cluster_id`].
    pub cluster_id: u64,
    /// This store's ID.
    pub store_id: u64,
    /// The random number that identifies this store's data directory.
    pub incarnation: u64,
    pub(crate) ident: StoreIdent,
    pub(crate) process: Process,
    pub(crate) records: Box<dyn Records>,
    /// Held while a change to `decisions` or `admission` is synced, to serialize such changes. The
    /// locks of those two fields must not be held during a sync, because network threads take them.
    writing: Mutex<()>,
    decisions: Decisions,
    book: AddressBook,
    /// The incarnations of the stores that the store list lacked when they first connected, as it
    /// does during bootstrap. They expose a store that later returns with a wiped directory.
    incarnations: Mutex<BTreeMap<u64, u64>>,
    admission: Mutex<Admission>,
    witness: Witness,
    strangers: Strangers,
    /// The other nodes' addresses on the command line.
    seeds: Mutex<Vec<String>>,
    is_superseded: AtomicBool,
    /// Why this store must stop, if it has met a member of a release below the `floor`.
    older_member: OnceLock<String>,
    changed: Event,
}

impl Cluster {
    /// Loads the membership state that the store has persisted, and begins a run. The call blocks.
    /// `addresses` are the store addresses from the command line.
    ///
    /// # Errors
    /// The engine failed, a record is corrupt, or the cluster needs a newer binary.
    pub fn load(
        ident: StoreIdent,
        mut process: Process,
        addresses: BTreeMap<u64, String>,
        records: Box<dyn Records>,
    ) -> Result<Self, String> {
        let mut decisions = read_decisions(records.view(), process.level())?;
        if decisions.v1() == Version1Use::Undecided && ident.api_v1 == BOOTSTRAPPED_RAW {
            decisions.set_v1(Version1Use::Raw);
        }
        if ident.began_closed {
            first_policy::begin(&mut decisions);
        }
        process.store.id = ident.store_id;
        let cluster = Cluster {
            cluster_id: ident.cluster_id,
            store_id: ident.store_id,
            incarnation: ident.incarnation,
            writing: Mutex::default(),
            book: AddressBook::new(&process.store, addresses, &decisions),
            decisions: Decisions::new(decisions),
            incarnations: Mutex::new(records::read_incarnations(records.view())?),
            admission: Mutex::default(),
            witness: Witness::default(),
            strangers: Strangers::default(),
            seeds: Mutex::default(),
            is_superseded: AtomicBool::default(),
            older_member: OnceLock::new(),
            changed: Event::new(),
            ident,
            process,
            records,
        };
        cluster.follow_decisions(&cluster.decisions());
        if cluster.active_others().is_empty() {
            cluster.reach_floor()?;
        }
        cluster.begin_admission()?;
        cluster.begin_run()?;
        Ok(cluster)
    }

    /// Returns the identity with which this store started.
    pub fn ident(&self) -> &StoreIdent {
        &self.ident
    }

    /// Returns the number that identifies this process.
    pub fn boot(&self) -> u64 {
        self.process.boot
    }

    /// Waits until `condition` holds. It is checked again whenever the decisions, the members or
    /// the admission change.
    pub async fn wait_until(&self, condition: impl Fn(&Cluster) -> bool) {
        crate::host::wait_until(&self.changed, || condition(self)).await;
    }
}

#[cfg(test)]
mod tests;
