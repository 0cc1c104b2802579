//! Calls to the scheduler, through any node.
//!
//! Every node serves the PD protocol and forwards calls to the scheduler's leader. A call goes to
//! the node that responded most recently. If the call fails there, it goes to the next node.
//! `GetMembers` discovers nodes that the caller did not list.
//!
//! Invariants
//! * The first `GetMembers` response decides the client's cluster. Each later scheduler call carries
//!   its ID, and all other calls use only connections that have been checked against it.

mod failover;
mod failures;

use crate::budget::RetryBudget;
use crate::channels::{self, Channels};
use crate::endpoints::Endpoints;
use crate::environment::Environment;
use crate::{Error, Options, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use strata_keys::is_before;
use strata_net::Security;
use strata_proto::{KNOWN_LEADER_ONLY, PERMISSION_DENIED, metapb, pdpb};
use tokio::time::Instant;

pub(crate) use failover::ATTEMPT_TIMEOUT;

/// Maximum length of a server's message in an error, in characters.
const LINE_CHARS_MAX: usize = 500;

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
    /// Connects to a cluster through one or more of its nodes, each given as `HOST:PORT`. A host
    /// name may have the addresses of several nodes.
    ///
    /// # Errors
    /// [`Error::BadEndpoint`] if the list is empty or an endpoint is invalid, [`Error::Refused`] if
    /// access control does not know the caller, and [`Error::Exhausted`] if no node responds in
    /// time.
    pub async fn connect<S: AsRef<str>>(endpoints: &[S], options: Options) -> Result<Self> {
        Self::connect_with(endpoints, options, None).await
    }

    /// Like [`Scheduler::connect`], but uses TLS if `security` is set.
    ///
    /// # Errors
    /// Same as [`Scheduler::connect`].
    pub async fn connect_with<S: AsRef<str>>(
        endpoints: &[S],
        options: Options,
        security: Option<Arc<Security>>,
    ) -> Result<Self> {
        let scheduler = Self::new_in(Environment::default(), endpoints, options, security)?;
        scheduler.members().await?;
        Ok(scheduler)
    }

    /// Like [`Scheduler::connect_with`], for a client that runs inside `node`.
    ///
    /// # Errors
    /// Same as [`Scheduler::connect`].
    #[doc(hidden)]
    pub async fn connect_inside(
        node: crate::OwnNode,
        options: Options,
        security: Option<Arc<Security>>,
    ) -> Result<Self> {
        let dialing = Self::new_in(Environment::default(), &[&node.address], options, security)?;
        let mut channels = dialing.channels().clone();
        channels.own_node = Some(node);
        let scheduler = dialing.derive(dialing.options().clone(), channels);
        scheduler.members().await?;
        Ok(scheduler)
    }

    /// Creates a client that learns the cluster ID from its first member list.
    pub(crate) fn new_in<S: AsRef<str>>(
        environment: Environment,
        endpoints: &[S],
        options: Options,
        security: Option<Arc<Security>>,
    ) -> Result<Self> {
        let is_secure = |endpoint: &&S| endpoint.as_ref().trim().starts_with("https://");
        if let (None, Some(endpoint)) = (&security, endpoints.iter().find(is_secure)) {
            return Err(Error::BadEndpoint {
                endpoint: endpoint.as_ref().into(),
                reason: "https:// needs certificates".into(),
            });
        }
        let addresses = endpoints
            .iter()
            .map(|endpoint| channels::normalize(endpoint.as_ref()))
            .collect::<Result<Vec<_>>>()?;
        let endpoints = Endpoints::new(addresses).ok_or_else(|| Error::BadEndpoint {
            endpoint: String::new(),
            reason: "the list of endpoints is empty".into(),
        })?;
        Ok(Self {
            shared: Arc::new(Shared {
                environment,
                channels: Channels::new(&options, security),
                options,
                endpoints: Arc::new(endpoints),
                operations: AtomicU64::new(0),
                last_failure: Mutex::default(),
            }),
        })
    }

    /// Returns a client whose calls have only the rights of `user`, as do those of all clients
    /// created from it. It shares connections with this one, but no stream. Stores accept such calls
    /// only from nodes.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the name cannot be sent in a header.
    #[doc(hidden)]
    pub fn acting_for(&self, user: &str) -> Result<Scheduler> {
        let mut options = self.options().clone();
        // Users must not back off in step.
        options.seed = options.seed.wrapping_add(self.next_operation());
        Ok(self.derive(options, self.channels().acting_for(user)?))
    }

    /// Returns a client of the same cluster with other options. It shares this client's
    /// connections, which keep their original options. Use this instead of connecting to
    /// [`Self::endpoints`] again, because an advertised address among them could lead to another
    /// cluster.
    #[doc(hidden)]
    pub fn with_options(&self, options: Options) -> Scheduler {
        self.derive(options, self.channels().clone())
    }

    fn derive(&self, options: Options, channels: Channels) -> Scheduler {
        let shared = Arc::new(Shared {
            environment: self.environment().clone(),
            options,
            channels,
            endpoints: self.shared.endpoints.clone(),
            operations: AtomicU64::new(0),
            last_failure: Mutex::default(),
        });
        Self { shared }
    }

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

/// Wraps a message in a request with the given timeout.
pub(crate) fn timed<T>(message: T, time: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(time);
    request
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

/// Returns whether the status is final. Every node would return the same final status, so retrying
/// is pointless. An HTTP/2 error is never final, because its status code comes from the transport
/// and not from the service.
pub(crate) fn is_final(status: &tonic::Status) -> bool {
    use tonic::Code;
    let final_code = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::Unimplemented
            | Code::NotFound
            | Code::OutOfRange
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::ResourceExhausted
    );
    final_code && !channels::is_http2_error(status)
}

/// If the status is a refusal by access control, returns the corresponding error.
pub(crate) fn denial(status: &tonic::Status) -> Option<Error> {
    let is_denied = status.code() == tonic::Code::PermissionDenied
        && status.message().starts_with(PERMISSION_DENIED);
    is_denied.then(|| Error::refused(status.message()))
}

/// Returns the first line of a server's message, truncated to a maximum length. Control characters
/// are replaced, so that a terminal does not interpret them.
pub(crate) fn first_line(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    line.chars()
        .take(LINE_CHARS_MAX)
        .map(|char| {
            if char.is_control() {
                char::REPLACEMENT_CHARACTER
            } else {
                char
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http2_error_is_not_a_final_status() {
        for reason in [
            h2::Reason::ENHANCE_YOUR_CALM,
            h2::Reason::INADEQUATE_SECURITY,
            h2::Reason::CANCEL,
        ] {
            let status = tonic::Status::from_error(h2::Error::from(reason).into());
            assert!(!is_final(&status), "{status:?}");
        }
        assert!(is_final(&tonic::Status::resource_exhausted("too large")));
        assert!(is_final(&tonic::Status::permission_denied("not here")));
        assert!(!is_final(&tonic::Status::unavailable("later")));
    }
}
