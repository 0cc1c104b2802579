//! Caches each region with its leader, and the address of each store.
//!
//! Routes are indexed by start key. A new route replaces all routes that it overlaps, so a key has
//! at most one route. The cache may be stale at any time: stores validate every request, and the
//! client corrects the cache from their errors.
//!
//! The scheduler may be out of date too, and name a leader whose store has just failed. The cache
//! therefore remembers recent failures, so that the client can ask the region's other replicas who
//! the leader is.

use crate::environment::Environment;
use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use strata_keys::{is_before, range_contains};
use strata_proto::metapb;
use tokio::time::Instant;

/// After a request to a store has failed, the client prefers other replicas for this long.
const FAILURE_MEMORY: Duration = Duration::from_secs(5);
/// Maximum number of remembered failures. When the limit is reached, all failures are forgotten,
/// which is safe because they are only hints.
const FAILURES_MAX: usize = 1024;
/// A placeholder region ID, used to record that a store has failed for all of its regions. No real
/// region has this ID.
const ALL_REGIONS: u64 = 0;

/// A region and its presumed leader.
#[derive(Debug, Clone, PartialEq)]
pub struct Route {
    /// The region, as last reported by the scheduler or a store.
    pub region: metapb::Region,
    /// The peer that requests are sent to.
    pub leader: metapb::Peer,
}

impl Route {
    /// Returns whether `key` is in the region's range: start ≤ key < end.
    pub fn contains(&self, key: &[u8]) -> bool {
        contains(&self.region, key)
    }
}

/// Returns whether start ≤ `key` < end. An empty end key means no upper bound.
pub(crate) fn contains(region: &metapb::Region, key: &[u8]) -> bool {
    range_contains(&region.start_key, &region.end_key, key)
}

/// Returns whether the region contains the keys just below `upper`, which must not be empty.
pub(crate) fn reaches_up_to(region: &metapb::Region, upper: &[u8]) -> bool {
    region.start_key.as_ref() < upper
        && (region.end_key.is_empty() || upper <= region.end_key.as_ref())
}

/// Cached region routes and store addresses.
#[derive(Default)]
pub(crate) struct Cache {
    environment: Environment,
    routes: RwLock<BTreeMap<Bytes, Arc<Route>>>,
    addresses: RwLock<BTreeMap<u64, Arc<str>>>,
    /// Maps a store ID and region ID to the time of the last failed request.
    failures: RwLock<BTreeMap<(u64, u64), Instant>>,
}

impl Cache {
    pub(crate) fn new(environment: Environment) -> Self {
        Self {
            environment,
            ..Self::default()
        }
    }

    /// Returns the route of the region that contains `key`.
    pub(crate) fn route(&self, key: &[u8]) -> Option<Arc<Route>> {
        let routes = self.routes.read();
        let upto = (Bound::Unbounded, Bound::Included(key));
        let (_, route) = routes.range::<[u8], _>(upto).next_back()?;
        route.contains(key).then(|| route.clone())
    }

    /// Returns the route of the region that contains the keys just below `upper`. An empty `upper`
    /// selects the last region.
    pub(crate) fn route_below(&self, upper: &[u8]) -> Option<Arc<Route>> {
        let routes = self.routes.read();
        if upper.is_empty() {
            let (_, route) = routes.last_key_value()?;
            return route.region.end_key.is_empty().then(|| route.clone());
        }
        let below = (Bound::Unbounded, Bound::Excluded(upper));
        let (_, route) = routes.range::<[u8], _>(below).next_back()?;
        reaches_up_to(&route.region, upper).then(|| route.clone())
    }

    /// Inserts a route and returns it. If the cache has the same region with a newer epoch, keeps
    /// and returns the cached route instead.
    pub(crate) fn insert(&self, route: Route) -> Arc<Route> {
        let mut routes = self.routes.write();
        let start = route.region.start_key.clone();
        let left = routes.range::<Bytes, _>(..&start).next_back();
        let left = left.filter(|(_, left)| is_before(&start, &left.region.end_key));
        let inside = routes.range::<Bytes, _>(&start..);
        let inside = inside.take_while(|(key, _)| is_before(key, &route.region.end_key));
        let overlapping =
            Vec::from_iter(left.into_iter().chain(inside).map(|(key, _)| key.clone()));
        for key in &overlapping {
            let old = &routes[key];
            if old.region.id == route.region.id && epoch(&route.region) < epoch(&old.region) {
                return old.clone();
            }
        }
        for key in overlapping {
            routes.remove(&key);
        }
        let route = Arc::new(route);
        routes.insert(start, route.clone());
        route
    }

