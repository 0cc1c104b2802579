//! Creates, disables, enables and deletes keyspaces, on the node that receives the call.
//!
//! Each step is idempotent, and the keyspace's record in region 1 determines the next step. Any
//! node can therefore continue a change.
//!
//! Invariants
//! * Two steps precede the creation of a keyspace. Its key ranges are checked to hold no data, not
//!   even deleted versions, and regions are split at its bounds.
//! * Data is deleted only while its keyspace is ARCHIVED, a state that leads only to TOMBSTONE.
//!
//! A store may accept a write just before the keyspace is disabled. If that write is still pending
//! when the region's part of the keyspace is deleted, it survives the deletion. No other keyspace
//! can see it, because IDs are never reused.

mod data;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_access::{
    KEYSPACE_ID_MAX, apply, check_keyspace_name, find_keyspace, keyspace_ranges, keyspace_record,
};
use strata_keys::memcomparable;
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::pdpb::SplitRegionsRequest;
use strata_proto::refusal::{KEYSPACE_BEING_DELETED, KEYSPACE_MISSING};
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{
    AccessPolicy, ChangeAccessRequest, ChangeKeyspaceRequest, ChangeKeyspaceResponse,
    GetAccessRequest, PutKeyspace,
};

use crate::calls::{self, CallError};
use crate::locator::Locator;
use data::Data;
pub use data::RegionLeaders;

/// Maximum number of candidate IDs for a new keyspace. Each candidate is checked for existing data.
const CANDIDATES_MAX: usize = 256;
/// Pause before a failed step is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Minimum remaining time for a retry. With less time, the retry could time out, and that timeout
/// would hide the original error.
const RETRY_TIME_MIN: Duration = Duration::from_millis(500);

/// Executes the keyspace changes that this node receives.
#[derive(Default)]
pub(crate) struct Keyspaces {
    /// The progress of incomplete deletions, by keyspace ID. Each entry holds the keyspace's record
    /// from the start of the deletion, and the key at which to continue. A deletion without an
    /// entry starts again at the first region.
    deletions: Mutex<BTreeMap<u32, (KeyspaceMeta, Bytes)>>,
}

impl Keyspaces {
    /// Works on a change until it is complete or refused, or until the deadline.
    pub(crate) async fn change(
        &self,
        locator: &Locator,
        leaders: &dyn RegionLeaders,
        (caller, request): (&str, ChangeKeyspaceRequest),
        deadline: Duration,
    ) -> Result<ChangeKeyspaceResponse, CallError> {
        let action = Action::try_from(request.action)
            .map_err(|_| CallError::invalid("this version does not support the change"))?;
        check_keyspace_name(&request.name).map_err(CallError::Invalid)?;
        let work = Work {
            keyspaces: self,
            data: Data {
                locator,
                leaders,
                deadline,
            },
            caller,
            action,
            name: request.name,
            id: request.id,
            response: ChangeKeyspaceResponse::default(),
        };
        work.run().await
    }
}

/// Returns the keyspace with this name, unless it has been deleted. Asks region 1 only if the name
/// is missing from this store's copy of the policy. Clients can therefore connect while region 1 is
/// unavailable.
pub(crate) async fn load(
    locator: &Locator,
    name: &str,
    deadline: Duration,
) -> Result<KeyspaceMeta, CallError> {
    check_keyspace_name(name).map_err(CallError::NotFound)?;
    let known = find_keyspace(&locator.context.cluster.access(), name);
    if let Some(keyspace) = known {
        return Ok(keyspace);
    }
    find_keyspace(&read_policy(locator, deadline).await?, name).ok_or_else(|| not_found(name))
}

async fn read_policy(locator: &Locator, deadline: Duration) -> Result<AccessPolicy, CallError> {
    let call = calls::GetAccess(GetAccessRequest { with_stores: false });
    let response = locator.call(call, deadline).await?;
    Ok(response.policy.unwrap_or_default())
}

fn not_found(name: &str) -> CallError {
    CallError::NotFound(KEYSPACE_MISSING.about(format_args!("{name:?}"), ""))
}

/// The state of one call that executes a keyspace change.
struct Work<'a> {
    keyspaces: &'a Keyspaces,
    data: Data<'a>,
    caller: &'a str,
    action: Action,
    name: String,
    /// The keyspace's expected ID, or `None` if any ID is acceptable.
    id: Option<u32>,
    response: ChangeKeyspaceResponse,
}

