//! How a damaged node replaces its store.
//!
//! 1. The node asks region 1 to remove its store. The leader agrees once the other replicas are
//!    verified, and every region can do without the store (`leader::replace`). The request goes
//!    through the other nodes, so it also works for a store that cannot be opened.
//! 2. The node sets its files aside, and joins as a new store. This is safe for Raft, because no
//!    replica loses its votes or log while it is a member: the cluster refuses the old store, and
//!    the new store gets new peers.
//! 3. The scheduler rebuilds the replicas like those of any removed store.
//! 4. The node deletes the old files once no region lists the old store.

use std::time::Duration;

use parking_lot::Mutex;
use slog::{Logger, info};
use strata_proto::stratapb::replace_store_response::State;
use strata_proto::stratapb::{
    RepairRemedy, ReplaceStoreRequest, ReplaceStoreResponse, SchedulingRequest, StoreIdent,
    StoreList,
};
use strata_scheduler::find_record;

use crate::calls::{self, CallError};
use crate::context::Context;
use crate::host::{DiskUsage, within};
use crate::locator::Locator;
use crate::membership::Dialer;

/// Interval between checks for damage. During a repair, it is also the interval between requests to
/// region 1.
const POLL: Duration = Duration::from_secs(1);
/// Timeout of one request. It allows for an election in region 1.
const CALL_TIME: Duration = Duration::from_secs(5);
/// How long a node that cannot open its store keeps asking for the store to be replaced. The leader
/// may refuse the request as unsafe only temporarily: the other nodes may be starting too, or the
/// scheduler may not have noticed yet that the store is down.
const PATIENCE: Duration = Duration::from_secs(30);

/// A store that asks to be replaced.
pub struct DamagedStore<'a> {
    /// The store's identity.
    pub ident: &'a StoreIdent,
    /// The addresses of the other nodes.
    pub others: &'a [String],
    /// The last measurement of the disk.
    pub usage: DiskUsage,
    /// The setting `store.reserve-space`.
    pub reserve_bytes: u64,
    /// Whether the old files can be moved aside within the data directory, provided that there is
    /// enough free space.
    pub can_set_aside: bool,
    /// The damaged file and the error.
    pub damage: &'a str,
    /// The node's address, if the cluster must list it to rule out that the store is a copy.
    pub checked_address: Option<&'a str>,
}

impl DamagedStore<'_> {
    /// Waits until region 1 has removed this store. Used when the store cannot be opened.
    ///
    /// # Errors
    /// Returns the reason why the store cannot be replaced.
    pub async fn await_removal(&self, dialer: &impl Dialer, logger: &Logger) -> Result<(), String> {
        let (mut deadline, mut logged) = (dialer.now() + PATIENCE, String::new());
        loop {
            let reason = match self.ask(dialer).await {
                Ok(response) => match response.state() {
                    State::Granted => return Ok(()),
                    State::NoSpace => return Err(self.commands()),
                    State::Verifying => {
                        deadline = dialer.now() + PATIENCE;
                        response.reason
                    }
                    State::Blocked => response.reason,
                },
                Err(CallError::Invalid(reason)) => return Err(reason),
                Err(error) => error.to_string(),
            };
            if dialer.now() >= deadline {
                return Err(reason);
            }
            if reason != logged {
                info!(logger, "waiting to rebuild the damaged store"; "reason" => &reason);
                logged = reason;
            }
            dialer.sleep(POLL).await;
        }
    }

    /// Sends the request to one node after another, until the leader of region 1 responds. The
    /// error is [`CallError::Invalid`] if every node refuses.
    async fn ask(&self, dialer: &impl Dialer) -> Result<ReplaceStoreResponse, CallError> {
        let needed_bytes = self.usage.used_bytes.saturating_add(self.reserve_bytes);
        let request = ReplaceStoreRequest {
            cluster_id: self.ident.cluster_id,
            cluster_token_hash: self.ident.cluster_token_hash,
            store_id: self.ident.store_id,
            incarnation: self.ident.incarnation,
            checked_address: self.checked_address.unwrap_or_default().to_owned(),
            spare_bytes: match self.obstacle() {
                None => self.usage.free_bytes.saturating_sub(needed_bytes),
                Some(_) => 0,
            },
        };
        let mut failure = CallError::invalid(
            "the node knows no other nodes, or they refuse it because it may be a copy",
        );
        for address in &dialer.expand(self.others).await {
            let sent = dialer.replace_store(address, request.clone());
            let response = within(dialer, dialer.now() + CALL_TIME, sent).await;
            let silent = || Err(CallError::Unreachable("no response".to_owned()));
            failure = match response.unwrap_or_else(silent) {
                Ok(response) => return Ok(response),
                Err(CallError::Invalid(_)) if !matches!(failure, CallError::Invalid(_)) => failure,
                Err(refusal @ CallError::Invalid(_)) => refusal,
                Err(error) => CallError::Unavailable(format!("{address}: {error}")),
            };
        }
        Err(failure)
    }

    /// Returns the reason why the node cannot rebuild its data in place, or `None` if it can. Does
    /// not check free space.
    fn obstacle(&self) -> Option<&'static str> {
        match self.can_set_aside {
            _ if self.damage.contains("Input/output error") => {
                Some("the disk has read errors and should be replaced")
            }
            true => None,
            false => Some("the data directory spans several disks"),
        }
    }

    /// Returns the instructions for replacing the store manually. They are safe to follow only
    /// after the other replicas are verified.
    fn commands(&self) -> String {
        let cause = self.obstacle();
        let cause = cause.unwrap_or("the disk cannot hold a second copy of the data");
        format!(
            "{cause}, but the other replicas are intact: stop the node, empty its data directory, \
             start it with `--join {}` instead of --id and --initial-cluster, and run `strata store \
             drain {}`",
            self.others.join(","),
            self.ident.store_id
        )
    }
}

