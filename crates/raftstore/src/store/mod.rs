//! The store FSM, which tracks the store's regions and starts their peers.
//!
//! At startup, the FSM first finishes any interrupted peer destructions. It then reads every
//! region's record from the data engine, in region ID order, and opens the replica on both engines.
//! Opening a replica checks that no log entry is missing (rule `start-check`). A store with
//! inconsistent state does not start.
//!
//! Each region's peer is assigned to a Raft shard, its apply state goes to an apply shard, and its
//! entry is added to `LocalRegions`.
//!
//! Invariants:
//! * No two regions in `LocalRegions` overlap.
//! * A region is in `LocalRegions` if and only if a shard owns its peer. The exception is the
//!   source of a completed merge, which leaves `LocalRegions` just before its peer is destroyed.
//!
//! See `strata_storage` for what bootstrapping writes to an empty store.

pub(crate) mod core;
pub(crate) mod events;
pub(crate) mod expiry;
pub(crate) mod resize;

use std::collections::BTreeMap;
use std::sync::Arc;

use strata_keys::is_before;
use strata_planted_faults::planted;
use strata_proto::metapb::{Peer as PeerRecord, Region};
use strata_proto::raft_serverpb::PeerState;
use strata_proto::stratapb::MergeStatus;
use strata_storage::snapshot::{
    SnapshotEngine, SnapshotError, SnapshotManager, overlaps, recover_install,
};
use strata_storage::{
    Durability, Engine, Engines, PeerStorage, merge_status, read_all_region_states,
    read_apply_state, read_region_state,
};

use crate::apply::ApplyShard;
use crate::gate::Gate;
use crate::held_logs::HeldLogs;
use crate::journal::Journal;
use crate::local_regions::{
    LocalRegion, LocalRegions, LocalRegionsCell, PeerView, SYSTEM_REGION_ID,
};
use crate::message::shard::{ShardEvent, StoreResponse, apply_shard_of, shard_of};
use crate::message::split::NewPeer;
use crate::message::store::StoreRequest;
use crate::metrics::StoreMetrics;
use crate::options::StoreOptions;
use crate::peer::Peer;
use crate::region::create::{Covered, Creations, TombstoneOf};
use crate::region::destroy::finish_destroy;
use crate::region::snapshot::reservation::Reservations;
use crate::shard::Shard;
use crate::subscriptions::Subscriptions;
use crate::system::SystemStateMachine;
use crate::time::Now;

/// The reason why a store cannot start from its state on disk.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// An engine failed, a record is corrupt, or a region's startup check failed.
    #[error(transparent)]
    Storage(#[from] strata_storage::Error),
    /// A snapshot install was interrupted by a crash, and cannot be repeated.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A region's Raft state is inconsistent.
    #[error("region {region_id}: {error}")]
    Raft {
        /// The region.
        region_id: u64,
        /// The inconsistency.
        error: strata_raft::Error,
    },
    /// A region's record lists no peer on this store.
    #[error("region {region_id} has no peer on store {store_id}")]
    NoPeerHere {
        /// The region.
        region_id: u64,
        /// This store.
        store_id: u64,
    },
    /// Two regions cover the same keys.
    #[error("regions {first} and {second} overlap")]
    Overlap {
        /// The region with the lower start key.
        first: u64,
        /// The region with the higher start key.
        second: u64,
    },
    /// A region is in a state that this version does not know.
    #[error("region {region_id} is in state {state}, which needs a newer version")]
    UnknownState {
        /// The region.
        region_id: u64,
        /// The numeric value of the state.
        state: i32,
    },
}

/// Tracks the regions of a store and creates their peers.
pub struct StoreFsm<E: SnapshotEngine> {
    store_id: u64,
    raft_shards: usize,
    local_regions: Arc<LocalRegionsCell>,
    reservations: Reservations<E::Files>,
    creations: Creations,
}

