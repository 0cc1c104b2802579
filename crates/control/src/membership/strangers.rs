//! Keeps *strangers* out: processes that have this cluster's ID, but belong to a copy of it.
//! `docs/decisions/histories.md` has the reasons.
//!
//! `witness` and `clones` judge a store that this one knows. Any other store needs a confirmation,
//! because its own store list proves nothing:
//! - A connected member, or region 1's leader on this store, lists its incarnation.
//! - Or this store reaches no member, and has done no work since the newcomer's cluster last saw it.
//!   It was then away while all members that it knows were replaced or stopped.
//! - Or this store reaches no majority, and its command line names the newcomer, whose cluster has seen
//!   nothing that this store lacks.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use strata_proto::metapb::NodeState;
use strata_proto::stratapb::{JoinRequest, StoreHello, StoreProcess};
use strata_raftstore::WITNESS_LEVEL;
use strata_scheduler::find_record;

use super::Cluster;
use super::decisions::{Standing, standing};
use crate::calls::{self, SystemCall};
use crate::host::{Host, within};

/// Maximum number of confirmed stores, and of refused processes, that a store remembers.
const REMEMBERED_MAX: usize = 16;
/// A process is reported for this long after its last refusal.
const REPORTED_TIME: Duration = Duration::from_secs(60);
/// How long a store that has just started waits for its members, before it follows a newcomer.
const ALONE_TIME: Duration = Duration::from_secs(20);
/// The same if the newcomer's cluster has removed all of them.
const HANDSHAKES_TIME: Duration = Duration::from_secs(2);
/// A reason is truncated to this many characters, because it includes the sender's address.
const REASON_CHARS_MAX: usize = 300;

#[derive(Default)]
pub(super) struct Strangers {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The incarnations of stores that are confirmed, but may not be in this store's list yet.
    confirmed: BTreeMap<u64, u64>,
    /// The addresses on the command line.
    named: Vec<String>,
    /// Since when this store has met newcomers without reaching a majority.
    alone_since: Option<Duration>,
    /// By store ID and address.
    refused: BTreeMap<(u64, String), Refused>,
}

struct Refused {
    boot: u64,
    reason: String,
    /// Set by the next report, because handshakes have no clock.
    expiry: Option<Duration>,
}

impl Strangers {
    pub(super) fn name_members(&self, seeds: &[String]) {
        self.state.lock().named = seeds.to_vec();
    }

    /// Records a refusal for [`Cluster::strangers`], and returns its reason.
    pub(super) fn refuse(&self, sender: &StoreProcess, reason: String) -> String {
        let short = |text: &str| String::from_iter(text.chars().take(REASON_CHARS_MAX));
        let (refused, key) = (
            &mut self.state.lock().refused,
            (sender.store_id, short(&sender.address)),
        );
        if refused.len() < REMEMBERED_MAX || refused.contains_key(&key) {
            refused.insert(
                key,
                Refused {
                    boot: sender.boot,
                    reason: short(&reason),
                    expiry: None,
                },
            );
        }
        reason
    }

    pub(super) fn forget(&self, store_id: u64, address: &str) {
        self.state
            .lock()
            .refused
            .remove(&(store_id, address.to_owned()));
    }

    /// Returns whether the process `boot` was recently refused.
    pub(super) fn was_refused(&self, boot: u64) -> bool {
        self.state
            .lock()
            .refused
            .values()
            .any(|one| one.boot == boot)
    }

    fn reasons(&self, now: Duration) -> Vec<String> {
        let refused = &mut self.state.lock().refused;
        refused.retain(|_, one| now < *one.expiry.get_or_insert(now + REPORTED_TIME));
        refused.values().map(|one| one.reason.clone()).collect()
    }
}

impl Cluster {
    /// Returns whether all members can judge each other. Below that level, they believe each other.
    pub(super) fn judges_members(&self) -> bool {
        self.level_in_use().get() >= WITNESS_LEVEL
    }

