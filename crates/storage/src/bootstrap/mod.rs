//! The initial state of a cluster, as a pure function of the command line.
//!
//! Every node independently computes the same layout: the cluster ID, and the regions with their
//! ranges, peers and stores. No coordination is needed, and the nodes cannot disagree.
//!
//! * [`ClusterSpec::layout`] computes all regions.
//! * [`write_bootstrap`] writes this store's replicas to both engines.
//! * [`mark_admitted`] records that all other initial stores know this directory's incarnation. The
//!   incarnation is a random number that distinguishes directories with the same store ID.
//! * [`read_ident`] reads the identity from both engines and compares the two copies.
//!
//! Invariants
//! * The user regions cover the whole key space without overlap, in ID order.
//! * All IDs assigned here are below [`FIRST_ALLOCATED_ID`].
//! * The data engine's `StoreIdent` is written last. Until then the directory is considered new,
//!   and the bootstrap is repeated.

mod write;

use strata_keys::{Mode, PREFIX_BYTES, memcomparable};
use strata_proto::metapb::{Peer, Region, RegionEpoch};
use strata_proto::stratapb::StoreIdent;

pub use write::{
    first_apply_state, first_raft_state, mark_admitted, read_ident, rename_cluster, write_bootstrap,
};

/// The region that holds the scheduler's state; it has no range and is hidden from clients.
pub const SYSTEM_REGION_ID: u64 = 1;
/// The first ID that is allocated at run time.
pub const FIRST_ALLOCATED_ID: u64 = 1_000_000;
/// The initial value of the truncated, applied and committed indexes, for a region that is created
/// by bootstrap or by a split.
pub const BOOTSTRAP_INDEX: u64 = 5;
/// The initial term of a region created by bootstrap or by a split.
pub const BOOTSTRAP_TERM: u64 = 5;
/// Version of the data directory layout.
pub const FORMAT_VERSION: u32 = 2;
/// Minimum number of user regions: the five `FIXED_BOUNDARIES` always create six regions.
pub const REGIONS_MIN: u32 = 6;
/// Maximum number of user regions.
pub const REGIONS_MAX: u32 = 10_000;

/// Base of the initial peer IDs. It exceeds all initial region IDs, so that peer IDs and region IDs
/// never collide.
const FIRST_PEER_ID: u64 = 100_000;
/// Number of peer IDs reserved for each region.
const PEER_IDS_PER_REGION: u64 = 8;
/// Maximum number of replicas of a region.
const REPLICAS_MAX: u32 = 5;

const _: () = assert!(REGIONS_MAX as u64 + 1 < FIRST_PEER_ID);
const _: () = assert!((REPLICAS_MAX as u64) <= PEER_IDS_PER_REGION);
const _: () =
    assert!(FIRST_PEER_ID + (REGIONS_MAX as u64 + 2) * PEER_IDS_PER_REGION < FIRST_ALLOCATED_ID);

/// Region boundaries that every cluster starts with. Four of them are the start and end of the
/// default API v2 keyspace, for raw (`r`) and for transactional (`x`) keys. The fifth boundary
/// comes after all user keys.
const FIXED_BOUNDARIES: [[u8; PREFIX_BYTES]; 5] = [
    Mode::Raw.prefix(0),
    Mode::Raw.prefix(1),
    Mode::Txn.prefix(0),
    Mode::Txn.prefix(1),
    [0xff; PREFIX_BYTES],
];

/// Returns whether a region boundary must never be removed. This applies to the boundaries that
/// every cluster starts with, and to the start and end of each API v2 keyspace.
#[must_use]
pub fn is_fixed_boundary(boundary: &[u8]) -> bool {
    let Some(prefix) = boundary.first_chunk::<PREFIX_BYTES>() else {
        return false;
    };
    (Mode::of(prefix).is_some() || FIXED_BOUNDARIES.contains(prefix))
        && memcomparable::encode(prefix) == boundary
}

/// Why a command line cannot be used to bootstrap a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The store list is empty, or contains a duplicate or out-of-range ID.
    #[error("the initial stores {0:?} must be distinct IDs above 0 and below 1000000")]
    Stores(Vec<u64>),
    /// Too few or too many regions.
    #[error("{0} regions requested; the number must be 6 to 10000")]
    Regions(u32),
    /// The number of replicas is invalid.
    #[error(
        "{replicas} replicas requested on {stores} stores; the number must be 1, 3 or 5, with at \
         most one per store"
    )]
    Replicas {
        /// Requested number of replicas.
        replicas: u32,
        /// Number of initial stores.
        stores: usize,
    },
}

/// Specification of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSpec {
    stores: Vec<u64>,
    token: String,
    regions: u32,
    replicas: u32,
}

impl ClusterSpec {
    /// Validates the bootstrap flags. `stores` lists the IDs of the initial stores in any order.
    ///
    /// # Errors
    /// If the store IDs, the number of regions or the number of replicas are invalid.
    pub fn new(
        stores: &[u64],
        token: &str,
        regions: u32,
        replicas: u32,
    ) -> Result<Self, SpecError> {
        let mut sorted = stores.to_vec();
        sorted.sort_unstable();
        let distinct = sorted.windows(2).all(|pair| pair[0] < pair[1]);
        let in_range = |id: &u64| (1..FIRST_ALLOCATED_ID).contains(id);
        if sorted.is_empty() || !distinct || !sorted.iter().all(in_range) {
            return Err(SpecError::Stores(stores.to_vec()));
        }
        if !(REGIONS_MIN..=REGIONS_MAX).contains(&regions) {
            return Err(SpecError::Regions(regions));
        }
        if !matches!(replicas, 1 | 3 | 5) || replicas as usize > sorted.len() {
            let stores = sorted.len();
            return Err(SpecError::Replicas { replicas, stores });
        }
        Ok(Self {
            stores: sorted,
            token: token.to_owned(),
            regions,
            replicas,
        })
    }

