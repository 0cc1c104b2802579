//! How a node joins a running cluster as a store.
//!
//! 1. The new node generates an incarnation, a random ID for its data directory, and calls `Join`
//!    on a member.
//! 2. The member connects to the advertised address, and must read the same incarnation from it
//!    (`admit`).
//! 3. The leader of region 1 adds the store to the list, in the joining state.
//! 4. The node syncs its identity and the list, and starts without replicas. Its first report marks
//!    it as up.
//!
//! A node that is interrupted before step 4 calls `Join` again. The leader confirms that this node
//! is the one listening at the address, and then lets it take over its earlier record in the store
//! list.
//!
//! A node that restarts with `--join` uses the same call to check that its data directory belongs
//! to that cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use slog::{Logger, info};
use strata_proto::stratapb::{
    ClusterDecisions, JoinRequest, JoinResponse, ReplaceStoreRequest, ReplaceStoreResponse,
    StoreIdent,
};
use strata_raftstore::FLOOR_LEVEL;
use strata_storage::bootstrap::layout_of_ident;

use super::Process;
use super::decisions::{Standing, contradict, listed, merge_decisions, standing};
use crate::calls::CallError;
use crate::host::{Clock, within};
use crate::old_words::found_nobody;

/// How long a new node tries to reach the cluster.
const JOIN_TIME: Duration = Duration::from_secs(60);
/// Timeout of one `Join` call. It allows for the member's probe of this node, an election in region
/// 1, and the write to the store list.
const ATTEMPT_TIME: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The network calls that a node can make before it has a store.
pub trait Dialer: Clock {
    /// Returns an address for each node that the `listed` ones stand for, because a host name may
    /// lead to several.
    fn expand<'a>(&'a self, listed: &'a [String]) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async { listed.to_vec() })
    }

    /// Calls `Join` on the node at an address. [`CallError::Invalid`] and
    /// [`CallError::NotFound`] mean that the node refused the call.
    fn join(
        &self,
        address: &str,
        request: JoinRequest,
    ) -> BoxFuture<'_, Result<JoinResponse, CallError>>;

    /// Calls `ReplaceStore` on the node at an address. Errors have the same meaning as for `join`.
    fn replace_store(
        &self,
        address: &str,
        request: ReplaceStoreRequest,
    ) -> BoxFuture<'_, Result<ReplaceStoreResponse, CallError>>;
}

/// A store's identity and its cluster's decisions, both of which the node must persist.
#[derive(Debug)]
pub struct Joined {
    /// The store's identity.
    pub ident: StoreIdent,
    /// The cluster-wide decisions.
    pub decisions: ClusterDecisions,
}

/// A node that was started with `--join`.
pub struct Joiner<D> {
    /// The node's clock and network.
    pub dialer: D,
    /// The addresses in `--join`, except this node's.
    pub others: Vec<String>,
    /// What the node tells the cluster about itself. The store ID is 0 unless `--id` is set.
    pub process: Process,
    /// The hash of `--cluster-token`.
    pub token_hash: u64,
    /// Timeout of `Join` if this node is already a member. It is short, because the other nodes may
    /// be starting too, and so may not respond.
    pub restart_time: Duration,
    /// The node's logger.
    pub logger: Logger,
}

impl<D: Dialer> Joiner<D> {
    /// Calls `Join` on the other nodes. `own` and `known` are the identity and the decisions found
    /// in the data directory. Returns `None` if the node must start with the store list in `known`.
    ///
    /// # Errors
    /// The node was refused, or no other node responded in time. The error is
    /// [`CallError::NotFound`] if no machine responds at this node's address, as the members see it.
    pub async fn join(
        &self,
        incarnation: u64,
        own: Option<&StoreIdent>,
        known: &ClusterDecisions,
    ) -> Result<Option<Joined>, CallError> {
        let is_optional = known.stores.is_some();
        if self.others.is_empty() && !is_optional {
            return Err(CallError::invalid(
                "--join lists only this node: specify the address of a running node",
            ));
        }
        let request = JoinRequest {
            store: Some(self.process.store.clone()),
            incarnation,
            cluster_token_hash: self.token_hash,
            election_timeout_us: self.process.election_timeout.as_micros() as u64,
            is_restart: own.is_some(),
            is_query: false,
        };
        let time = match is_optional {
            true => self.restart_time,
            false => ATTEMPT_TIME,
        };
        let (end, mut failures) = (self.dialer.now() + JOIN_TIME, BTreeMap::new());
        while self.dialer.now() < end {
            let nodes = self.dialer.expand(&self.others).await;
            let (mut calls, mut refusal) = (self.call_all(nodes, &request, time), None);
            while let Some((address, response)) = calls.next().await {
                // A member that restarts must not exit because a call returns an error. The error
                // may come from an unrelated process that now listens at a removed node's address.
                let may_refuse = !is_optional || response.is_ok();

                match response.and_then(|response| accept(response, own, known, incarnation)) {
                    // The responder may belong to a copy of the cluster, whose store list could
                    // expel real members. A restarting member therefore ignores these decisions, and
                    // takes them only from handshakes.
                    Ok(joined) => {
                        let joined = self.merged(joined, known).map_err(CallError::Invalid)?;
                        return Ok((!is_optional).then_some(joined));
                    }
                    Err(error @ (CallError::Invalid(_) | CallError::NotFound(_))) if may_refuse => {
                        let reason = format!("cannot join through {address}: {error}");
                        refusal = Some(match error {
                            CallError::Invalid(text) if !found_nobody(&text) => {
                                CallError::Invalid(reason)
                            }
                            _ => CallError::NotFound(reason),
                        });
                    }
                    Err(error) => {
                        let failure = format!("{address}: {error}");
                        if failures.insert(address, failure.clone()).as_ref() != Some(&failure) {
                            info!(self.logger, "a node listed in --join is unavailable"; "reason" => failure);
                        }
                    }
                }
            }
            if let Some(refusal) = refusal {
                return Err(refusal);
            }
            if is_optional {
                return Ok(None);
            }
            self.dialer.sleep(RETRY_PAUSE).await;
        }
        Err(CallError::Unreachable(format!(
            "cannot join within {JOIN_TIME:?}: {}",
            Vec::from_iter(failures.into_values()).join("; ")
        )))
    }

