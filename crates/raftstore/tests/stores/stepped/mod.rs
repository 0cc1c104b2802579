//! Elections, writes and reads on stores that the test steps on one thread, in virtual time.

use std::time::Duration;

use crate::common::*;
use bytes::Bytes;
use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{AppendCommand, RawSpace, data_command::Body};
use strata_raftstore::{
    CommandOutcome, DiskShortage, Error, Notice, ReadCommand, RegionResponse, Reply, Request,
    RequestBody, RequestHeader, Shortages, StoreEvent, StoreOptions,
};
use strata_storage::Engines;

pub(super) mod changes;
mod counters;
mod leaders;
mod limits;
mod load;
mod log_fetch;
mod reads;
mod time_to_live;
mod write_stages;
mod writes;

const SHORTAGE: DiskShortage = DiskShortage {
    free_bytes: 1 << 20,
    reserve_bytes: 2 << 20,
};

/// Returns a `Shortages` event that describes only the store's own disk.
fn own_shortage(own: Option<DiskShortage>) -> StoreEvent {
    StoreEvent::Notice(Notice::Shortages(Box::new(Shortages {
        own,
        ..Shortages::default()
    })))
}

fn cluster(stores: u64) -> Cluster {
    let mut cluster = Cluster::new(stores, StoreOptions::default());
    cluster.elect_all();
    cluster
}

fn applied(cluster: &Cluster, id: u64, region_id: u64) -> u64 {
    cluster.nodes[&id]
        .core
        .local_regions()
        .entry(region_id)
        .unwrap()
        .view
        .numbers()
        .applied
}

#[test]
fn single_store_serves_puts_and_gets() {
    let mut cluster = cluster(1);
    assert_eq!(written(cluster.put("a", "1")), [CommandOutcome::Done]);
    assert_eq!(cluster.get("a").as_deref(), Some("1"));
    assert_eq!(cluster.get("b"), None);
}

#[test]
fn writes_reach_all_three_stores() {
    let mut cluster = cluster(3);
    for at in 0..20 {
        written(cluster.put(&format!("key-{at}"), &format!("value-{at}")));
    }
    assert_eq!(cluster.get("key-7").as_deref(), Some("value-7"));
    cluster.run(Duration::from_millis(300));
    for id in 1..=3 {
        assert_eq!(
            cluster.stored(id, "key-19").as_deref(),
            Some("value-19"),
            "store {id}"
        );
    }
}
