//! Builds commands for the scheduler's state machine, and decodes its responses.

use bytes::Bytes;
use prost::Message;
use strata_proto::metapb::{Region, Store};
use strata_proto::stratapb::{
    AccessPolicy, AllocateIds, ClockReading, DecideVersion1, HttpApiSwitch, LeaderZones, PutStore,
    ReportRegions, ReserveTimestamps, StoreList, SystemRequest, SystemResponse, Version1Use,
    system_request::Body,
};

/// Why a command had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The state machine refused the command for the given reason.
    #[error("the scheduler refused the command: {0}")]
    Refused(String),
    /// The response cannot be decoded.
    #[error("the scheduler's response is malformed")]
    Malformed,
}

/// The response to a command that was not refused.
pub type Response = SystemResponse;

pub(crate) fn request(body: Body) -> Bytes {
    SystemRequest { body: Some(body) }.encode_to_vec().into()
}

/// Builds a command that allocates `count` IDs. The response contains the first one.
pub fn allocate_ids(count: u32) -> Bytes {
    request(Body::AllocateIds(AllocateIds { count }))
}

/// Builds a command that raises the timestamp high-water mark to `until_ms`, in Unix milliseconds.
/// The response contains the resulting mark.
pub fn reserve_timestamps(until_ms: u64, era_id: u64, reading: Option<ClockReading>) -> Bytes {
    request(Body::ReserveTimestamps(ReserveTimestamps {
        until_ms,
        era_id,
        keeps_names: true,
        reading,
    }))
}

/// Builds a command that records a store.
pub fn put_store(store: Store) -> Bytes {
    request(Body::PutStore(PutStore { store: Some(store) }))
}

/// Builds a command that replaces the store list. The replacement happens only if the version of
/// `list` directly follows the stored version. The response contains the resulting list.
pub(crate) fn replace_stores(list: StoreList) -> Bytes {
    request(Body::ReplaceStores(list))
}

/// Builds a command that replaces the access policy. The command is refused unless the version of
/// `policy` directly follows the stored version.
pub fn replace_access(policy: AccessPolicy) -> Bytes {
    request(Body::ReplaceAccess(policy))
}

/// Like [`replace_access`], for the switch of the HTTP API.
pub fn replace_http_api(switch: HttpApiSwitch) -> Bytes {
    request(Body::ReplaceHttpApi(switch))
}

/// Builds a command that replaces the leader zones.
pub(crate) fn set_leader_zones(zones: Vec<String>) -> Bytes {
    request(Body::SetLeaderZones(LeaderZones { zones }))
}

/// Builds the command with which version 0.1.0 recorded a region.
#[cfg(test)]
pub(crate) fn report_region(region: Region) -> Bytes {
    request(Body::ReportRegion(strata_proto::stratapb::ReportRegion {
        region: Some(region),
    }))
}

/// Builds a command that records regions whose range or peers changed.
pub fn report_regions(regions: Vec<Region>) -> Bytes {
    request(Body::ReportRegions(ReportRegions { regions }))
}

/// Builds a command that sets the API v1 mode, unless it is already set.
pub fn decide_v1_mode(requested: Version1Use) -> Bytes {
    request(Body::DecideVersion1(DecideVersion1 {
        wish: requested.into(),
    }))
}

/// Decodes the state machine's response.
///
/// # Errors
/// Returns [`CommandError`] if the command was refused or the response is malformed.
pub fn read_response(bytes: Bytes) -> Result<Response, CommandError> {
    let response = SystemResponse::decode(bytes).map_err(|_| CommandError::Malformed)?;
    if response.refused.is_empty() {
        Ok(response)
    } else {
        Err(CommandError::Refused(response.refused))
    }
}