    /// Returns the IDs of the initial stores in ascending order.
    #[must_use]
    pub fn stores(&self) -> &[u64] {
        &self.stores
    }

    /// Returns the cluster ID, which is never 0. It is a hash of the store IDs, the token, and the
    /// numbers of regions and replicas. Addresses are excluded because they may change.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        let mut bytes = Vec::new();
        bytes.extend_from_slice(&(self.stores.len() as u64).to_be_bytes());
        for store in &self.stores {
            bytes.extend_from_slice(&store.to_be_bytes());
        }
        bytes.extend_from_slice(&self.regions.to_be_bytes());
        bytes.extend_from_slice(&self.replicas.to_be_bytes());
        bytes.extend_from_slice(self.token.as_bytes());
        hash64(&bytes).max(1)
    }

    /// Returns the identity of a new data directory for `store_id`, with the `admitted` flag unset.
    /// The caller chooses `incarnation` at random.
    #[must_use]
    pub fn ident(&self, store_id: u64, incarnation: u64) -> StoreIdent {
        StoreIdent {
            cluster_id: self.cluster_id(),
            store_id,
            incarnation,
            format_version: FORMAT_VERSION,
            admitted: false,
            regions: self.regions,
            replicas: self.replicas,
            initial_stores: self.stores.clone(),
            cluster_token_hash: token_hash(&self.token),
            api_v1: 0,
            rename_mask: 0,
            began_closed: false,
        }
    }

    /// Returns all initial regions: the system region, then the user regions in key order.
    #[must_use]
    pub fn layout(&self) -> Vec<Region> {
        layout(&self.stores, self.regions, self.replicas)
    }
}

/// Returns the initial regions of the cluster that `ident` belongs to.
///
/// # Errors
/// If the identity contains invalid bootstrap parameters.
pub fn layout_of_ident(ident: &StoreIdent) -> Result<Vec<Region>, SpecError> {
    let spec = ClusterSpec::new(&ident.initial_stores, "", ident.regions, ident.replicas)?;
    Ok(spec.layout())
}

/// Returns the hash of a cluster token, as stored in the data directory.
#[must_use]
pub fn token_hash(token: &str) -> u64 {
    hash64(token.as_bytes())
}

/// Returns the ID of the peer at `position` in an initial region's peer list:
/// `100000 + 8 * region_id + position`.
#[must_use]
pub fn peer_id(region_id: u64, position: usize) -> u64 {
    FIRST_PEER_ID + region_id * PEER_IDS_PER_REGION + position as u64
}

/// Returns the number of replicas of the system region: the largest of 5, 3 and 1 that does not
/// exceed `stores`.
#[must_use]
pub fn system_replicas(stores: usize) -> usize {
    match stores {
        5.. => 5,
        3 | 4 => 3,
        _ => 1,
    }
}

fn layout(stores: &[u64], regions: u32, replicas: u32) -> Vec<Region> {
    let system = &stores[..system_replicas(stores.len())];
    let mut all = vec![region(SYSTEM_REGION_ID, Vec::new(), Vec::new(), system)];
    let mut boundaries = boundaries(regions);
    boundaries.push(Vec::new());
    let mut start = Vec::new();
    for (id, end) in (SYSTEM_REGION_ID + 1..).zip(boundaries) {
        // Region r is placed on the stores at positions r, r+1, ..., wrapping around.
        let at = |position| stores[(id as usize + position) % stores.len()];
        let store_ids: Vec<_> = (0..replicas as usize).map(at).collect();
        all.push(region(id, start, end.clone(), &store_ids));
        start = end;
    }
    all
}

fn region(id: u64, start: Vec<u8>, end: Vec<u8>, stores: &[u64]) -> Region {
    let peer = |(position, store_id): (usize, &u64)| Peer {
        id: peer_id(id, position),
        store_id: *store_id,
        ..Peer::default()
    };
    Region {
        id,
        start_key: start.into(),
        end_key: end.into(),
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version: 1,
        }),
        peers: stores.iter().enumerate().map(peer).collect(),
        ..Region::default()
    }
}

/// Returns the boundaries between `regions` user regions, in ascending order.
///
/// Besides the fixed boundaries, there are `n = regions - 6` evenly spaced boundaries. Boundary `i`
/// is the encoding of the two-byte number `i * 65536 / (n + 1)`. These boundaries are distinct
/// because `n < 65536`. They also differ from all fixed boundaries, because those encode four bytes
/// rather than two.
fn boundaries(regions: u32) -> Vec<Vec<u8>> {
    let extra = u64::from(regions - REGIONS_MIN);
    let mut boundaries: Vec<_> = FIXED_BOUNDARIES
        .iter()
        .map(|key| memcomparable::encode(key))
        .collect();
    for i in 1..=extra {
        let at = (i * 65_536 / (extra + 1)) as u16;
        boundaries.push(memcomparable::encode(&at.to_be_bytes()));
    }
    boundaries.sort_unstable();
    for pair in boundaries.windows(2) {
        assert!(pair[0] < pair[1], "an empty region at {:?}", pair[0]);
    }
    boundaries
}

/// Computes 64-bit FNV-1a followed by the MurmurHash3 finalizer. The result is the same on every
/// machine and in every version. It distinguishes clusters and snapshots, but is not
/// cryptographically secure.
pub(crate) fn hash64(bytes: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325u64;
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests;
