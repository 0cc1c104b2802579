//! Calls to the scheduler, through any node.
//!
//! Every node serves the PD protocol and forwards calls to the scheduler's leader. A call goes to
//! the node that responded most recently. If the call fails there, it goes to the next node.
//! `GetMembers` discovers nodes that the caller did not list.
//!
//! Invariants
//! * The first `GetMembers` response decides the client's cluster. Each later scheduler call carries
//!   its ID, and all other calls use only connections that have been checked against it.

pub(crate) mod connect;
mod failover;
mod failures;

use crate::budget::RetryBudget;
use crate::channels::Channels;
use crate::endpoints::Endpoints;
use crate::environment::Environment;
use crate::rpc::timed;
use crate::{Error, Options, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use strata_keys::is_before;
use strata_net::Security;
use strata_proto::{KNOWN_LEADER_ONLY, metapb, pdpb};
use tokio::time::Instant;

pub(crate) use failover::ATTEMPT_TIMEOUT;

/// A region as the scheduler knows it.
#[derive(Debug, Clone, PartialEq)]
pub struct RegionInfo {
    /// The region's ID, range, epoch and peers.
    pub region: metapb::Region,
    /// The region's leader, if known.
    pub leader: Option<metapb::Peer>,
}

/// The position of the requested region relative to a key.
#[derive(Clone, Copy)]
pub(crate) enum Place<'a> {
    /// The region that contains the key.
    At(&'a [u8]),
    /// The region before the one that contains the key.
    Before(&'a [u8]),
}

/// Which peer a lookup may return as a region's leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leader {
    /// Only a leader that the scheduler knows.
    Known,
    /// The known leader or, if there is none, a replica on a live store. That replica can redirect
    /// the client to the leader.
    Presumed,
}

/// A client for the scheduler, StrataKV's equivalent of PD. Clones share connections.
#[derive(Clone)]
pub struct Scheduler {
    shared: Arc<Shared>,
}

struct Shared {
    environment: Environment,
    options: Options,
    channels: Channels,
    endpoints: Arc<Endpoints>,
    operations: AtomicU64,
    /// When and why a call to the scheduler last failed.
    last_failure: Mutex<Option<(Instant, String)>>,
}

/// Access to the header that every response of the PD service has.
pub(crate) trait PdResponse {
    fn header(&self) -> Option<&pdpb::ResponseHeader>;
}

macro_rules! impl_pd_response {
    ($($name:ident),*) => {
        $(impl PdResponse for pdpb::$name {
            fn header(&self) -> Option<&pdpb::ResponseHeader> {
                self.header.as_ref()
            }
        })*
    };
}

impl_pd_response!(
    GetMembersResponse,
    GetRegionResponse,
    ScanRegionsResponse,
    GetStoreResponse,
    GetAllStoresResponse,
    AllocIdResponse,
    ScatterRegionResponse,
    UpdateServiceGcSafePointResponse
);

impl Scheduler {
    /// Returns the options that the client was created with.
    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> u64 {
        self.channels().cluster_id.load(Ordering::Relaxed)
    }

    /// Returns the addresses of all known nodes, starting with those that the caller listed.
    pub fn endpoints(&self) -> Vec<String> {
        self.shared.endpoints.all()
    }

    pub(crate) fn nodes(&self) -> &Endpoints {
        &self.shared.endpoints
    }

    /// Returns the TLS configuration, or `None` if connections are not encrypted.
    pub fn security(&self) -> Option<&Arc<Security>> {
        self.shared.channels.security()
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.shared.environment
    }

    pub(crate) fn channels(&self) -> &Channels {
        &self.shared.channels
    }

    /// Starts the budget for one operation.
    pub(crate) fn budget(&self) -> RetryBudget {
        RetryBudget::start(
            self.environment().clone(),
            self.options(),
            self.next_operation(),
        )
    }

    /// Returns a number that is unique among this client's operations.
    pub(crate) fn next_operation(&self) -> u64 {
        self.shared.operations.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn header(&self) -> pdpb::RequestHeader {
        pdpb::RequestHeader {
            cluster_id: self.cluster_id(),
            ..Default::default()
        }
    }

    /// Returns the scheduler's members and leader, and adds their addresses to the known endpoints.
    /// If a node does not know the leader, the client asks other nodes. If none of those nodes
    /// knows the leader either, the response has no leader.
    ///
    /// # Errors
    /// [`Error::Exhausted`] if no node responds in time.
    pub async fn members(&self) -> Result<pdpb::GetMembersResponse> {
        self.members_within(&mut self.budget()).await
    }

    /// Records the cluster ID of the first response, and rejects later responses with a different
    /// ID.
    fn check_cluster(&self, response: &pdpb::GetMembersResponse) -> Result<()> {
        let named = response
            .header
            .as_ref()
            .map_or(0, |header| header.cluster_id);
        if named == 0 {
            return Err(Error::Malformed("the member list has no cluster ID".into()));
        }
        let (new, order) = (named, Ordering::Relaxed);
        match (self.channels().cluster_id).compare_exchange(0, new, order, order) {
            Err(known) if known != named => Err(Error::Malformed(format!(
                "members of cluster {named}, not of {known}"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the region that contains `key`. The key is compared with the region boundaries as
    /// is, without encoding.
    ///
    /// # Errors
    /// [`Error::Exhausted`] if no node responds in time, and [`Error::Scheduler`] if the scheduler
    /// refuses the call.
    pub async fn region(&self, key: &[u8]) -> Result<RegionInfo> {
        self.region_within(Place::At(key), Leader::Known, &mut self.budget())
            .await
    }

    pub(crate) async fn region_within(
        &self,
        place: Place<'_>,
        leader: Leader,
        budget: &mut RetryBudget,
    ) -> Result<RegionInfo> {
        let (key, relation) = match place {
            Place::At(key) => (key, "for"),
            Place::Before(key) => (key, "before"),
        };
        let environment = self.environment();
        let presumed = |connection, header, time| {
            let request = region_request(header, key);
            match place {
                Place::At(_) => environment.get_region(connection, request, time),
                Place::Before(_) => environment.get_prev_region(connection, request, time),
            }
        };
        let response = match leader {
            Leader::Presumed => self.unary_on_connection(budget, presumed).await?,
            Leader::Known => {
                self.unary(budget, |mut client, header, time| async move {
                    let request = known_leader_only(region_request(header, key), time);
                    match place {
                        Place::At(_) => client.get_region(request).await,
                        Place::Before(_) => client.get_prev_region(request).await,
                    }
                })
                .await?
            }
        };
        region_info(response, || format!("a region {relation} key {key:02x?}"))
    }

    /// Returns the region that precedes the one containing `key`.
    ///
    /// # Errors
    /// [`Error::NotFound`] if `key` is in the first region; otherwise the same as [`Self::region`].
    pub async fn previous_region(&self, key: &[u8]) -> Result<RegionInfo> {
        let (mut key, mut budget) = (key.to_vec(), self.budget());
        loop {
            let found = self.region_within(Place::Before(&key), Leader::Known, &mut budget);
            let found = found.await?;
            // For a boundary that a merge has just removed, the scheduler returns the merged region.
            let (start, end) = (&found.region.start_key, &found.region.end_key);
            if *start >= key || !is_before(&key, end) {
                return Ok(found);
            }
            budget.next_attempt(Duration::ZERO)?;
            key = start.to_vec();
        }
    }

    /// Returns the region with the given ID.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such region; otherwise the same as [`Self::region`].
    pub async fn region_by_id(&self, region_id: u64) -> Result<RegionInfo> {
        let response = self
            .unary(&mut self.budget(), |mut client, header, time| async move {
                let request = pdpb::GetRegionByIdRequest {
                    header: Some(header),
                    region_id,
                    ..Default::default()
                };
                client
                    .get_region_by_id(known_leader_only(request, time))
                    .await
            })
            .await?;
        region_info(response, || format!("region {region_id}"))
    }

    /// Returns up to `limit` regions in key order, from the one that contains `start` up to `end`.
    /// An empty `end` means no upper bound.
    ///
    /// # Errors
    /// Same as [`Self::region`].
    pub async fn scan_regions(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Vec<RegionInfo>> {
        let limit = i32::try_from(limit).unwrap_or(i32::MAX);
        let response = self
            .unary(&mut self.budget(), |mut client, header, time| {
                let request = pdpb::ScanRegionsRequest {
                    header: Some(header),
                    start_key: Bytes::copy_from_slice(start),
                    limit,
                    end_key: Bytes::copy_from_slice(end),
                };
                async move { client.scan_regions(timed(request, time)).await }
            })
            .await?;
        response
            .regions
            .into_iter()
            .map(|found| {
                let region = found
                    .region
                    .ok_or_else(|| Error::Malformed("a region without metadata".into()))?;
                Ok(RegionInfo {
                    region,
                    leader: known_peer(found.leader),
                })
            })
            .collect()
    }

    /// Returns all regions in key order. They are fetched in pages.
    ///
    /// # Errors
    /// Same as [`Self::region`].
    pub async fn all_regions(&self) -> Result<Vec<RegionInfo>> {
        const PAGE: usize = 1024;
        let mut all: Vec<RegionInfo> = Vec::new();
        let mut start = Bytes::new();
        loop {
            let page = self.scan_regions(&start, b"", PAGE).await?;
            let Some(last) = page.last() else {
                return Ok(all);
            };
            let next = last.region.end_key.clone();
            // Between the two page fetches, the last regions of the previous page may have been
            // merged into the first region of this page. Remove those stale regions.
            let first = &page[0].region.start_key;
            all.truncate(all.partition_point(|known| known.region.start_key < *first));
            all.extend(page);
            if next.is_empty() {
                return Ok(all);
            }
            if next <= start {
                return Err(Error::Malformed("regions are not in key order".into()));
            }
            start = next;
        }
    }

    /// Returns the store with the given ID.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such store; otherwise the same as [`Self::region`].
    pub async fn store(&self, store_id: u64) -> Result<metapb::Store> {
        self.store_within(store_id, &mut self.budget()).await
    }

    pub(crate) async fn store_within(
        &self,
        store_id: u64,
        budget: &mut RetryBudget,
    ) -> Result<metapb::Store> {
        let response = self
            .unary_on_connection(budget, |connection, header, time| {
                let request = pdpb::GetStoreRequest {
                    header: Some(header),
                    store_id,
                };
                self.environment().get_store(connection, request, time)
            })
            .await?;
        response
            .store
            .filter(|store| store.id == store_id)
            .ok_or_else(|| Error::NotFound(format!("store {store_id}")))
    }

    /// Returns all stores, including tombstone stores.
    ///
    /// # Errors
    /// Same as [`Self::region`].
    pub async fn all_stores(&self) -> Result<Vec<metapb::Store>> {
        let response = self
            .unary(&mut self.budget(), |mut client, header, time| async move {
                let request = pdpb::GetAllStoresRequest {
                    header: Some(header),
                    exclude_tombstone_stores: false,
                };
                client.get_all_stores(timed(request, time)).await
            })
            .await?;
        Ok(response.stores)
    }

    /// Allocates `count` consecutive IDs that have never been used, and returns the highest.
    ///
    /// # Errors
    /// Same as [`Self::region`]. A lost response only wastes IDs.
    pub async fn alloc_ids(&self, count: u32) -> Result<u64> {
        let response = self
            .unary(&mut self.budget(), |mut client, header, time| async move {
                let request = pdpb::AllocIdRequest {
                    header: Some(header),
                    count,
                };
                client.alloc_id(timed(request, time)).await
            })
            .await?;
        Ok(response.id)
    }
}

/// Builds a region lookup for [`Leader::Known`].
fn known_leader_only<T>(message: T, time: Duration) -> tonic::Request<T> {
    let mut request = timed(message, time);
    let set = tonic::metadata::MetadataValue::from_static("1");
    request.metadata_mut().insert(KNOWN_LEADER_ONLY, set);
    request
}

fn region_request(header: pdpb::RequestHeader, key: &[u8]) -> pdpb::GetRegionRequest {
    pdpb::GetRegionRequest {
        header: Some(header),
        region_key: Bytes::copy_from_slice(key),
        ..Default::default()
    }
}

fn region_info(response: pdpb::GetRegionResponse, what: impl Fn() -> String) -> Result<RegionInfo> {
    let region = response.region.ok_or_else(|| Error::NotFound(what()))?;
    Ok(RegionInfo {
        region,
        leader: known_peer(response.leader),
    })
}

/// Maps a peer with ID 0 to `None`, because ID 0 means "no peer" in the protocol.
fn known_peer(peer: Option<metapb::Peer>) -> Option<metapb::Peer> {
    peer.filter(|peer| peer.id != 0)
}
