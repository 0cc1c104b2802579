//! Tests for lookups in `LocalRegions` and for the state that a `PeerView` publishes.

use std::time::Duration;

use super::*;
use crate::error::Error;
use crate::request::pending::{Expiry, ReadBody, ReadTask};
use crate::request::{Cancellation, Reply};
use strata_proto::metapb::RegionEpoch;

fn numbers(term: u64, leader: u64) -> PeerNumbers {
    PeerNumbers {
        term,
        leader,
        ..PeerNumbers::default()
    }
}

const SECOND: Duration = Duration::from_secs(1);

/// Compares the result of `overlapping` with a brute-force check of every region.
#[test]
fn overlap_lookup_finds_every_region_that_shares_keys() {
    let region = |id, start: &'static str, end: &'static str| Region {
        id,
        start_key: start.into(),
        end_key: end.into(),
        peers: vec![Peer::default()],
        ..Region::default()
    };
    let entry = |region: &Region| LocalRegion {
        region: Arc::new(region.clone()),
        peer: Peer::default(),
        shard: 0,
        view: Arc::default(),
        split_off: Arc::default(),
    };
    // No region covers the keys from `f` to `k`.
    let all = [("", "c"), ("c", "f"), ("k", "p"), ("p", "")];
    let all: Vec<_> = (2..)
        .zip(all)
        .map(|(id, (s, e))| region(id, s, e))
        .collect();
    let local_regions = LocalRegions::new(1, all.iter().map(entry).collect());
    let keys = ["", "a", "c", "d", "f", "h", "k", "m", "p", "z"];
    for (start, end) in keys.iter().flat_map(|start| keys.map(|end| (*start, end))) {
        if !end.is_empty() && start >= end {
            continue;
        }
        for id in [2, 4, 9] {
            let asked = region(id, start, end);
            let shares = |other: &&Region| other.id != id && overlaps(&asked, other);
            let expected: Vec<u64> = all.iter().filter(shares).map(|one| one.id).collect();
            let found: Vec<u64> = local_regions
                .overlapping(&asked)
                .map(|one| one.id)
                .collect();
            assert_eq!(found, expected, "region {id}, {start:?} to {end:?}");
        }
    }
}

#[test]
fn read_is_refused_after_the_region_range_changes() {
    let view = Arc::new(PeerView::default());
    let region = Region {
        id: 2,
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version: 4,
        }),
        ..Region::default()
    };
    let publish = |version| {
        let numbers = PeerNumbers {
            range_version: version,
            ..numbers(6, 1)
        };
        view.publish(&numbers, None, Duration::ZERO);
    };
    publish(4);
    let task = ReadTask {
        region: Arc::new(region),
        shard: 0,
        body: ReadBody::System,
        expiry: Expiry::RegionClock,
        response_bytes_max: 0,
        deadline: SECOND,
        cancellation: Cancellation::default(),
        view: view.clone(),
        data_epoch: view.data_epoch(),
        reply: Reply::new(|_| {}),
    };
    assert_eq!(task.superseded(), None);
    // A split has moved half of the keys to another region.
    publish(5);
    let refusal = task.superseded();
    assert!(
        matches!(refusal, Some(Error::EpochNotMatch { region_id: 2, .. })),
        "{refusal:?}"
    );
}

#[test]
fn generation_changes_on_a_new_leader_new_term_or_lost_lease() {
    let view = PeerView::default();
    let mut last = view.generation();
    let mut moved = |view: &PeerView| {
        let moved = view.generation() != last;
        last = view.generation();
        moved
    };
    view.publish(&numbers(6, 1), None, Duration::ZERO);
    assert!(moved(&view), "a leader");
    view.publish(&numbers(6, 1), Some(SECOND), Duration::ZERO);
    view.publish(&numbers(6, 1), Some(2 * SECOND), Duration::ZERO);
    assert!(!moved(&view), "a longer lease");
    assert!(view.holds_lease(SECOND) && !view.holds_lease(2 * SECOND));
    view.publish(&numbers(6, 1), None, Duration::ZERO);
    assert!(
        moved(&view) && !view.holds_lease(Duration::ZERO),
        "a lost lease"
    );
    view.publish(&numbers(7, 1), Some(SECOND), Duration::ZERO);
    assert!(moved(&view) && view.holds_lease(Duration::ZERO), "a term");
    view.publish(&numbers(7, 0), None, Duration::ZERO);
    assert!(
        moved(&view) && !view.holds_lease(Duration::ZERO),
        "no leader"
    );
}

