//! Fuzzes the scheduler's state machine with mutated commands and records.

use bytes::Bytes;
use prost::Message as _;
use strata_mutator::run;
use strata_proto::metapb::{Peer, Region, RegionEpoch, Store};
use strata_proto::stratapb::SystemRequest;
use strata_raftstore::{SystemStateMachine, SystemWrites};

use crate::machine::tests::Records;
use crate::records::SystemState;
use crate::{SchedulerMachine, command};

impl Records {
    fn take(&mut self, writes: &SystemWrites) {
        for (key, value) in writes.operations() {
            match value {
                Some(value) => self.0.insert(key.clone(), value.clone()),
                None => self.0.remove(key),
            };
        }
    }
}

fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> Region {
    Region {
        id,
        start_key: start.into(),
        end_key: end.into(),
        region_epoch: Some(RegionEpoch {
            conf_ver: 1,
            version,
        }),
        peers: vec![Peer {
            id: id * 10,
            store_id: 1,
            ..Peer::default()
        }],
        ..Region::default()
    }
}

fn bootstrap() -> Vec<Region> {
    vec![
        region(1, "", "", 1),
        region(2, "", "g", 1),
        region(3, "g", "p", 1),
        region(4, "p", "", 1),
    ]
}

fn corpus() -> Vec<Bytes> {
    let store = Store {
        id: 2,
        address: "127.0.0.1:2379".to_owned(),
        ..Store::default()
    };
    vec![
        command::allocate_ids(3),
        command::reserve_timestamps(1_700_000_000_000, 7, Some(Default::default())),
        command::put_store(store),
        command::report_region(region(3, "g", "k", 2)),
        command::report_region(region(9, "k", "p", 2)),
        command::report_region(region(3, "g", "p", 3)),
        command::report_regions(vec![region(7, "", "c", 2), region(2, "c", "g", 2)]),
        command::decide_v1_mode(strata_proto::stratapb::Version1Use::Raw),
        command::report_regions(vec![region(8, "h", "k", 4)]),
        command::report_regions(vec![region(9, "b", "", 9)]),
    ]
}

/// Asserts that no two ranges in the directory overlap.
fn check(state: &SystemState) {
    let regions: Vec<&Region> = state.directory.ranges().collect();
    for pair in regions.windows(2) {
        let apart = !pair[0].end_key.is_empty() && pair[0].end_key <= pair[1].start_key;
        assert!(apart, "{:?} overlaps {:?}", pair[0], pair[1]);
    }
}

/// Two replicas that run the same arbitrary commands produce the same responses and writes. A
/// refused command writes nothing, and the written records can always be loaded.
#[test]
fn fuzz_commands_are_deterministic_and_leave_a_valid_state() {
    let corpus = corpus();
    let machine = SchedulerMachine::new(bootstrap());
    let (mut done, mut refused) = (0, 0);
    run("scheduler commands", 2_000, |mutator| {
        let mut records = [Records::default(), Records::default()];
        let mut mark = 0;
        for _ in 0..12 {
            let request = mutator.pick(&corpus).clone();
            let request = if mutator.one_in(4) {
                request.to_vec()
            } else {
                mutator.message(&request)
            };
            let responses = records.each_mut().map(|records| {
                let mut writes = SystemWrites::default();
                let response = machine.apply(records, &request, &mut writes);
                records.take(&writes);
                (response, writes.operations().to_vec())
            });
            assert_eq!(responses[0], responses[1], "{request:02x?}");
            let (response, writes) = &responses[0];
            let Ok(response) = response else {
                // The records are intact, so the only possible error is an unknown command, such as
                // one from a newer version.
                assert!(SystemRequest::decode(&request[..]).unwrap().body.is_none());
                assert!(writes.is_empty(), "unknown, and written: {writes:?}");
                continue;
            };
            match command::read_response(response.clone()) {
                Ok(_) => done += 1,
                Err(command::CommandError::Refused(_)) => {
                    refused += 1;
                    assert!(writes.is_empty(), "refused, and written: {writes:?}");
                }
                Err(error) => panic!("{error}"),
            }
            let state = SystemState::load(&records[0], &bootstrap()).expect("it loads");
            check(&state);
            assert!(state.reserved_until_ms >= mark, "the timestamp mark fell");
            mark = state.reserved_until_ms;
        }
    });
    if strata_mutator::is_whole_run() {
        assert!(
            done > 2_000 && refused > 2_000,
            "{done} done, {refused} refused"
        );
    }
}

/// Simulates corruption that the storage layer's checksums miss. Loading the corrupt records must
/// return a state or an error, and never panic.
#[test]
fn fuzz_corrupt_records_and_responses_cause_no_panic() {
    let machine = SchedulerMachine::new(bootstrap());
    let mut whole = Records::default();
    for request in corpus() {
        let mut writes = SystemWrites::default();
        let response = machine.apply(&whole, &request, &mut writes);
        whole.take(&writes);
        command::read_response(response.unwrap()).unwrap();
    }
    run("scheduler records", 5_000, |mutator| {
        let mut records = whole.clone();
        let keys: Vec<Bytes> = records.0.keys().cloned().collect();
        let key = mutator.pick(&keys).clone();
        let value = records.0.remove(&key).unwrap_or_default();
        if mutator.one_in(4) {
            records.0.insert(mutator.bytes(&key).into(), value);
        } else {
            records.0.insert(key, mutator.message(&value).into());
        }
        drop(SystemState::load(&records, &bootstrap()));
        let request = mutator.pick(&corpus()).clone();
        let mut writes = SystemWrites::default();
        match machine.apply(&records, &request, &mut writes) {
            Ok(response) => drop(command::read_response(mutator.message(&response).into())),
            Err(error) => assert!(writes.operations().is_empty(), "{error}, and written"),
        }
    });
}