/// The components of a store after loading.
pub struct LoadedStore<E: SnapshotEngine> {
    /// The store FSM.
    pub fsm: StoreFsm<E>,
    /// The raft shards with their peers.
    pub shards: Vec<Shard<E>>,
    /// The apply shards with their regions.
    pub apply_shards: Vec<ApplyShard>,
    /// The gate, which also has the regions.
    pub gate: Gate<E>,
    /// The metrics that all components share.
    pub metrics: Arc<StoreMetrics>,
    /// Limits on the logs that are retained for recovering followers.
    pub held_logs: Arc<HeldLogs>,
}

impl<E: SnapshotEngine> StoreFsm<E> {
    /// Handles a request and returns its responses.
    pub fn handle(&mut self, now: Now, request: StoreRequest) -> Vec<StoreResponse> {
        match request {
            StoreRequest::Reserve { region, message } => {
                let region_id = region.id;
                let within = self.creations.within(&region);
                let result = match within.first().copied() {
                    None => self
                        .reservations
                        .reserve(&self.local_regions.load(), &message),
                    // The snapshot's range overlaps other regions whose peers on this store are
                    // still waiting for their first snapshot. The code below drops those peers, so
                    // that this snapshot can be accepted when the leader resends it.
                    Some(other) => Err(SnapshotError::Overlapping { region_id, other }),
                };
                let withdraw = |region_id| {
                    let event = ShardEvent::Withdraw { region_id };
                    self.creations.response(region_id, event)
                };
                // Planted fault: destroys the source before the target's batch is written (rule
                // `source-goes-with-target`).
                let early = (planted!(SourceRemovedBeforeInstall) && result.is_ok())
                    .then(|| {
                        self.local_regions
                            .load()
                            .overlapping(&region)
                            .next()
                            .map(|one| one.id)
                    })
                    .flatten()
                    .map(|region_id| {
                        self.creations
                            .response(region_id, ShardEvent::Absorbed { region_id })
                    });
                let reserved = ShardEvent::Reserved { message, result };
                let reserved = self.creations.response(region_id, reserved);
                within
                    .into_iter()
                    .map(withdraw)
                    .chain(early)
                    .chain([reserved])
                    .collect()
            }
            StoreRequest::EndReservation { region_id } => {
                self.reservations.release(region_id);
                self.retry_held(now)
            }
            StoreRequest::Split {
                region,
                created,
                campaign,
            } => {
                let mut responses = self.split(region, created, campaign);
                responses.extend(self.retry_held(now));
                responses
            }
            StoreRequest::Absorbed { region, source_id } => {
                let mut responses = vec![self.absorb(region, source_id)];
                responses.extend(self.retry_held(now));
                responses
            }
            StoreRequest::Withdrawn { region_id } => {
                // The peer may have reserved a range for a snapshot that was never installed.
                self.reservations.release(region_id);
                self.creations.on_destroyed(region_id);
                self.retry_held(now)
            }
            StoreRequest::SetRegion { region, peer } => {
                if !self.set_region(region, peer) {
                    return Vec::new();
                }
                self.retry_held(now)
            }
            StoreRequest::Unknown { message } => {
                self.create(|creations, covered| creations.on_unknown(now, covered, message))
            }
            StoreRequest::Destroyed { region } => {
                self.reservations.release(region.id);
                let local_regions = self.local_regions.load();
                let next = local_regions.without(local_regions.generation + 1, region.id);
                self.local_regions.swap(next);
                self.creations.on_destroyed(region.id);
                self.retry_held(now)
            }
        }
    }

    /// Retries the buffered messages for peers that do not exist yet, because the key ranges of
    /// those peers may have become free.
    fn retry_held(&mut self, now: Now) -> Vec<StoreResponse> {
        self.create(|creations, covered| creations.retry_held(now, covered))
    }

