//! Changes the access policy, and sends each version to all stores.
//!
//! A store that misses a version gets it in the response to its next report or handshake.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{StreamExt, stream};
use slog::info;
use strata_access::{
    ChangeError, Permissions, apply, check_level, check_lockout, describe, may_lock_out, user_name,
};
use strata_planted_faults::planted;
use strata_proto::stratapb::{
    AccessPolicy, ChangeAccessRequest, ChangeAccessResponse, ClusterDecisions, GetAccessRequest,
    GetAccessResponse, Role, StoreAccess, SyncAccessRequest,
};
use strata_scheduler::{read_access, replace_access};

use super::Leader;
use crate::calls::{Call, CallError, SyncAccess, SystemCall};
use crate::host::{Host, Observation, within};
use crate::membership::BOOTSTRAPPING;

/// Timeout for a store to adopt a policy.
const SYNC_TIME: Duration = Duration::from_secs(3);
/// Maximum number of stores that are called concurrently.
const CONCURRENT_SYNCS: usize = 64;
/// How often the leader checks whether a proposed version has committed and must be sent.
const PUSH_POLL: Duration = Duration::from_millis(500);

/// Tracks the highest policy version that the leader has proposed, and the highest version that all
/// stores have confirmed.
#[derive(Default)]
pub(super) struct Pushes {
    /// The highest version proposed to region 1, whether or not it committed.
    proposed: u64,
    /// The highest version that all stores have confirmed.
    confirmed: u64,
}

/// Waits until `version` of the policy has committed, and then sends the policy to all stores. This
/// task is needed because the call that proposed the version may time out or be cancelled before it
/// sends the policy.
///
/// The task sends at most once. It ends without sending if all stores have confirmed the version,
/// or if the leader's term is over.
async fn push_once_committed(host: Arc<dyn Host>, leader: Weak<Leader>, version: u64) {
    loop {
        host.sleep(PUSH_POLL).await;
        let Some(leader) = leader.upgrade() else {
            return;
        };
        if leader.pushes.lock().confirmed >= version || !leader.is_in_current_term() {
            return;
        }
        let policy = leader.read_access(host.now() + SYNC_TIME).await;
        if policy.is_ok_and(|policy| policy.version >= version) {
            leader.sync_stores(host.now() + SYNC_TIME).await;
            return;
        }
    }
}

impl Leader {
    /// Spawns [`push_once_committed`], unless the task was already spawned for this version.
    fn ensure_push(self: &Arc<Self>, version: u64) {
        let before = std::mem::replace(&mut self.pushes.lock().proposed, version);
        if before != version {
            let host = &self.context.host;
            let push = push_once_committed(host.clone(), Arc::downgrade(self), version);
            host.spawn(Box::pin(push));
        }
    }

    /// Returns the policy if it is newer than `version`, which is the version that a store has.
    pub(super) fn access_newer_than(&self, version: u64) -> Option<AccessPolicy> {
        let access = self.access.lock().clone();
        (access.version > version).then(|| (*access).clone())
    }

    fn remember(&self, policy: AccessPolicy) -> Arc<AccessPolicy> {
        let mut known = self.access.lock();
        if policy.version > known.version {
            *known = Arc::new(policy);
        }
        known.clone()
    }

    /// Reads the policy linearizably. The result may be newer than the copy in memory, because a
    /// write that timed out can still commit.
    pub(super) async fn read_access(
        &self,
        deadline: Duration,
    ) -> Result<Arc<AccessPolicy>, CallError> {
        let view = self.read(deadline).await?;
        let stored = read_access(&*view)?;
        if stored.version > 0 || !self.context.cluster.access().enabled {
            return Ok(self.remember(stored));
        }
        self.replicate_first_policy(deadline).await
    }

    /// Gives region 1 the policy that the stores of a closed cluster have derived by themselves, and
    /// returns region 1's policy. Any change must build on that one, or it would open the cluster.
    async fn replicate_first_policy(
        &self,
        deadline: Duration,
    ) -> Result<Arc<AccessPolicy>, CallError> {
        let (host, cluster) = (&*self.context.host, &self.context.cluster);
        let complete = cluster.wait_until(|cluster| !cluster.has_provisional_policy());
        (within(host, deadline, complete).await)
            .ok_or_else(|| CallError::unavailable(BOOTSTRAPPING))?;
        // The write is refused if a concurrent call was faster, so only the read decides.
        let command = replace_access((*cluster.access()).clone());
        let _ = self.execute(command, deadline).await;
        let view = self.read(deadline).await?;
        match read_access(&*view)? {
            stored if stored.version > 0 => Ok(self.remember(stored)),
            _ => Err(CallError::unavailable(BOOTSTRAPPING)),
        }
    }

    /// Replicates the next version, and sends it to all stores. The caller holds `changing_access`.
    pub(super) async fn write_access(
        self: &Arc<Self>,
        next: AccessPolicy,
    ) -> Result<(), CallError> {
        self.ensure_push(next.version);
        self.write(replace_access(next.clone())).await?;
        self.remember(next);
        Ok(())
    }

