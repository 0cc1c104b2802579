//! Tests of the state machine, and the in-memory replica that other tests use.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use super::*;
use crate::command;
use crate::directory::tests::region;
use crate::records::SystemState;

/// An in-memory stand-in for the records of region 1.
#[derive(Clone, Default)]
pub(crate) struct Records(pub(crate) BTreeMap<Bytes, Bytes>);

impl SystemView for Records {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, SystemViewError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), SystemViewError> {
        let end = if end.is_empty() {
            Bound::Unbounded
        } else {
            Bound::Excluded(end.max(start))
        };
        let mut pairs = self.0.range::<[u8], _>((Bound::Included(start), end));
        let visit = |(key, value): (&Bytes, &Bytes)| visit(key, value);
        let _ = match reverse {
            true => pairs.rev().try_for_each(visit),
            false => pairs.try_for_each(visit),
        };
        Ok(())
    }
}

pub(crate) struct Replica {
    machine: SchedulerMachine,
    pub(crate) records: Records,
}

impl Replica {
    pub(crate) fn new() -> Self {
        Replica {
            machine: SchedulerMachine::new(bootstrap()),
            records: Records::default(),
        }
    }

    pub(crate) fn run(
        &mut self,
        request: Bytes,
    ) -> Result<command::Response, command::CommandError> {
        let mut writes = SystemWrites::default();
        let response = self
            .machine
            .apply(&self.records, &request, &mut writes)
            .unwrap();
        for (key, value) in writes.operations() {
            match value {
                Some(value) => self.records.0.insert(key.clone(), value.clone()),
                None => self.records.0.remove(key),
            };
        }
        command::read_response(response)
    }

    fn state(&self) -> SystemState {
        SystemState::load(&self.records, &bootstrap()).unwrap()
    }
}

fn bootstrap() -> Vec<Region> {
    vec![
        region(1, "", "", 1, 1),
        region(2, "", "m", 1, 1),
        region(3, "m", "", 1, 1),
    ]
}

#[test]
fn ids_start_at_a_million_and_never_repeat() {
    let mut replica = Replica::new();
    let mut next = 1_000_000;
    for count in [1, 3, 1, 100] {
        let first = replica.run(command::allocate_ids(count)).unwrap().first_id;
        assert_eq!(first, next);
        next += u64::from(count);
    }
    assert!(replica.run(command::allocate_ids(0)).is_err());
    assert_eq!(replica.state().next_id, next);
}

#[test]
fn timestamp_high_water_mark_never_decreases() {
    let mut replica = Replica::new();
    for (asked, in_force) in [(5_000, 5_000), (3_000, 5_000), (8_000, 8_000)] {
        let response = replica
            .run(command::reserve_timestamps(asked, 0, None))
            .unwrap();
        assert_eq!(response.reserved_until_ms, in_force);
        assert_eq!(replica.state().reserved_until_ms, in_force);
    }
}

#[test]
fn stores_are_recorded_and_malformed_ones_refused() {
    let mut replica = Replica::new();
    let store = |id, address: &str, state| Store {
        id,
        address: address.to_owned(),
        state,
        ..Default::default()
    };
    replica.run(command::put_store(store(2, "a:1", 0))).unwrap();
    replica.run(command::put_store(store(2, "b:1", 0))).unwrap();
    assert_eq!(replica.state().stores[&2].address, "b:1");
    for wrong in [store(0, "a:1", 0), store(3, "", 0), store(3, "a:1", 7)] {
        assert!(replica.run(command::put_store(wrong)).is_err());
    }
    assert_eq!(replica.state().stores.len(), 1);
}

#[test]
fn directory_starts_as_the_bootstrap_layout_and_follows_reports() {
    let mut replica = Replica::new();
    assert_eq!(replica.state().directory.len(), 2);
    let known = command::report_region(region(2, "", "m", 1, 1));
    replica.run(known).unwrap();
    assert!(replica.records.0.is_empty(), "nothing changed");
    replica
        .run(command::report_region(region(2, "", "m", 2, 1)))
        .unwrap();
    let stale = replica.run(command::report_region(region(2, "", "m", 1, 1)));
    assert!(matches!(stale, Err(command::CommandError::Refused(_))));
    let state = replica.state();
    let epoch = state.directory.by_id(2).unwrap().region_epoch.unwrap();
    assert_eq!(epoch.conf_ver, 2);
    assert_eq!(state.directory.find(b"z").unwrap().id, 3);
}

