//! The scheduler's state machine, which turns each command into record writes and a response.
//!
//! Every replica of region 1 runs this state machine, so its results must depend only on inputs
//! that all replicas share: the records, the command and the bootstrap layout. A refused command
//! writes nothing, and its response gives the reason. A command that only a newer version
//! understands terminates the process.

use bytes::Bytes;
use prost::Message;
use strata_proto::metapb::{Region, Store, StoreState};
use strata_proto::stratapb::{
    AccessPolicy, Era, ReserveTimestamps, ScopedRestore, StoreList, SystemRequest, SystemResponse,
    UpdateGc, Version1Use, system_request::Body,
};
use strata_raftstore::{SystemStateMachine, SystemView, SystemViewError, SystemWrites};

use crate::directory::{Change, ReportVerdict};
use crate::records::{
    ACCESS_KEY, ERASURES_KEY, ERASURES_SINCE_KEY, FIRST_ID, GC_KEY, HTTP_API_KEY, LEADER_ZONES_KEY,
    NEXT_ID_KEY, STORE_LIST_KEY, TIMESTAMP_KEY, V1_MODE_KEY, has_ranges, load_directory,
    load_neighbours, range_key, read_access, read_http_api, read_number, read_store_list,
    read_v1_mode, region_key, store_key,
};
use crate::{eras, erasures, gc, restore};

/// The scheduler's deterministic state machine, which runs on every replica of region 1.
#[derive(Debug, Clone)]
pub struct SchedulerMachine {
    bootstrap: Vec<Region>,
}

impl SchedulerMachine {
    /// Creates a state machine for a cluster with this bootstrap layout.
    pub fn new(bootstrap: Vec<Region>) -> Self {
        SchedulerMachine { bootstrap }
    }

    fn execute(
        &self,
        view: &dyn SystemView,
        request: &[u8],
        writes: &mut SystemWrites,
    ) -> Result<SystemResponse, SystemViewError> {
        let Ok(request) = SystemRequest::decode(request) else {
            return Ok(refused("cannot decode the command"));
        };
        match request.body {
            None => Err(SystemViewError(
                "a command needs a newer version of StrataKV".to_owned(),
            )),
            Some(Body::AllocateIds(command)) => allocate_ids(view, command.count, writes),
            Some(Body::ReserveTimestamps(command)) => reserve(view, command, writes),
            Some(Body::PutStore(command)) => Ok(put_store(command.store, writes)),
            Some(Body::UpdateGc(update)) => update_gc(view, update, writes),
            Some(Body::UpdateRestore(update)) => {
                let sent = ScopedRestore {
                    marker: update.marker,
                    ..ScopedRestore::default()
                };
                restore::apply(view, update.action(), sent, writes)
            }
            Some(Body::UpdateRestores(update)) => restore::apply(
                view,
                update.action(),
                update.restore.unwrap_or_default(),
                writes,
            ),
            Some(Body::RecordErasure(erasure)) => {
                let mut list = erasures::read_erasures(view)?;
                erasures::append(&mut list, erasure, gc::read_gc_state(view)?.gc_safe_point);
                writes.put(ERASURES_KEY, list.encode_to_vec());
                Ok(SystemResponse::default())
            }
            Some(Body::BeginErasures(timestamp)) => {
                if erasures::read_erasures_since(view)?.is_none() {
                    writes.put(ERASURES_SINCE_KEY, timestamp.to_be_bytes().to_vec());
                }
                Ok(SystemResponse::default())
            }
            Some(Body::SetLeaderZones(zones)) => {
                writes.put(LEADER_ZONES_KEY, zones.encode_to_vec());
                Ok(SystemResponse::default())
            }
            Some(Body::ReplaceHttpApi(switch)) => {
                if switch.version.checked_sub(1) != Some(read_http_api(view)?.version) {
                    return Ok(refused("the setting has changed meanwhile"));
                }
                writes.put(HTTP_API_KEY, switch.encode_to_vec());
                Ok(SystemResponse::default())
            }
            Some(Body::ReplaceStores(list)) => replace_stores(view, list, writes),
            Some(Body::ReplaceAccess(policy)) => replace_access(view, &policy, writes),
            Some(Body::ReportRegion(command)) => self.report_region(view, command.region, writes),
            Some(Body::DecideVersion1(command)) => decide_v1_mode(view, command.wish(), writes),
            Some(Body::ReportRegions(command)) => {
                self.report_regions(view, command.regions, writes)
            }
        }
    }

    /// Applies region reports. The cost depends on the number of changed regions, not on the total.
    fn report_regions(
        &self,
        view: &dyn SystemView,
        regions: Vec<Region>,
        writes: &mut SystemWrites,
    ) -> Result<SystemResponse, SystemViewError> {
        let changes = if has_ranges(view)? {
            load_neighbours(view, &self.bootstrap, &regions)?.apply_all(regions)
        } else {
            let mut directory = load_directory(view, &self.bootstrap)?;
            for range in directory.ranges() {
                writes.put(range_key(&range.start_key), range.encode_to_vec());
            }
            directory.apply_all(regions)
        };
        for change in changes {
            match change {
                Change::Region(id, region) => {
                    let record = region.map_or_else(Vec::new, |region| region.encode_to_vec());
                    writes.put(region_key(id), record);
                }
                Change::Range(start, Some(range)) => {
                    writes.put(range_key(&start), range.encode_to_vec());
                }
                Change::Range(start, None) => writes.delete(range_key(&start)),
            }
        }
        Ok(SystemResponse::default())
    }

