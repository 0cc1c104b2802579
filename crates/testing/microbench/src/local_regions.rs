//! Updates one region in the `LocalRegions` of a store with many regions.

use std::sync::Arc;

use anyhow::ensure;
use bytes::Bytes;
use strata_proto::metapb::{Peer, Region, RegionEpoch};
use strata_raftstore::{LocalRegion, LocalRegions, PeerView};

use crate::paths::HotPath;

/// Number of regions on the store.
const REGIONS: u64 = 50_000;

/// Benchmarks updates of a store's region map. Each operation updates one region.
pub struct RegionChange {
    local_regions: LocalRegions,
    changed: u64,
}

fn boundary(number: u64) -> Bytes {
    match number {
        0 | REGIONS => Bytes::new(),
        _ => Bytes::from(format!("boundary-{number:08}")),
    }
}

fn entry(number: u64, version: u64) -> LocalRegion {
    let peer = Peer {
        id: number + 1_000_000,
        store_id: 1,
        ..Peer::default()
    };
    let region = Region {
        id: number + 2,
        start_key: boundary(number),
        end_key: boundary(number + 1),
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version,
        }),
        peers: vec![peer],
        ..Region::default()
    };
    LocalRegion {
        region: Arc::new(region),
        peer,
        shard: 0,
        view: Arc::new(PeerView::default()),
        split_off: Arc::default(),
    }
}

impl RegionChange {
    /// Creates the region map of a store with `REGIONS` regions.
    pub fn new() -> Self {
        let entries = (0..REGIONS).map(|number| entry(number, 1)).collect();
        Self {
            local_regions: LocalRegions::new(1, entries),
            changed: 0,
        }
    }
}

impl HotPath for RegionChange {
    fn run(&mut self, operations: u64) -> anyhow::Result<()> {
        for _ in 0..operations {
            self.changed += 1;
            let next = entry(self.changed * 7919 % REGIONS, 1 + self.changed);
            let others = self.local_regions.overlapping(&next.region).count();
            ensure!(
                others == 0,
                "{others} regions overlap one that keeps its range"
            );
            self.local_regions = self.local_regions.with(1 + self.changed, [next]);
        }
        Ok(())
    }

    fn check(&self, operations: u64) -> anyhow::Result<()> {
        let generation = self.local_regions.generation;
        ensure!(generation == operations + 1, "{} changes", generation - 1);
        Ok(())
    }
}
