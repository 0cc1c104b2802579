//! The address check, which verifies that a request has reached the right peer. The check runs
//! twice. When the request enters the store (at the gate), the check uses the peer's published
//! state. In the shard, it uses the peer itself.
//!
//! Clients rely on the order of the address checks: store, region, leader, peer, term, epoch, key.

use bytes::Bytes;
use strata_keys::range_contains;
use strata_planted_faults::planted;
use strata_proto::metapb::{Peer, Region};
use strata_proto::stratapb::{DataCommand, RawSpace, data_command::Body};
use strata_storage::keys;

use crate::error::Error;
use crate::request::{ReadCommand, RequestBody, RequestHeader, admin_request};

/// The peer state that `check_address` compares a request with.
pub(crate) struct PeerFacts<'a> {
    pub region: &'a Region,
    /// The regions that the last split created.
    pub split_off: &'a [Region],
    pub peer_id: u64,
    pub term: u64,
    /// The leader according to the peer.
    pub leader: Option<Peer>,
}

impl PeerFacts<'_> {
    fn leads(&self) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.id == self.peer_id)
    }
}

/// How to proceed with a request that the address checks did not refuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The peer may serve the request.
    Here,
    /// No leader is known, so the request waits for one.
    NoLeader,
}

/// Checks that a request is for the peer described by `facts`.
pub(crate) fn check_address(
    store_id: u64,
    header: &RequestHeader,
    body: &RequestBody,
    facts: &PeerFacts<'_>,
) -> Result<Route, Error> {
    let region_id = header.region_id;
    check_store(store_id, header)?;
    if !facts.leads() {
        let replica_read = header.replica_read && matches!(body, RequestBody::Read(_));
        match &facts.leader {
            None => return Ok(Route::NoLeader),
            Some(_) if replica_read => {}
            Some(leader) => {
                return Err(Error::NotLeader {
                    region_id,
                    leader: Some(*leader),
                });
            }
        }
    }
    if let Some(peer) = &header.peer
        && peer.id != facts.peer_id
    {
        return Err(Error::MismatchPeerId {
            requested: peer.id,
            actual: facts.peer_id,
        });
    }
    if header.term != 0 && header.term.saturating_add(1) < facts.term {
        return Err(Error::StaleCommand { region_id });
    }
    check_epoch(header, body, (facts.region, facts.split_off))?;
    check_keys(body, facts.region)?;
    Ok(Route::Here)
}

/// Checks that a request is for this store.
pub(crate) fn check_store(store_id: u64, header: &RequestHeader) -> Result<(), Error> {
    match &header.peer {
        Some(peer) if peer.store_id != store_id => Err(Error::StoreNotMatch {
            requested: peer.store_id,
            actual: store_id,
        }),
        _ => Ok(()),
    }
}

/// Checks the epoch. A stale `conf_ver` is accepted in data requests, but not in admin requests. On
/// a mismatch, the error lists the current region and the regions that were split off.
pub(crate) fn check_epoch(
    header: &RequestHeader,
    body: &RequestBody,
    (region, split_off): (&Region, &[Region]),
) -> Result<(), Error> {
    let known = region.epoch();
    let is_admin = matches!(body, admin_request!());
    match &header.epoch {
        _ if planted!(StepWithoutEpochCheck) && matches!(body, RequestBody::ChangePeers { .. }) => {
            Ok(())
        }
        Some(epoch)
            if epoch.version != known.version || (is_admin && epoch.conf_ver != known.conf_ver) =>
        {
            Err(Error::EpochNotMatch {
                region_id: region.id,
                current: [std::slice::from_ref(region), split_off].concat(),
            })
        }
        _ => Ok(()),
    }
}

/// Checks that the request's keys are in the region. For a scan, only the start key is checked,
/// because the end is clipped to the region later. Ranges to delete or checksum are clipped at both
/// ends, so they are not checked at all.
fn check_keys(body: &RequestBody, region: &Region) -> Result<(), Error> {
    match body {
        RequestBody::Read(ReadCommand::Get { space, key } | ReadCommand::Ttl { space, key }) => {
            check_in_region(region, *space, key)
        }
        RequestBody::Read(ReadCommand::BatchGet { space, keys }) => keys
            .iter()
            .try_for_each(|key| check_in_region(region, *space, key)),
        RequestBody::Read(ReadCommand::Scan {
            space,
            start,
            reverse,
            ..
        }) => check_scan_start(region, *space, start, *reverse),
        RequestBody::Read(ReadCommand::BatchScan {
            space,
            ranges,
            reverse,
            ..
        }) => ranges
            .iter()
            .try_for_each(|(start, _)| check_scan_start(region, *space, start, *reverse)),
        RequestBody::Read(ReadCommand::Dump { start, .. }) => {
            // `start` is already encoded like a region boundary. Pass `RawV1`, because API v1 keys
            // are compared without further encoding.
            check_in_region(region, RawSpace::RawV1, start)
        }
        RequestBody::Write(commands) => commands
            .iter()
            .try_for_each(|command| check_command_keys(region, command)),
        RequestBody::Read(_)
        | RequestBody::Snapshot { .. }
        | RequestBody::Changes(_)
        | RequestBody::TransferLeader { .. }
        | admin_request!()
        | RequestBody::SystemRead
        | RequestBody::SystemWrite(_) => Ok(()),
    }
}

fn check_command_keys(region: &Region, command: &DataCommand) -> Result<(), Error> {
    match &command.body {
        Some(Body::Write(write)) => write
            .mutations
            .iter()
            .try_for_each(|mutation| check_in_region(region, write.space(), &mutation.key)),
        Some(Body::Load(load)) => load
            .pairs
            .iter()
            .try_for_each(|pair| check_in_region(region, load.space(), &pair.key)),
        Some(Body::CompareAndSwap(cas)) => check_in_region(region, cas.space(), &cas.key),
        Some(Body::Append(append)) => check_in_region(region, append.space(), &append.key),
        Some(Body::Add(add)) => check_in_region(region, add.space(), &add.key),
        Some(Body::DeleteRange(_) | Body::OpenSession(_) | Body::System(_) | Body::Changes(_))
        | None => Ok(()),
    }
}

/// Checks that a scan starts inside the region. A scan that started outside would silently skip the
/// keys between its start key and the region's boundary.
///
/// Two edge cases are accepted because clients send them. One is a start equal to the region's end
/// key. The other is an empty start, provided that the region is unbounded on the side where the
/// scan begins.
fn check_scan_start(
    region: &Region,
    space: RawSpace,
    start: &Bytes,
    reverse: bool,
) -> Result<(), Error> {
    let inside = if start.is_empty() {
        let edge = if reverse {
            &region.end_key
        } else {
            &region.start_key
        };
        edge.is_empty()
    } else {
        let compared = keys::compared_form(space, start);
        range_contains(&region.start_key, &region.end_key, &compared) || region.end_key == *compared
    };
    match inside {
        true => Ok(()),
        false => Err(key_not_in_region(region, start)),
    }
}

/// Checks that a key is in a region.
pub(crate) fn check_in_region(region: &Region, space: RawSpace, key: &Bytes) -> Result<(), Error> {
    let compared = keys::compared_form(space, key);
    match range_contains(&region.start_key, &region.end_key, &compared) {
        true => Ok(()),
        false => Err(key_not_in_region(region, key)),
    }
}

fn key_not_in_region(region: &Region, key: &Bytes) -> Error {
    Error::KeyNotInRegion {
        key: key.clone(),
        region_id: region.id,
        start_key: region.start_key.clone(),
        end_key: region.end_key.clone(),
    }
}
