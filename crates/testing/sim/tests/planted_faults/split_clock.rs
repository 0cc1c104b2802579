//! A scenario for a fault that only about one random run in a thousand reveals.

use std::time::Duration;

use bytes::Bytes;
use strata_keys::memcomparable::encode;
use strata_planted_faults::{Fault, plant};
use strata_sim::{ClientOperation, Cluster, ClusterOptions};

pub const FAULT: Fault = Fault::ClockLostBySplit;
const STEP_TIME: Duration = Duration::from_secs(5);

/// Lets a value expire, sets the wall clocks back, and reads the value from a new region.
fn read_after_split(fault: Option<Fault>) -> Option<Bytes> {
    let _planting = plant(fault);
    let mut cluster = Cluster::new(ClusterOptions {
        scheduler: true,
        ..ClusterOptions::new(3, 0)
    });
    cluster.run_for(STEP_TIME);
    cluster.must(ClientOperation::PutExpiring("a".into(), "old".into(), 1));
    cluster.run_for(STEP_TIME);
    assert_eq!(cluster.get("a"), None);
    for id in cluster.store_ids() {
        cluster.store_mut(id).clock.set_wall_offset(-60_000);
    }
    // A store believes its clock once the others have confirmed it.
    cluster.run_for(Duration::from_secs(10));
    let parent = cluster.region_of(b"a").id;
    cluster.split_region(parent, vec![encode(b"b").into()]);
    assert!(cluster.run_until(STEP_TIME, |cluster| cluster.region_of(b"a").id != parent));
    cluster.get("a")
}

#[test]
fn planted_fault_region_clock_lost_in_a_split_is_detected() {
    assert_eq!(read_after_split(None), None);
    assert_eq!(read_after_split(Some(FAULT)), Some("old".into()));
}