    /// Updates the leader of a route, unless the cached route has already been replaced.
    pub(crate) fn set_leader(&self, old: &Arc<Route>, leader: metapb::Peer) {
        let mut routes = self.routes.write();
        if let Some(current) = routes.get_mut(&old.region.start_key)
            && Arc::ptr_eq(current, old)
        {
            *current = Arc::new(Route {
                region: old.region.clone(),
                leader,
            });
        }
    }

    /// Removes a route, unless it has already been replaced.
    pub(crate) fn forget(&self, old: &Arc<Route>) {
        let mut routes = self.routes.write();
        if routes
            .get(&old.region.start_key)
            .is_some_and(|current| Arc::ptr_eq(current, old))
        {
            routes.remove(&old.region.start_key);
        }
    }

    /// Removes a route and records the failure. Called when the route's store did not serve the
    /// request and gave no leader hint.
    pub(crate) fn on_failure(&self, route: &Arc<Route>) {
        self.forget(route);
        self.record_failure(route.leader.store_id, route.region.id);
    }

    fn record_failure(&self, store_id: u64, region_id: u64) {
        let mut failures = self.failures.write();
        if failures.len() >= FAILURES_MAX {
            failures.clear();
        }
        failures.insert((store_id, region_id), self.environment.now());
    }

    /// Removes all routes to a store that did not respond. If they stayed cached, the client would
    /// wait for a separate timeout for each region that the store led.
    pub(crate) fn on_silence(&self, route: &Arc<Route>) {
        let mut routes = self.routes.write();
        // Search for the store's routes only if this route is still cached. That way, if many
        // requests time out together, only the first one iterates over the cache.
        let current = routes.get(&route.region.start_key);
        if current.is_some_and(|current| Arc::ptr_eq(current, route)) {
            routes.retain(|_, other| other.leader.store_id != route.leader.store_id);
        }
        drop(routes);
        self.record_failure(route.leader.store_id, ALL_REGIONS);
    }

    /// Returns the peer to call. This is normally `named`, the leader according to the scheduler.
    /// If there is no such leader, or its store has just failed, returns a voter instead. It
    /// prefers a voter whose store has not failed, and then the voter whose store failed longest
    /// ago.
    pub(crate) fn choose_peer(
        &self,
        region: &metapb::Region,
        named: Option<metapb::Peer>,
    ) -> Option<metapb::Peer> {
        let failures = self.failures.read();
        let failed_at = |peer: &metapb::Peer| {
            let at = |region_id| failures.get(&(peer.store_id, region_id)).copied();
            at(region.id).max(at(ALL_REGIONS))
        };
        let now = self.environment.now();
        let is_trusted =
            |peer: &metapb::Peer| failed_at(peer).is_none_or(|at| now - at >= FAILURE_MEMORY);
        let peers = region.peers.iter().copied();
        let voters = peers.filter(|peer| peer.role() != metapb::PeerRole::Learner);
        let fallback = || named.into_iter().chain(voters).min_by_key(failed_at);
        named.filter(is_trusted).or_else(fallback)
    }

    /// Returns the cached address of a store.
    pub(crate) fn address(&self, store_id: u64) -> Option<Arc<str>> {
        self.addresses.read().get(&store_id).cloned()
    }

    /// Caches the address of a store.
    pub(crate) fn set_address(&self, store_id: u64, address: &str) -> Arc<str> {
        let address: Arc<str> = address.into();
        self.addresses.write().insert(store_id, address.clone());
        address
    }

    /// Removes the address of a store.
    pub(crate) fn forget_address(&self, store_id: u64) {
        self.addresses.write().remove(&store_id);
    }
}