    /// Returns whether this store's list cannot tell if a data directory belongs to the cluster.
    pub(super) fn is_newcomer(&self, store_id: u64, incarnation: u64) -> bool {
        let known = self.decisions();
        let listed = (known.stores.as_ref()).and_then(|list| find_record(list, store_id));
        // A repeated join takes over the record of the first attempt.
        !self.is_member(store_id)
            || listed.is_some_and(|(store, record)| {
                store.node_state() == NodeState::Preparing && record.incarnation != incarnation
            })
    }

    pub(super) fn is_confirmed(&self, store_id: u64, incarnation: u64) -> bool {
        !self.judges_members()
            || self.strangers.state.lock().confirmed.get(&store_id) == Some(&incarnation)
    }

    /// Seeks a confirmation for a newcomer, for at most `time`.
    pub(super) async fn confirm(&self, host: &dyn Host, hello: &StoreHello, time: Duration) {
        let (id, incarnation) = (hello.store_id, hello.incarnation);
        if self.is_confirmed(id, incarnation) || self.was_removed(id) {
            return;
        }
        let listed = within(
            host,
            host.now() + time,
            self.is_listed_elsewhere(host, hello, time),
        );
        if listed.await == Some(true) || self.was_away(host.now(), hello) {
            let confirmed = &mut self.strangers.state.lock().confirmed;
            if confirmed.len() >= REMEMBERED_MAX {
                confirmed.pop_first();
            }
            confirmed.insert(id, incarnation);
        }
    }

    /// Returns whether a newcomer's cluster continues this store's history, and no member disputes that.
    fn was_away(&self, now: Duration, hello: &StoreHello) -> bool {
        let (members, Some(other), Some(remote)) =
            (self.others(), &hello.testimony, &hello.decisions)
        else {
            return false;
        };
        let connected = self.connected().len();
        if 2 * (connected + 1) > members.len() + 1 {
            self.strangers.state.lock().alone_since = None;
            return false;
        }
        let alone = now.saturating_sub(*self.strangers.state.lock().alone_since.get_or_insert(now));
        let is_vacant =
            (self.store_at(&hello.address)).is_none_or(|id| remote.left_out.contains(&id));
        let is_named = self.strangers.state.lock().named.contains(&hello.address);
        if is_named && is_vacant && alone >= ALONE_TIME && !self.is_accused_by(other) {
            return true;
        }
        if connected > 0 || !self.is_last_work_known_to(other) {
            return false;
        }
        if members.iter().all(|id| remote.left_out.contains(id)) {
            return alone >= HANDSHAKES_TIME;
        }
        // A process that has worked with its members may merely be cut off from them.
        alone >= ALONE_TIME && !self.has_advanced()
    }

    async fn is_listed_elsewhere(
        &self,
        host: &dyn Host,
        hello: &StoreHello,
        time: Duration,
    ) -> bool {
        let request = JoinRequest {
            is_query: false,
            ..self.query()
        };
        let asked = self.connected().into_iter().map(|other| other.store_id);
        let ask = |id| host.call(id, calls::Join(request.clone()).into(), time);
        let mut replies = FuturesUnordered::from_iter(asked.chain([self.store_id]).map(ask));
        while let Some(reply) = replies.next().await {
            if let Ok(response) = reply.map(calls::Join::response)
                && let Some((sender, known)) = response.process.zip(response.decisions)
                && self.is_accepted(sender.boot)
                && standing(&known, hello.store_id, hello.incarnation) == Standing::Listed
            {
                return true;
            }
        }
        false
    }

    /// Records a refusal unless its sender is at the member's own address, where other findings name it.
    pub(super) fn refuse_member(&self, sender: &StoreProcess, reason: String) -> String {
        let StoreProcess {
            store_id, address, ..
        } = sender;
        if let Some(listed) = self
            .book
            .listed_address(*store_id)
            .filter(|listed| listed != address)
        {
            self.strangers.refuse(sender, format!("the process at {address} claims to be store {store_id}, but has other data than the one at {listed}"));
        }
        reason
    }

    /// Returns why this store has recently refused processes of copies. Call this periodically.
    pub fn strangers(&self, now: Duration) -> Vec<String> {
        self.strangers.reasons(now)
    }
}