    fn call_all(
        &self,
        nodes: Vec<String>,
        request: &JoinRequest,
        time: Duration,
    ) -> FuturesUnordered<BoxFuture<'_, (String, Result<JoinResponse, CallError>)>> {
        let deadline = self.dialer.now() + time;
        let calls = FuturesUnordered::<BoxFuture<'_, _>>::new();
        for address in nodes {
            let sent = self.dialer.join(&address, request.clone());
            calls.push(Box::pin(async move {
                let silent = || Err(CallError::Unreachable("no response".to_owned()));
                let response = within(&self.dialer, deadline, sent).await;
                (address, response.unwrap_or_else(silent))
            }));
        }
        calls
    }

    fn merged(&self, joined: Joined, known: &ClusterDecisions) -> Result<Joined, String> {
        let decisions = ClusterDecisions {
            // Take `is_new_cluster` from the cluster's response. `merge_decisions` would clear the
            // flag, because a joining store's own decisions are still empty.
            is_new_cluster: joined.decisions.is_new_cluster,
            ..merge_decisions(known, &joined.decisions, self.process.level())?
        };
        Ok(Joined {
            decisions,
            ..joined
        })
    }
}

/// Checks that a response comes from this data directory's cluster, and that the response lists
/// this store.
fn accept(
    response: JoinResponse,
    own: Option<&StoreIdent>,
    known: &ClusterDecisions,
    incarnation: u64,
) -> Result<Joined, CallError> {
    let (remote_ident, decisions) = (
        response.ident.unwrap_or_default(),
        response.decisions.unwrap_or_default(),
    );
    let ident = own.unwrap_or(&remote_ident).clone();
    let standing = standing(&decisions, ident.store_id, incarnation);
    // If a single node bootstrapped the cluster, that node may have lost its data and started a new
    // cluster. Its response then contradicts the known store list. The local node must start
    // anyway, because the wiped node stops only after receiving a handshake from the local node.
    if let [first] = ident.initial_stores[..]
        && first != ident.store_id
        && contradict(known, &decisions)
    {
        let address = |of| listed(of, first).map(|(store, _)| &store.address);
        if address(known) == address(&decisions) {
            return Err(CallError::unavailable(format!(
                "store {first} has another data directory"
            )));
        }
    }
    // Check the incarnations as well as the cluster ID, because clusters that were bootstrapped
    // with the same flags have the same ID.
    if remote_ident.cluster_id != ident.cluster_id
        || standing == Standing::Superseded
        || contradict(known, &decisions)
    {
        return Err(CallError::invalid(
            "it belongs to a different cluster than this data directory: check --join and \
             --data-dir; a new store needs an empty directory",
        ));
    }
    if standing == Standing::Unlisted
        || ident.incarnation != incarnation
        || layout_of_ident(&ident).is_err()
    {
        return Err(CallError::unavailable(
            "its store list does not include this store",
        ));
    }
    if own.is_none() && decisions.level < FLOOR_LEVEL {
        return Err(CallError::Invalid(format!(
            "its cluster has nodes of a release before 0.8.0: upgrade them first (docs/upgrade.md), or \
             undo this attempt with `strata store forget {}`",
            ident.store_id
        )));
    }
    Ok(Joined { ident, decisions })
}