    pub(super) async fn get_access(
        &self,
        request: GetAccessRequest,
        deadline: Duration,
    ) -> Result<GetAccessResponse, CallError> {
        let policy = self.read_access(deadline).await?;
        let stores = match request.with_stores {
            true => self.sync_stores(deadline).await,
            false => Vec::new(),
        };
        let policy = Some((*policy).clone());
        Ok(GetAccessResponse { policy, stores })
    }

    pub(super) async fn change_access(
        self: &Arc<Self>,
        request: ChangeAccessRequest,
        deadline: Duration,
    ) -> Result<ChangeAccessResponse, CallError> {
        let unknown = || CallError::invalid("this version does not support the change");
        let (caller, change) = (request.caller, request.change.ok_or_else(unknown)?);
        let caller_under =
            |policy: &AccessPolicy| user_name(policy, &caller, request.caller_names.as_ref());
        let host = &*self.context.host;
        let turn = within(host, deadline, self.changing_access.lock()).await;
        let turn = turn.ok_or_else(|| CallError::unavailable("another change is in progress"))?;
        let known = self.read_access(deadline).await?;
        // Check the role again, because the node that received the call may have an older policy.
        let permissions = Permissions::new(known.clone(), caller_under(&known));
        (permissions.check_role(Role::Admin)).map_err(CallError::invalid)?;
        check_level(&change, self.context.cluster.decisions().level).map_err(CallError::Invalid)?;
        let next = apply(&known, &change, (host.wall_ms() / 1000) as i64);
        let next = next.map_err(|error| match error {
            ChangeError::Invalid(reason) => CallError::Invalid(reason),
            ChangeError::NotFound(reason) => CallError::NotFound(reason),
        })?;
        let is_unchanged = next.is_none();
        if let Some(next) = next {
            if may_lock_out(&known, &next) && !planted!(AccessEnabledUnconfirmed) {
                let stores = self.sync_stores(deadline).await;
                check_lockout(&next, caller_under(&next), &stores).map_err(CallError::Invalid)?;
            }
            let version = next.version;
            self.write_access(next).await?;
            info!(self.context.logger, "access policy changed"; "change" => describe(&change),
                "user" => ?caller, "version" => version);
            host.observe(Observation::AccessChanged);
        }
        drop(turn);
        let stores = self.sync_stores(deadline).await.into_iter();
        let unconfirmed = stores.filter(|store| !store.error.is_empty());
        Ok(ChangeAccessResponse {
            is_unchanged,
            unconfirmed: (unconfirmed.map(|store| (store.store_id, store.error))).collect(),
        })
    }

    /// Sends the policy to all stores, and returns their states in the order of their IDs.
    pub(super) async fn sync_stores(&self, deadline: Duration) -> Vec<StoreAccess> {
        let (context, cluster) = (&*self.context, &self.context.cluster);
        // Stop waiting before the deadline, so that there is time to report to the caller which
        // stores have not confirmed the policy.
        let until = context.now() + SYNC_TIME.min(context.host.time_until(deadline) * 3 / 4);
        let decisions = ClusterDecisions {
            access: self.access_newer_than(0),
            ..self.decisions()
        };
        // Also use the store list, because this store's address book may lack stores that have just
        // joined.
        let listed = decisions.stores.iter().flat_map(|list| &list.records);
        let listed = listed.filter_map(|record| Some(record.store.as_ref()?.id));
        let mut store_ids = Vec::from_iter(listed.chain(cluster.addresses().into_keys()));
        store_ids.retain(|id| !decisions.left_out.contains(id));
        store_ids.sort_unstable();
        store_ids.dedup();
        let decisions = &decisions;
        let sync = |store_id| async move {
            let request = SyncAccessRequest {
                cluster_id: cluster.cluster_id,
                store_id,
                decisions: Some(decisions.clone()),
                boot: cluster.boot(),
            };
            let synced = async {
                if store_id == cluster.store_id {
                    return context.sync_access(&request).await;
                }
                let time = context.host.time_until(until);
                let reply = context.host.call(store_id, Call::SyncAccess(request), time);
                reply.await.map(SyncAccess::response)
            };
            let error = match within(&*context.host, until, synced).await {
                Some(Ok(state)) => return state,
                Some(Err(error)) if !error.to_string().is_empty() => error.to_string(),
                _ => "no response".to_owned(),
            };
            StoreAccess {
                store_id,
                error,
                ..StoreAccess::default()
            }
        };
        let states = stream::iter(store_ids).map(sync);
        let states: Vec<StoreAccess> = states.buffered(CONCURRENT_SYNCS).collect().await;
        if states.iter().all(|store| store.error.is_empty()) {
            let version = decisions.access.as_ref().map_or(0, |policy| policy.version);
            let mut pushes = self.pushes.lock();
            pushes.confirmed = pushes.confirmed.max(version);
        }
        states
    }
}
