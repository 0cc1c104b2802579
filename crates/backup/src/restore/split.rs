//! Pre-splits the target's regions before data is written to them. This spreads the load, and
//! avoids size-based splits during the restore.

use bytes::Bytes;
use strata_client::RawClient;
use strata_keys::{is_before, memcomparable};
use strata_proto::stratapb::{ArchiveHeader, Version1Use};
use strata_raftstore::MAX_SPLIT_KEYS;
use strata_storage::keys;

use crate::archive::{Block, bytes_of};
use crate::cluster::is_expired;
use crate::space::SpaceExt;
use crate::{Result, Space};

/// Target size of a region, in bytes of keys and values. It is well below the default of
/// `store.region-split-size`.
const REGION_BYTES: u64 = 48 << 20;
/// Maximum attempts for one split. A split fails if the region has just changed.
const SPLIT_ATTEMPTS: usize = 3;

/// Chooses region boundaries between the blocks of an archive.
pub(super) struct Boundaries {
    /// Whether the API v1 mode is raw. The restore splits at unencoded keys only in raw mode. In
    /// transactional mode, such a split would be refused. If the mode is undecided, such a split
    /// would set the mode to raw as a side effect.
    is_raw: bool,
    now_ms: u64,
    /// The last key seen and its key space. The key is encoded like a region boundary.
    last: Option<(Space, Bytes)>,
    bytes: u64,
}

impl Boundaries {
    pub(super) fn new(header: &ArchiveHeader, now_ms: u64) -> Self {
        Boundaries {
            is_raw: header.api_v1() == Version1Use::Raw,
            now_ms,
            last: None,
            bytes: 0,
        }
    }

    /// Returns the split key if a new region should start with `block`.
    pub(super) fn before(&mut self, block: &Block) -> Option<Bytes> {
        let first = block.space.compared(&block.pairs.first()?.key);
        let last = block.space.compared(&block.pairs.last()?.key);
        let boundary = match self.last.replace((block.space, last)) {
            Some((space, previous)) if space == block.space && self.bytes >= REGION_BYTES => {
                keys::boundary_between(&previous, &first)
            }
            _ => None,
        };
        let boundary = boundary.filter(|key| self.is_raw || memcomparable::is_encoding(key));
        if boundary.is_some() {
            self.bytes = 0;
        }
        let live = block
            .pairs
            .iter()
            .filter(|pair| !is_expired(pair, self.now_ms));
        self.bytes += live.map(bytes_of).sum::<u64>();
        boundary.map(Bytes::from)
    }
}

/// Splits at these boundaries and spreads the new regions' leaders. A refused split is skipped,
/// because the region will be split by size later anyway.
pub(super) async fn split(client: &RawClient, mut boundaries: Vec<Bytes>) -> Result<()> {
    boundaries.sort();
    boundaries.dedup();
    let (mut rest, mut attempt) = (&boundaries[..], 1);
    while let Some(first) = rest.first() {
        let region = client.scheduler().region(first).await?.region;
        if region.start_key >= *first {
            rest = &rest[1..];
            continue;
        }
        let inside = rest.partition_point(|key| is_before(key, &region.end_key));
        let group = &rest[..inside.clamp(1, MAX_SPLIT_KEYS)];
        match client
            .admin()
            .split_region_temporarily(region.id, group)
            .await
        {
            Ok(parts) => {
                let ids = Vec::from_iter(parts.iter().map(|part| part.id));
                scatter(client, &ids).await;
            }
            Err(strata_client::Error::Refused { .. } | strata_client::Error::NotFound(_)) => {
                if attempt < SPLIT_ATTEMPTS {
                    attempt += 1;
                    tokio::time::sleep(crate::cluster::RETRY_PAUSE).await;
                    continue;
                }
            }
            Err(error) => return Err(error.into()),
        }
        (rest, attempt) = (&rest[group.len()..], 1);
    }
    Ok(())
}

/// Scatters the new regions. The scheduler ignores regions that it does not know, so this function
/// first waits until the regions have been reported to it. If scattering fails, balancing spreads
/// the regions later.
async fn scatter(client: &RawClient, region_ids: &[u64]) {
    for _ in 0..SPLIT_ATTEMPTS {
        if client.scheduler().region_by_id(region_ids[0]).await.is_ok() {
            break;
        }
        tokio::time::sleep(crate::cluster::RETRY_PAUSE).await;
    }
    let _ = client.scheduler().scatter(region_ids).await;
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::StoredPair;

    use super::*;

    fn boundaries(api_v1: Version1Use, space: Space, expires_at_ms: u64) -> Vec<Bytes> {
        let header = ArchiveHeader {
            api_v1: api_v1.into(),
            ..ArchiveHeader::default()
        };
        let (mut chooser, value) = (
            Boundaries::new(&header, 1000),
            Bytes::from(vec![0; REGION_BYTES as usize / 2]),
        );
        let before = |number| {
            let pair = StoredPair {
                key: format!("one/prefix/{number}").into(),
                value: value.clone(),
                expires_at_ms,
            };
            chooser.before(&Block {
                number,
                space,
                pairs: vec![pair],
            })
        };
        (0..5).filter_map(before).collect()
    }

    #[test]
    fn split_keys_depend_on_unexpired_bytes_and_the_api_v1_mode() {
        let keys = ["one/prefix/2", "one/prefix/4"];
        assert_eq!(boundaries(Version1Use::Raw, Space::RawV1, 0), keys);
        let encoded = keys.map(|key| memcomparable::encode(key.as_bytes()));
        assert_eq!(
            boundaries(Version1Use::Transactional, Space::TxnV1, 0),
            encoded
        );
        assert!(boundaries(Version1Use::Undecided, Space::RawV1, 0).is_empty());
        assert!(boundaries(Version1Use::Raw, Space::RawV1, 1000).is_empty());
    }
}