/// Returns the parts of a region's epoch, in the order in which they are compared.
fn epoch(region: &metapb::Region) -> (u64, u64) {
    let epoch = region.epoch();
    (epoch.version, epoch.conf_ver)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(id: u64, start: &str, end: &str, version: u64) -> Route {
        Route {
            region: metapb::Region {
                id,
                start_key: Bytes::copy_from_slice(start.as_bytes()),
                end_key: Bytes::copy_from_slice(end.as_bytes()),
                region_epoch: Some(metapb::RegionEpoch {
                    conf_ver: 1,
                    version,
                }),
                ..Default::default()
            },
            leader: metapb::Peer {
                id: id * 10,
                store_id: 1,
                ..Default::default()
            },
        }
    }

    fn id(found: Option<Arc<Route>>) -> Option<u64> {
        found.map(|route| route.region.id)
    }

    #[test]
    fn lookup_returns_the_region_that_contains_the_key() {
        let cache = Cache::default();
        cache.insert(route(2, "", "h", 1));
        cache.insert(route(4, "p", "", 1));
        assert_eq!(id(cache.route(b"")), Some(2));
        assert_eq!(id(cache.route(b"g\xff")), Some(2));
        assert_eq!(id(cache.route(b"h")), None, "the end is excluded");
        assert_eq!(id(cache.route(b"p")), Some(4));
        assert_eq!(id(cache.route(b"\xff\xff")), Some(4));
    }

    #[test]
    fn route_below_returns_the_region_just_below_the_bound() {
        let cache = Cache::default();
        cache.insert(route(2, "", "h", 1));
        cache.insert(route(3, "h", "p", 1));
        assert_eq!(id(cache.route_below(b"h")), Some(2));
        assert_eq!(id(cache.route_below(b"h\0")), Some(3));
        assert_eq!(id(cache.route_below(b"p")), Some(3));
        assert_eq!(id(cache.route_below(b"q")), None);
        assert_eq!(
            id(cache.route_below(b"")),
            None,
            "the last region is not cached"
        );
        cache.insert(route(4, "p", "", 1));
        assert_eq!(id(cache.route_below(b"")), Some(4));
    }

    #[test]
    fn new_region_evicts_overlapping_regions() {
        let cache = Cache::default();
        cache.insert(route(2, "", "h", 1));
        cache.insert(route(3, "h", "p", 1));
        cache.insert(route(9, "c", "k", 2));
        assert_eq!(id(cache.route(b"a")), None);
        assert_eq!(id(cache.route(b"d")), Some(9));
        assert_eq!(id(cache.route(b"j")), Some(9));
        assert_eq!(id(cache.route(b"m")), None);
    }

    #[test]
    fn older_epoch_of_a_cached_region_is_ignored() {
        let cache = Cache::default();
        cache.insert(route(2, "", "h", 5));
        assert_eq!(cache.insert(route(2, "", "z", 4)).region.end_key, "h");
        assert_eq!(cache.insert(route(2, "", "z", 6)).region.end_key, "z");
    }

    #[tokio::test(start_paused = true)]
    async fn store_is_avoided_for_one_region_if_failed_and_for_all_regions_if_unresponsive() {
        let (cache, failed) = (Cache::default(), Arc::new(route(2, "", "h", 1)));
        let peer = |store_id| metapb::Peer {
            store_id,
            ..Default::default()
        };
        let chosen = |id| {
            let region = metapb::Region {
                id,
                peers: vec![peer(1), peer(2)],
                ..Default::default()
            };
            cache.choose_peer(&region, Some(peer(1))).unwrap().store_id
        };
        cache.on_failure(&failed);
        assert_eq!((chosen(2), chosen(3)), (2, 1));
        cache.on_silence(&failed);
        assert_eq!((chosen(2), chosen(3)), (2, 2));
    }

    #[test]
    fn removing_an_already_replaced_route_has_no_effect() {
        let cache = Cache::default();
        let old = cache.insert(route(2, "", "h", 1));
        let leader = metapb::Peer {
            id: 21,
            store_id: 2,
            ..Default::default()
        };
        cache.set_leader(&old, leader);
        assert_eq!(cache.route(b"a").unwrap().leader, leader);
        cache.forget(&old);
        assert_eq!(id(cache.route(b"a")), Some(2), "the patched route stays");
    }
}