#[test]
#[should_panic(expected = "the applied index of a peer went from 7 to 6")]
fn publishing_a_lower_applied_index_panics() {
    let view = PeerView::default();
    for applied in [7, 6] {
        let numbers = PeerNumbers {
            applied,
            committed: 8,
            ..numbers(6, 1)
        };
        view.publish(&numbers, None, Duration::ZERO);
    }
}

#[test]
#[should_panic(expected = "the local regions went from generation 2 to 2")]
fn swapping_local_regions_requires_a_newer_generation() {
    let cell = LocalRegionsCell::new(LocalRegions::new(1, Vec::new()));
    cell.swap(LocalRegions::new(2, Vec::new()));
    cell.swap(LocalRegions::new(2, Vec::new()));
}

#[test]
fn local_regions_are_found_by_id_and_by_key() {
    let entry = |id, start: &'static [u8], end: &'static [u8]| LocalRegion {
        region: Arc::new(Region {
            id,
            start_key: Bytes::from_static(start),
            end_key: Bytes::from_static(end),
            ..Region::default()
        }),
        peer: Peer::default(),
        shard: 0,
        view: Arc::default(),
        split_off: Arc::default(),
    };
    let local_regions = LocalRegions::new(
        1,
        vec![
            entry(SYSTEM_REGION_ID, b"", b""),
            entry(2, b"b", b"d"),
            entry(3, b"f", b""),
        ],
    );
    let covering = |key: &[u8]| local_regions.covering(key).map(|entry| entry.region.id);
    assert_eq!(covering(b"a"), None, "the system region covers nothing");
    assert_eq!(
        (covering(b"b"), covering(b"czz"), covering(b"d")),
        (Some(2), Some(2), None)
    );
    assert_eq!((covering(b"f"), covering(b"\xff")), (Some(3), Some(3)));
    assert!(local_regions.get(1).is_some() && local_regions.get(4).is_none());
}

#[test]
fn each_stamp_changes_only_when_the_state_it_tracks_changes() {
    let view = Arc::new(PeerView::default());
    let entry = LocalRegion {
        region: Arc::new(Region {
            id: 2,
            ..Region::default()
        }),
        peer: Peer::default(),
        shard: 0,
        view: view.clone(),
        split_off: Arc::default(),
    };
    let regions = LocalRegions::default().with(1, [entry]);
    let changes = |change: &dyn Fn()| {
        let before = [regions.leaders_stamp(), regions.clocks_stamp()];
        change();
        [
            regions.leaders_stamp() != before[0],
            regions.clocks_stamp() != before[1],
        ]
    };
    let publish = |leader, clock_ms, lease| {
        let numbers = PeerNumbers {
            leader,
            clock_ms,
            ..PeerNumbers::default()
        };
        view.publish(&numbers, lease, Duration::ZERO);
    };
    assert_eq!(
        changes(&|| publish(7, 0, Some(Duration::from_secs(1)))),
        [true, false]
    );
    assert_eq!(changes(&|| publish(7, 5, None)), [false, true]);
    assert_eq!(changes(&|| publish(7, 5, None)), [false, false]);
    let lagging = LaggingPeer {
        peer: Peer::default(),
        entries: 1,
        is_live: true,
        needs_snapshot: false,
    };
    assert_eq!(changes(&|| view.set_lagging(vec![lagging])), [true, false]);
    assert_eq!(changes(&|| view.set_lagging(vec![lagging])), [false, false]);
}