impl Work<'_> {
    async fn run(mut self) -> Result<ChangeKeyspaceResponse, CallError> {
        let (locator, deadline) = (self.data.locator, self.data.deadline);
        let host = &*locator.context.host;
        let mut policy = read_policy(locator, deadline).await?;
        loop {
            let Err(error) = self.attempt(&policy).await else {
                return Ok(self.response);
            };
            let (is_refusal, waits_for) = match &error {
                CallError::Pending(reason) => (false, reason.clone()),
                CallError::NotLeader(_) | CallError::Unreachable(_) | CallError::Unavailable(_) => {
                    (false, format!("region 1: {error}"))
                }
                _ => (true, "another change is in progress".to_owned()),
            };
            if !is_refusal {
                if host.time_until(deadline) < RETRY_PAUSE + RETRY_TIME_MIN {
                    return Ok(self.incomplete(waits_for));
                }
                host.sleep(RETRY_PAUSE).await;
            }
            // Treat a refusal as final only if the policy has not changed meanwhile. Otherwise
            // retry, because a concurrent creation may have taken the chosen ID.
            match read_policy(locator, deadline).await {
                Ok(newer) if is_refusal && newer.version == policy.version => return Err(error),
                Ok(newer) if host.now() < deadline => policy = newer,
                _ => return Ok(self.incomplete(waits_for)),
            }
        }
    }

    fn incomplete(self, waits_for: String) -> ChangeKeyspaceResponse {
        ChangeKeyspaceResponse {
            waits_for,
            ..self.response
        }
    }

    async fn attempt(&mut self, policy: &AccessPolicy) -> Result<(), CallError> {
        if self.action == Action::Reserve {
            return self.reserve(policy).await;
        }
        if self.action == Action::Delete
            && let Some(known) = self.id.and_then(|id| keyspace_record(policy, id))
            && known.name == self.name
            && known.state() == KeyspaceState::Tombstone
        {
            self.keyspaces.deletions.lock().remove(&known.id);
            self.response.keyspace = Some(known.clone());
            return Ok(());
        }
        let Some(keyspace) = find_keyspace(policy, &self.name) else {
            return match self.action {
                Action::Create | Action::CheckCreate => self.create(policy).await,
                _ => Err(not_found(&self.name)),
            };
        };
        let id = keyspace.id;
        if let Some(wanted) = self.id.filter(|wanted| *wanted != id) {
            return Err(CallError::Invalid(format!(
                "keyspace {:?} already exists with ID {id}, not {wanted}",
                self.name
            )));
        }
        self.response.keyspace = Some(keyspace.clone());
        let found = Some(keyspace.state());
        match self.action {
            Action::Create | Action::CheckCreate if keyspace.state() == KeyspaceState::Archived => {
                Err(CallError::Invalid(
                    KEYSPACE_BEING_DELETED.about(format_args!("{:?}", self.name), ""),
                ))
            }
            Action::Create | Action::CheckCreate => Ok(()),
            Action::Disable => self.put(id, found, KeyspaceState::Disabled).await.map(drop),
            Action::Enable => self.put(id, found, KeyspaceState::Enabled).await.map(drop),
            Action::Delete => self.delete(keyspace).await,
            Action::Reserve => unreachable!("a reservation does not look the name up"),
        }
    }

    fn change_to(&self, id: u32, found: Option<KeyspaceState>, state: KeyspaceState) -> Change {
        Change::PutKeyspace(PutKeyspace {
            id,
            name: self.name.clone(),
            state: state.into(),
            previous: found.map(i32::from),
        })
    }

    /// Records the keyspace's new `state` in region 1, whose leader sends it to all stores. `found`
    /// is the state that the caller last saw. The call fails if the current state is neither
    /// `found` nor `state`. Returns the keyspace's newest record.
    async fn put(
        &mut self,
        id: u32,
        found: Option<KeyspaceState>,
        state: KeyspaceState,
    ) -> Result<KeyspaceMeta, CallError> {
        let (locator, deadline) = (self.data.locator, self.data.deadline);
        let call = calls::ChangeAccess(ChangeAccessRequest {
            caller: self.caller.to_owned(),
            caller_names: None,
            change: Some(self.change_to(id, found, state)),
        });
        // Give this call only half of the remaining time. The leader waits for unresponsive stores,
        // which could leave no time for the later steps.
        let until = locator.context.now() + locator.context.host.time_until(deadline) / 2;
        let recorded = locator.call(call, until).await?;
        self.response.unconfirmed = recorded.unconfirmed;
        self.response.is_changed |= !recorded.is_unchanged;
        let policy = read_policy(locator, deadline).await?;
        self.response.keyspace = keyspace_record(&policy, id).cloned();
        (self.response.keyspace.clone()).ok_or_else(|| not_found(&self.name))
    }

    async fn create(&mut self, policy: &AccessPolicy) -> Result<(), CallError> {
        let id = match self.id {
            Some(id) => id,
            None => self.free_id(policy).await?,
        };
        let found = keyspace_record(policy, id).map(KeyspaceMeta::state);
        // Validate the change first, so that no region is split for a change that will be refused.
        apply(
            policy,
            &self.change_to(id, found, KeyspaceState::Enabled),
            0,
        )
        .map_err(CallError::invalid)?;
        if self.id.is_some() && self.data.exists(id).await? {
            return Err(CallError::Invalid(format!(
                "keyspace {:?} cannot take ID {id}, which already holds data, or deleted data \
                 that GC has yet to remove",
                self.name
            )));
        }
        if self.action == Action::CheckCreate {
            return Ok(());
        }
        self.split(id).await?;
        self.put(id, found, KeyspaceState::Enabled).await.map(drop)
    }

    /// Reserves an ID by recording it as a deleted keyspace, so that no new keyspace takes it.
    async fn reserve(&mut self, policy: &AccessPolicy) -> Result<(), CallError> {
        let id = (self.id).ok_or_else(|| CallError::invalid("a reservation needs an ID"))?;
        self.response.keyspace = keyspace_record(policy, id).cloned();
        if self.response.keyspace.is_none() {
            self.put(id, None, KeyspaceState::Tombstone).await?;
        }
        Ok(())
    }

    /// Returns the lowest ID that has neither a keyspace record nor data. Clients choose their own
    /// key prefixes, so an ID may hold data even if no keyspace was ever created with it.
    async fn free_id(&self, policy: &AccessPolicy) -> Result<u32, CallError> {
        let unrecorded = (1..=KEYSPACE_ID_MAX).filter(|id| keyspace_record(policy, *id).is_none());
        let candidates = Vec::from_iter(unrecorded.take(CANDIDATES_MAX));
        for id in candidates {
            if !self.data.exists(id).await? {
                return Ok(id);
            }
        }
        Err(CallError::Exhausted(format!(
            "no keyspace ID is free: the lowest {CANDIDATES_MAX} IDs without a name hold data"
        )))
    }

    /// Splits regions at a keyspace's bounds, because the keyspace's clients cannot decode a region
    /// boundary that lies outside those bounds.
    async fn split(&self, id: u32) -> Result<(), CallError> {
        let [(raw_start, raw_end), (start, end)] = keyspace_ranges(id);
        let bounds = [raw_start, raw_end, start, end];
        let split_keys = Vec::from(bounds.map(|key| Bytes::from(memcomparable::encode(&key))));
        let call = calls::SplitRegions(SplitRegionsRequest {
            split_keys,
            ..SplitRegionsRequest::default()
        });
        let split = self.data.locator.call(call, self.data.deadline).await?;
        match split.finished_percentage {
            100 => Ok(()),
            _ => Err(CallError::Pending(format!(
                "the regions at the bounds of keyspace {id} are not split yet"
            ))),
        }
    }

    async fn delete(&mut self, keyspace: KeyspaceMeta) -> Result<(), CallError> {
        let (keyspaces, id) = (self.keyspaces, keyspace.id);
        self.id = Some(id);
        let begun = keyspaces.deletions.lock().get(&id).cloned();
        // Resume the earlier deletion only if the keyspace's record is unchanged. A different
        // record means that the keyspace has been deleted and restored in the meantime.
        let (archived, mut next) = match begun.filter(|(archived, _)| *archived == keyspace) {
            Some(begun) => begun,
            None => (self.archive(&keyspace).await?, Bytes::new()),
        };
        while let Some(part) = self.data.part_from(id, &next).await? {
            // Check the keyspace's record again before deleting its data in each region. Another
            // call may have completed the deletion, and a restore may since have written new data
            // to the keyspace.
            let known = self.data.locator.context.cluster.access();
            if archived.state() != KeyspaceState::Archived
                || keyspace_record(&known, id) != Some(&archived)
            {
                return Err(CallError::Pending(
                    "another change is in progress".to_owned(),
                ));
            }
            self.data.delete(&part).await?;
            next = part.end;
            let progress = (archived.clone(), next.clone());
            keyspaces.deletions.lock().insert(id, progress);
        }
        self.put(id, Some(KeyspaceState::Archived), KeyspaceState::Tombstone)
            .await?;
        keyspaces.deletions.lock().remove(&id);
        Ok(())
    }

    /// Archives a keyspace, and checks that every running store has confirmed the change. A store
    /// that has confirmed refuses writes to the keyspace. An unreachable store need not confirm,
    /// because it cannot commit a write. When it reconnects, it receives the new policy in the
    /// handshakes.
    async fn archive(&mut self, keyspace: &KeyspaceMeta) -> Result<KeyspaceMeta, CallError> {
        let (id, found) = (keyspace.id, Some(keyspace.state()));
        let archived = self.put(id, found, KeyspaceState::Archived).await?;
        let links = self.data.locator.context.health.connectivity();
        let links = links.filter(|links| !links.is_cut_off).unwrap_or_default();
        let mut unconfirmed = self.response.unconfirmed.iter();
        match unconfirmed.find(|(store_id, _)| !links.silent.contains(store_id)) {
            None => Ok(archived),
            Some((store_id, reason)) => Err(CallError::Pending(format!(
                "store {store_id} has not confirmed the deletion: {reason}"
            ))),
        }
    }
}
