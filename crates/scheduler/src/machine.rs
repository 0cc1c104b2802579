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
    ACCESS_KEY, CLOCK_KEY, ERASURES_KEY, ERASURES_SINCE_KEY, FIRST_ID, GC_KEY, HTTP_API_KEY,
    LEADER_ZONES_KEY, NEXT_ID_KEY, STORE_LIST_KEY, TIMESTAMP_KEY, V1_MODE_KEY, has_ranges,
    load_directory, load_neighbours, range_key, read_access, read_http_api, read_number,
    read_store_list, read_v1_mode, region_key, store_key,
};
use crate::{clock_record, eras, erasures, gc, restore};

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
        reading,
    }: ReserveTimestamps,
    writes: &mut SystemWrites,
) -> Result<SystemResponse, SystemViewError> {
    // All reads come first, because a command that fails must write nothing.
    let clock = reading
        .map(|reading| clock_record::extended(view, reading))
        .transpose()?;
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
    if let Some(record) = clock {
        writes.put(CLOCK_KEY, record);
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
pub(crate) mod tests;