/// A one-line description of this node's repair, and what it asks of the operator. The description is
/// empty if there is no repair.
pub(crate) type RepairState = Mutex<(String, RepairRemedy)>;

/// Waits until this store is damaged or reverted.
pub(crate) async fn await_damage(context: &Context) {
    let (host, cluster) = (&context.host, &context.cluster);
    // Also stop waiting if the cluster has already replaced this store. After a crash, the node may
    // have no record of the damage or of the granted replacement.
    let is_removed = || was_replaced(cluster.decisions().stores.as_ref(), cluster.store_id);
    while host.damage().is_none() && cluster.reverted().is_none() && !is_removed() {
        host.sleep(POLL).await;
    }
}

/// Waits until region 1 has removed this running store. Returns the addresses of the other nodes.
pub(crate) async fn await_removal(
    context: &Context,
    state: &RepairState,
    dialer: &impl Dialer,
    can_set_aside: bool,
) -> Vec<String> {
    let (host, cluster) = (&context.host, &context.cluster);
    loop {
        // Pause first, so that the store has time to hand over its leaders and report its damage.
        host.sleep(POLL).await;
        let damage = host.damage().unwrap_or_default();
        let mut addresses = cluster.client_addresses();
        addresses.remove(&cluster.store_id);
        let others = Vec::from_iter(addresses.into_values());
        let store = DamagedStore {
            ident: &cluster.ident,
            others: &others,
            usage: host.disk_usage(),
            reserve_bytes: context.options.reserve_bytes,
            can_set_aside,
            damage: &damage,
            checked_address: Some(&cluster.process.store.address),
        };
        let waits = |reason| format!("the node rebuilds its data once that is safe: {reason}");
        let mut remedy = RepairRemedy::Wait;
        let line = match store.ask(dialer).await {
            Ok(response) => match response.state() {
                State::Granted => return others,
                State::NoSpace => {
                    remedy = RepairRemedy::Replace;
                    store.commands()
                }
                State::Verifying | State::Blocked => waits(response.reason),
            },
            Err(CallError::Invalid(reason)) => {
                format!("the node cannot rebuild its data: {reason}")
            }
            Err(error) => waits(error.to_string()),
        };
        if std::mem::replace(&mut *state.lock(), (line.clone(), remedy)).0 != line {
            info!(context.logger, "the store is damaged"; "repair" => line);
        }
    }
}

/// Waits until no region has a replica on the damaged store `old_id`, which this store replaces.
pub(crate) async fn await_rebuilt(locator: &Locator, state: &RepairState, old_id: u64) {
    let host = &locator.context.host;
    loop {
        let call = calls::Scheduling(SchedulingRequest::default());
        // Use a response only if it shows that the old store was removed. Such a response is
        // reliable even if its sender is a deposed leader: a leader that knows of the removal also
        // knows every region of the old store.
        let response = locator.call(call, host.now() + CALL_TIME).await.ok();
        let response = response.filter(|known| was_replaced(known.stores.as_ref(), old_id));
        let left = response.map(|known| known.replicas.get(&old_id).copied().unwrap_or(0));
        // If this replacement store is damaged too, `state` describes the repair of that new
        // damage, which is more urgent. Do not overwrite `state` in that case.
        if let Some(left) = left.filter(|_| host.damage().is_none()) {
            state.lock().0 = match left {
                0 => String::new(),
                _ => format!("rebuilding the replicas of damaged store {old_id}: {left} left"),
            };
        }
        if left == Some(0) {
            return;
        }
        host.sleep(POLL).await;
    }
}

fn was_replaced(list: Option<&StoreList>, store_id: u64) -> bool {
    let found = list.and_then(|list| find_record(list, store_id));
    found.is_some_and(|(_, record)| record.replaced)
}