    /// Runs a step that may create peers, and publishes which ones are being created.
    fn create(
        &mut self,
        step: impl FnOnce(&mut Creations, Covered<'_>) -> Vec<StoreResponse>,
    ) -> Vec<StoreResponse> {
        let (local_regions, reserved) = (self.local_regions.load(), self.reservations.regions());
        let covered = Covered {
            local_regions: &local_regions,
            reserved: &reserved,
        };
        let responses = step(&mut self.creations, covered);
        let creating = self.creations.creating();
        if local_regions.creating != creating {
            let next = local_regions.with_creating(local_regions.generation + 1, creating);
            self.local_regions.swap(next);
        }
        responses
    }

    /// Adds all parts of a split region to `LocalRegions` in one change, and returns the events
    /// that create the new peers.
    fn split(
        &mut self,
        region: Arc<Region>,
        created: Vec<(Arc<Region>, PeerRecord)>,
        campaign: bool,
    ) -> Vec<StoreResponse> {
        let local_regions = self.local_regions.load();
        let old = local_regions.get(region.id);
        let old = old.unwrap_or_else(|| panic!("region {}: split, but not found", region.id));
        let split_off = created.iter().map(|(region, _)| (**region).clone());
        let mut entries = vec![LocalRegion {
            region: region.clone(),
            peer: old.peer,
            shard: old.shard,
            view: old.view.clone(),
            split_off: split_off.collect(),
        }];
        let mut responses = Vec::new();
        for (part, peer) in created {
            let mut others = local_regions.overlapping(&part).map(|other| other.id);
            let overlapping = others.find(|other| *other != region.id);
            drop(others);
            assert_eq!(
                overlapping, None,
                "region {}: split off region {}, overlaps that region",
                part.id, region.id
            );
            self.reservations.release_before(region.id, &part);
            let view = Arc::new(PeerView::new(&part));
            let shard = shard_of(part.id, self.raft_shards);
            entries.push(LocalRegion {
                region: part.clone(),
                peer,
                shard,
                view: view.clone(),
                split_off: Arc::default(),
            });
            let event = ShardEvent::New(NewPeer {
                region: part,
                peer,
                view,
                campaign,
            });
            responses.push(StoreResponse { shard, event });
        }
        let next = local_regions.with(local_regions.generation + 1, entries);
        self.local_regions.swap(next);
        responses
    }

    /// Completes a merge: widens the target `region` and removes the source, in one change of
    /// `LocalRegions`. Returns the event that destroys the source's peer. The source's keys are not
    /// deleted, because the widened region covers them.
    fn absorb(&mut self, region: Arc<Region>, source_id: u64) -> StoreResponse {
        let local_regions = self.local_regions.load();
        let old = local_regions.get(region.id);
        let old = old.unwrap_or_else(|| panic!("region {}: merged, but not found", region.id));
        let entry = LocalRegion {
            peer: region.peer(old.peer.id).unwrap_or(old.peer),
            region,
            shard: old.shard,
            view: old.view.clone(),
            split_off: Arc::default(),
        };
        self.reservations.release(source_id);
        let generation = local_regions.generation + 1;
        let next = local_regions.without(generation, source_id);
        self.local_regions.swap(next.with(generation, [entry]));
        let region_id = source_id;
        (self.creations).response(region_id, ShardEvent::Absorbed { region_id })
    }

    /// Updates a region in `LocalRegions`, or adds the region of a newly created peer. Does nothing
    /// if the region is unchanged. Returns whether any range may have changed.
    fn set_region(&mut self, region: Arc<Region>, peer: PeerRecord) -> bool {
        let local_regions = self.local_regions.load();
        let old = local_regions.get(region.id);
        if old.is_some_and(|old| old.region == region && old.peer == peer)
            || region.peers.is_empty()
        {
            return false;
        }
        let view = match old {
            Some(old) => old.view.clone(),
            None => match self.creations.take_view(region.id) {
                Some(view) => view,
                None => return false,
            },
        };
        let same_range = old.is_some_and(|old| {
            (&old.region.start_key, &old.region.end_key) == (&region.start_key, &region.end_key)
        });
        let reserved = self.reservations.regions();
        let reserved = reserved.iter();
        let reserved = reserved.filter(|other| other.id != region.id && overlaps(&region, other));
        let overlapping = local_regions.overlapping(&region).chain(reserved).next();
        let overlapping = overlapping.map(|other| other.id);
        assert_eq!(
            overlapping, None,
            "region {}: its new range overlaps that of another region",
            region.id
        );
        // At startup, the store identifies its own peer by looking for its store ID in the region's
        // peer list. That lookup must find this peer.
        let own = region.peer_on(self.store_id).map(|own| own.id);
        assert_eq!(
            own,
            Some(peer.id),
            "region {}: it does not name its peer on store {}",
            region.id,
            self.store_id
        );
        let entry = LocalRegion {
            shard: shard_of(region.id, self.raft_shards),
            region,
            peer,
            view,
            split_off: old.map(|old| old.split_off.clone()).unwrap_or_default(),
        };
        let next = local_regions.with(local_regions.generation + 1, [entry]);
        self.local_regions.swap(next);
        !same_range
    }

    /// Loads every region and assigns the peers to shards. `snapshots` manages the store's snapshot files.
    ///
    /// # Errors
    /// See [`LoadError`]. The process must stop.
    pub fn load(
        store_id: u64,
        options: &StoreOptions,
        engines: &Engines<E>,
        system: &Arc<dyn SystemStateMachine>,
        snapshots: SnapshotManager<E::Files>,
        now: Now,
    ) -> Result<LoadedStore<E>, LoadError> {
        let metrics = Arc::new(StoreMetrics::default());
        let tombstone_of = tombstones_in(engines.kv.clone());
        let fsm = StoreFsm {
            store_id,
            raft_shards: options.raft_shards,
            local_regions: Arc::default(),
            reservations: Reservations::new(snapshots),
            creations: Creations::new(store_id, options, metrics.clone(), tombstone_of),
        };
        let held_logs = Arc::new(HeldLogs::new(options.held_log_bytes_max));
        let mut shards: Vec<Shard<E>> = (0..options.raft_shards)
            .map(|index| {
                let (options, engines) = (options.clone(), engines.clone());
                let (metrics, held_logs) = (metrics.clone(), held_logs.clone());
                Shard::new(index, store_id, options, engines, metrics, held_logs)
            })
            .collect();
        let mut apply_shards: Vec<ApplyShard> = (0..options.apply_shards)
            .map(|_| {
                ApplyShard::new(
                    store_id,
                    options.max_apply_batch_bytes,
                    system.clone(),
                    metrics.clone(),
                )
            })
            .collect();
        let mut entries = Vec::new();
        let StoredRegions {
            live,
            tombstones,
            merges,
        } = regions_on_disk(engines)?;
        for region in tombstones {
            if read_apply_state(&engines.kv, region.id)?.is_some() {
                finish_destroy(engines, &region, &live).map_err(strata_storage::Error::from)?;
            }
        }
        for region in live {
            let region = Arc::new(region);
            let (mut peer, entry) = fsm.load_peer(options, engines, &region, now)?;
            let apply_shard = &mut apply_shards[apply_shard_of(region.id, options.apply_shards)];
            apply_shard.add_region(region.clone(), *peer.apply_state());
            if let Some(recorded) = merges.get(&region.id) {
                let status = merge_status(Some(*recorded), peer.apply_state());
                apply_shard.set_merge(region.id, status);
                peer.set_merge(status);
            }
            shards[entry.shard].add_peer(peer);
            entries.push(entry);
        }
        check_overlap(&entries)?;
        let mut regions = LocalRegions::new(1, entries);
        let journal = Journal::open(&engines.kv, now.monotonic);
        let mut journal = journal.map_err(strata_storage::Error::from)?;
        journal.subscriptions = Subscriptions::new(options.subscription_bytes);
        regions.journal = Arc::new(journal);
        for shard in &mut apply_shards {
            shard.journal = regions.journal.clone();
        }
        fsm.local_regions.swap(regions);
        let (regions, kv) = (fsm.local_regions.clone(), engines.kv.clone());
        Ok(LoadedStore {
            fsm,
            shards,
            apply_shards,
            gate: Gate::new(store_id, options.clone(), regions, kv, metrics.clone()),
            metrics,
            held_logs,
        })
    }

    fn load_peer(
        &self,
        options: &StoreOptions,
        engines: &Engines<E>,
        region: &Arc<Region>,
        now: Now,
    ) -> Result<(Peer<E>, LocalRegion), LoadError> {
        let region_id = region.id;
        let own = region.peer_on(self.store_id).ok_or(LoadError::NoPeerHere {
            region_id,
            store_id: self.store_id,
        })?;
        // Rule `install-repeated`: a snapshot install writes one batch to the data engine and then
        // one to the Raft engine. If the store crashed between the two, write the Raft batch now,
        // before the log is read.
        let recovered = recover_install(engines, region_id)?;
        if let Some(batch) = recovered.as_ref().and_then(|found| found.raft.as_ref()) {
            engines
                .raft
                .write(batch, Durability::Synced)
                .map_err(strata_storage::Error::from)?;
        }
        let mut storage = PeerStorage::open(engines, (**region).clone(), own.id)?;
        if recovered.is_some() {
            storage.resume_applying();
        }
        let view = Arc::new(PeerView::default());
        let peer = Peer::new(options, region.clone(), *own, storage, view.clone(), now)
            .map_err(|error| LoadError::Raft { region_id, error })?;
        let entry = LocalRegion {
            region: region.clone(),
            peer: *own,
            shard: shard_of(region_id, options.raft_shards),
            view,
            split_off: Arc::default(),
        };
        Ok((peer, entry))
    }
}

/// Returns a function that reads tombstones from disk on demand. They are not kept in memory,
/// because there is a tombstone for every peer that was ever destroyed.
fn tombstones_in<E: Engine>(kv: E) -> TombstoneOf {
    Box::new(move |region_id| {
        let state = read_region_state(&kv, region_id).inspect_err(|error| {
            assert!(
                error.damage().is_some(),
                "region {region_id}: cannot read its tombstone: {error}"
            );
        })?;
        let gone = state.filter(|state| state.state() == PeerState::Tombstone);
        Ok(gone.and_then(|state| state.region))
    })
}

/// The region records of a store.
#[derive(Default)]
struct StoredRegions {
    live: Vec<Region>,
    tombstones: Vec<Region>,
    /// The merge status of each live region that has one, by region ID.
    merges: BTreeMap<u64, MergeStatus>,
}

fn regions_on_disk<E: Engine>(engines: &Engines<E>) -> Result<StoredRegions, LoadError> {
    let mut stored = StoredRegions::default();
    for record in read_all_region_states(&engines.kv)? {
        let Some(region) = record.region.clone() else {
            continue;
        };
        (stored.merges).extend(record.strata_merge.map(|merge| (region.id, merge)));
        match record.state() {
            PeerState::Normal | PeerState::Applying => stored.live.push(region),
            PeerState::Merging if record.strata_merge.is_some() => stored.live.push(region),
            PeerState::Tombstone => stored.tombstones.push(region),
            PeerState::Merging | PeerState::Unavailable => {
                return Err(LoadError::UnknownState {
                    region_id: region.id,
                    state: record.state,
                });
            }
        }
    }
    Ok(stored)
}

fn check_overlap(entries: &[LocalRegion]) -> Result<(), LoadError> {
    let mut regions: Vec<&Region> = entries
        .iter()
        .map(|entry| &*entry.region)
        .filter(|region| region.id != SYSTEM_REGION_ID)
        .collect();
    regions.sort_by(|a, b| a.start_key.cmp(&b.start_key));
    for &[first, second] in regions.array_windows() {
        if is_before(&second.start_key, &first.end_key) {
            return Err(LoadError::Overlap {
                first: first.id,
                second: second.id,
            });
        }
    }
    Ok(())
}
