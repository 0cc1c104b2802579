//! Serves a damaged store's request to be replaced. Before agreeing, the leader asks the other
//! stores to verify their files. The results are kept until the leader's term ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use slog::{info, warn};
use strata_proto::stratapb::replace_store_response::State;
use strata_proto::stratapb::{ReplaceStoreRequest, ReplaceStoreResponse};
use strata_scheduler::{Integrity, Replacement};

use super::Leader;
use crate::calls::CallError;
use crate::health::Condition;

/// How long a successful verification stays valid. A replacement needs valid results from all
/// verifying stores at the same time. The slowest store must therefore finish within this time of
/// the fastest.
const VERIFIED_TIME: Duration = Duration::from_secs(24 * 3600);
/// The minimum pause before a failed verification is repeated. If the failed attempt took longer
/// than this, the pause equals that attempt's duration.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The result of each verification and its expiry time, keyed by the IDs of the damaged store and
/// the verifying store. A result is specific to one damaged store, because the verification must
/// have started after that store asked to be replaced.
pub(super) type Verifications = BTreeMap<(u64, u64), (Integrity, Duration)>;

impl Leader {
    pub(super) async fn replace_store(
        self: &Arc<Self>,
        request: ReplaceStoreRequest,
        deadline: Duration,
    ) -> Result<ReplaceStoreResponse, CallError> {
        let (id, cluster) = (request.store_id, &self.context.cluster);
        if request.cluster_id != cluster.cluster_id
            || request.cluster_token_hash != cluster.ident.cluster_token_hash
        {
            return Err(CallError::invalid("the store belongs to another cluster"));
        }
        let mut decided = Replacement::Granted;
        self.change(deadline, |state, now| {
            let known = self.integrity(now, id);
            let integrity = |other| known.get(&other).cloned().unwrap_or(Integrity::Unknown);
            decided = state.replace_store(now, &request, integrity)?;
            let Replacement::Remove(update) = &decided else {
                return Ok(None);
            };
            warn!(self.context.logger, "removing a damaged store, whose node will join again"; "damaged" => id);
            Ok(Some(update.clone()))
        })
        .await?;
        let (state, reason) = match decided {
            Replacement::Granted => (State::Granted, String::new()),
            Replacement::NoSpace => (State::NoSpace, String::new()),
            Replacement::Blocked(reason) => (State::Blocked, reason),
            Replacement::Remove(_) => unreachable!("the change is repeated until it is replicated"),
            Replacement::Verify(stores) => {
                (stores.iter()).for_each(|other| self.start_verification(id, *other));
                let reason = format!("stores {stores:?} are verifying their files");
                (State::Verifying, reason)
            }
        };
        let state = state.into();
        Ok(ReplaceStoreResponse { state, reason })
    }

    /// Returns what is known about each store's integrity, to decide whether the `damaged` store
    /// can be replaced.
    fn integrity(&self, now: Duration, damaged: u64) -> BTreeMap<u64, Integrity> {
        let mut verifications = self.verifications.lock();
        verifications.retain(|_, (_, until)| now < *until);
        let own = verifications.range((damaged, 0)..=(damaged, u64::MAX));
        let mut known = BTreeMap::from_iter(own.map(|((_, id), (found, _))| (*id, found.clone())));
        let (verdicts, cluster) = (&self.context.health, &self.context.cluster);
        let mut healths = verdicts.reachable();
        healths.insert(cluster.store_id, verdicts.own());
        for id in cluster.addresses().into_keys() {
            let found = match healths.get(&id) {
                None => Integrity::Impaired("is unreachable"),
                Some(health) if health.damaged => Integrity::Damaged,
                // The scheduler checks the lag of each region.
                Some(_) if verdicts.impairment(id) <= Condition::Lagging => continue,
                Some(_) => Integrity::Impaired("is stopping, or has a disk or network problem"),
            };
            known.insert(id, found);
        }
        known
    }

    /// Asks a store to verify its files, unless that verification is already running.
    fn start_verification(self: &Arc<Self>, damaged: u64, store_id: u64) {
        let mut verifications = self.verifications.lock();
        if verifications.contains_key(&(damaged, store_id)) {
            return;
        }
        verifications.insert((damaged, store_id), (Integrity::Unknown, Duration::MAX));
        drop(verifications);
        let (leader, context) = (Arc::downgrade(self), self.context.clone());
        info!(context.logger, "verifying a store before a damaged one is replaced";
            "verifying" => store_id, "damaged" => damaged);
        self.context.host.spawn(Box::pin(async move {
            let began = context.now();
            let found = context.host.verify_store(store_id).await;
            let now = context.now();
            let retry_at = now + RETRY_PAUSE.max(now - began);
            let result = match found {
                Ok(None) => (Integrity::Verified, now + VERIFIED_TIME),
                Ok(Some(_)) => (Integrity::Damaged, retry_at),
                Err(error) => (Integrity::Unverifiable(error.to_string()), retry_at),
            };
            if let Some(leader) = Weak::upgrade(&leader) {
                (leader.verifications.lock()).insert((damaged, store_id), result);
            }
        }));
    }
}