    fn report_region(
        &self,
        view: &dyn SystemView,
        region: Option<Region>,
        writes: &mut SystemWrites,
    ) -> Result<SystemResponse, SystemViewError> {
        let Some(region) = region else {
            return Ok(refused("the report holds no region"));
        };
        let directory = if has_ranges(view)? {
            // Range records exist, so the cluster is at level 2. This single-region command comes
            // from a leader that has not learned of that level yet.
            load_neighbours(view, &self.bootstrap, std::slice::from_ref(&region))?
        } else {
            load_directory(view, &self.bootstrap)?
        };
        match directory.check(&region) {
            Err(reason) => Ok(refused(reason.to_string())),
            Ok(ReportVerdict::Changed { .. }) if has_ranges(view)? => {
                self.report_regions(view, vec![region], writes)
            }
            Ok(ReportVerdict::Known) => Ok(SystemResponse::default()),
            Ok(ReportVerdict::Changed { replaced }) => {
                for id in replaced {
                    writes.put(region_key(id), Bytes::new());
                }
                writes.put(region_key(region.id), region.encode_to_vec());
                Ok(SystemResponse::default())
            }
        }
    }
}

impl SystemStateMachine for SchedulerMachine {
    fn apply(
        &self,
        view: &dyn SystemView,
        request: &[u8],
        writes: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError> {
        let response = self.execute(view, request, writes)?;
        Ok(response.encode_to_vec().into())
    }
}

fn refused(why: impl Into<String>) -> SystemResponse {
    SystemResponse {
        refused: why.into(),
        ..Default::default()
    }
}

fn allocate_ids(
    view: &dyn SystemView,
    count: u32,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    if count == 0 {
        return Ok(refused("at least one ID must be requested"));
    }
    let first_id = read_number(view, NEXT_ID_KEY)?.unwrap_or(FIRST_ID);
    let Some(next) = first_id.checked_add(u64::from(count)) else {
        return Ok(refused("all IDs are used"));
    };
    writes.put(NEXT_ID_KEY, next.to_be_bytes().to_vec());
    Ok(SystemResponse {
        first_id,
        ..Default::default()
    })
}

fn reserve(
    view: &dyn SystemView,
    ReserveTimestamps {
        until_ms,
        era_id,
        keeps_names,
    }: ReserveTimestamps,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    let known = read_number(view, TIMESTAMP_KEY)?.unwrap_or(0);
    if until_ms > known {
        eras::extend(
            view,
            Era {
                id: era_id,
                since_ms: known,
            },
            keeps_names,
            writes,
        )?;
        writes.put(TIMESTAMP_KEY, until_ms.to_be_bytes().to_vec());
    }
    Ok(SystemResponse {
        reserved_until_ms: until_ms.max(known),
        ..Default::default()
    })
}

fn decide_v1_mode(
    view: &dyn SystemView,
    requested: Version1Use,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    if read_v1_mode(view)? == Version1Use::Undecided && requested != Version1Use::Undecided {
        writes.put(V1_MODE_KEY, (requested as u64).to_be_bytes().to_vec());
    }
    Ok(SystemResponse::default())
}

fn replace_stores(
    view: &dyn SystemView,
    list: StoreList,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    let mut stores = read_store_list(view)?;
    if list.version.checked_sub(1) == Some(stores.as_ref().map_or(0, |known| known.version)) {
        writes.put(STORE_LIST_KEY, list.encode_to_vec());
        stores = Some(list);
    }
    Ok(SystemResponse {
        stores,
        ..Default::default()
    })
}

fn replace_access(
    view: &dyn SystemView,
    policy: &AccessPolicy,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    if policy.version.checked_sub(1) != Some(read_access(view)?.version) {
        return Ok(refused("the access policy has changed meanwhile"));
    }
    writes.put(ACCESS_KEY, policy.encode_to_vec());
    Ok(SystemResponse::default())
}

fn update_gc(
    view: &dyn SystemView,
    update: UpdateGc,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    let Some(change) = update.change else {
        return Ok(refused("the command holds no change"));
    };
    Ok(
        match gc::apply(gc::read_gc_state(view)?, update.now_ms, change) {
            Err(reason) => refused(reason),
            Ok(state) => {
                writes.put(GC_KEY, state.encode_to_vec());
                SystemResponse {
                    gc: Some(state),
                    ..Default::default()
                }
            }
        },
    )
}

fn put_store(store: Option<Store>, writes: &mut SystemWrites) -> SystemResponse {
    let Some(store) = store else {
        return refused("the command holds no store");
    };
    if store.id == 0 || store.address.is_empty() {
        return refused("a store needs an ID and an address");
    }
    if StoreState::try_from(store.state).is_err() {
        return refused(format!("store {}: unknown state {}", store.id, store.state));
    }
    writes.put(store_key(store.id), store.encode_to_vec());
    SystemResponse::default()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;
    use std::ops::ControlFlow;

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
            let inside = |key: &Bytes| strata_keys::range_contains(start, end, key);
            let mut pairs: Vec<_> = self.0.iter().filter(|(key, _)| inside(key)).collect();
            if reverse {
                pairs.reverse();
            }
            let _ = pairs
                .into_iter()
                .try_for_each(|(key, value)| visit(key, value));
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
                .run(command::reserve_timestamps(asked, 0, false))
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
            // Use the single-region command, like a leader that does not know the new level yet.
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
                .run(command::reserve_timestamps(until_ms, era_id, false))
                .unwrap();
        }
        let found = [9, 10, 29, 30].map(|ms| eras::era_at(&replica.records, ms).unwrap());
        assert_eq!(found, [0, 7, 7, 9]);
    }
}