/// Applying reports in one command produces the same records as applying them one by one. The
/// records also match an in-memory directory.
#[test]
fn batched_and_single_reports_produce_the_same_directory() {
    let split = [
        region(7, "", "c", 1, 3),
        region(8, "c", "g", 1, 3),
        region(2, "g", "m", 1, 3),
    ];
    let moved = region(3, "m", "", 4, 1);
    let mut expected = Replica::new().state().directory;
    for region in split.iter().chain([&moved]) {
        expected.take(region.clone()).unwrap();
    }
    let mut replica = Replica::new();
    replica.run(command::report_region(moved.clone())).unwrap();
    replica
        .run(command::report_regions(split.to_vec()))
        .unwrap();
    assert_eq!(replica.state().directory, expected);
    let mut one_by_one = Replica::new();
    one_by_one.run(command::report_regions(vec![])).unwrap();
    for region in split.iter().rev().chain([&moved]) {
        // Use the single-region command, which old logs still contain.
        let old = command::report_region(region.clone());
        one_by_one.run(old).unwrap();
    }
    assert_eq!(one_by_one.state().directory, expected);
    assert_eq!(one_by_one.records.0, replica.records.0);
}

/// A region is removed only when none of its range remains.
#[test]
fn region_is_removed_once_others_cover_its_range() {
    let mut replica = Replica::new();
    let parts = [region(7, "", "c", 1, 3), region(8, "c", "m", 1, 3)];
    replica
        .run(command::report_regions(vec![parts[0].clone()]))
        .unwrap();
    assert!(replica.state().directory.by_id(2).is_some());
    replica
        .run(command::report_regions(vec![parts[1].clone()]))
        .unwrap();
    assert_eq!(replica.state().directory.by_id(2), None);
}

#[test]
fn access_policy_is_replaced_only_by_its_next_version() {
    let mut replica = Replica::new();
    for (version, is_next) in [(0, false), (2, false), (1, true), (1, false), (2, true)] {
        let policy = AccessPolicy {
            version,
            ..AccessPolicy::default()
        };
        let result = replica.run(command::replace_access(policy));
        assert_eq!(result.is_ok(), is_next, "version {version}");
    }
    assert_eq!(read_access(&replica.records).unwrap().version, 2);
}

#[test]
fn api_v1_mode_is_decided_only_once() {
    let mut replica = Replica::new();
    assert_eq!(replica.state().v1, Version1Use::Undecided);
    for mode in [
        Version1Use::Undecided,
        Version1Use::Raw,
        Version1Use::Transactional,
    ] {
        replica.run(command::decide_v1_mode(mode)).unwrap();
    }
    assert_eq!(replica.state().v1, Version1Use::Raw);
}

/// The number of records that a report writes does not grow with the number of regions.
#[test]
fn region_report_writes_only_the_records_of_the_reported_range() {
    let mut replica = Replica::new();
    for at in 0..200_u64 {
        let (start, end) = (format!("{at:03}"), format!("{:03}", at + 1));
        let one = region(100 + at, &start, &end, 1, 2 + at);
        replica.run(command::report_regions(vec![one])).unwrap();
    }
    let mut writes = SystemWrites::default();
    let report = command::report_regions(vec![region(170, "070", "071", 2, 72)]);
    let machine = &replica.machine;
    machine
        .apply(&replica.records, &report, &mut writes)
        .unwrap();
    assert_eq!(writes.operations().len(), 3);
}

#[test]
fn replaced_region_does_not_reappear_after_a_reload() {
    let mut replica = Replica::new();
    replica
        .run(command::report_region(region(2, "", "", 1, 2)))
        .unwrap();
    let state = replica.state();
    assert_eq!(state.directory.len(), 1);
    assert_eq!(state.directory.find(b"z").unwrap().id, 2);
    assert_eq!(state.directory.by_id(3), None);
}

#[test]
fn undecodable_command_is_refused_and_writes_nothing() {
    let mut replica = Replica::new();
    assert!(replica.run(Bytes::from_static(b"\xff\xff\xff")).is_err());
    assert!(replica.records.0.is_empty());
}

/// An older replica must stop at an unknown command. If it refused the command and continued,
/// it would diverge from the replicas that execute the command.
#[test]
fn command_of_a_newer_version_stops_the_replica() {
    let replica = Replica::new();
    // An empty request, and a request with the unknown field 99.
    for request in [&b""[..], b"\x9a\x06\x00"] {
        let mut writes = SystemWrites::default();
        let result = replica
            .machine
            .apply(&replica.records, request, &mut writes);
        assert!(result.unwrap_err().0.contains("newer version"));
    }
}

#[test]
fn corrupt_record_causes_an_error() {
    let mut replica = Replica::new();
    replica
        .records
        .0
        .insert(Bytes::from_static(NEXT_ID_KEY), Bytes::from_static(b"abc"));
    let mut writes = SystemWrites::default();
    let request = command::allocate_ids(1);
    assert!(
        replica
            .machine
            .apply(&replica.records, &request, &mut writes)
            .is_err()
    );
    assert!(writes.operations().is_empty());
}

#[test]
fn timestamp_keeps_the_era_that_reserved_it() {
    let mut replica = Replica::new();
    for (until_ms, era_id) in [(10, 0), (20, 7), (30, 7), (25, 8), (40, 9)] {
        replica
            .run(command::reserve_timestamps(until_ms, era_id, None))
            .unwrap();
    }
    let found = [9, 10, 29, 30].map(|ms| eras::era_at(&replica.records, ms).unwrap());
    assert_eq!(found, [0, 7, 7, 9]);
}
