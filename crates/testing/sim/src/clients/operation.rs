//! Operations of simulated clients: how they map to requests, and how responses map to outcomes.
//!
//! A request carries an operation, or the part of it that lies in one region. The history records
//! it as one atomic step on all keys that it reads or writes. The response is converted into an
//! outcome for each key.
//!
//! A put with a TTL is modelled as two operations: the write, and a delete that removes only that
//! value. The delete may take effect at any later time, or never. In this model, a value that
//! reappears after it has expired is a violation.
//!
//! Keys of the system region get a prefix in the history, to separate them from user keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use strata_keys::range_contains;
use strata_proto::metapb::Region;
use strata_proto::stratapb::{
    AddCommand, AddStatus, AppendCommand, CompareAndSwapCommand, DataCommand, DeleteRangeCommand,
    Mutation, RawSpace, WriteCommand, data_command::Body,
};
use strata_raftstore::{CommandOutcome, ReadCommand, RegionResponse, RequestBody};
use strata_storage::keys;

use crate::cluster::system::SystemMachine;
use strata_checker::history::{Action, Outcome};

/// Prefix of the system region's records in histories.
const SYSTEM_PREFIX: &[u8] = b"system:";

/// Suffix of the keys whose values may expire.
pub const EXPIRING_SUFFIX: &[u8] = b"~expiring";

/// Suffix of the keys of counters. The history omits them, because `checks::sums` checks them.
pub const COUNTER_SUFFIX: &[u8] = b"~counter";

/// An operation of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientOperation {
    /// Reads a key.
    Get(Bytes),
    /// Writes a key.
    Put(Bytes, Bytes),
    /// Writes a key with a TTL. The last field is the TTL in seconds.
    PutExpiring(Bytes, Bytes, u64),
    /// Removes a key.
    Delete(Bytes),
    /// Appends to a key.
    Append(Bytes, Bytes),
    /// Adds to a counter, whose key has `COUNTER_SUFFIX`.
    Add(Bytes, i64),
    /// Replaces the value with `new` if it equals `expected`.
    CompareAndSwap {
        /// The key.
        key: Bytes,
        /// The expected value, or `None` if the key must not exist.
        expected: Option<Bytes>,
        /// The new value, or `None` to delete the key.
        new: Option<Bytes>,
    },
    /// Atomically reads several keys of one region.
    BatchGet(Vec<Bytes>),
    /// Atomically writes several keys of one region.
    BatchPut(Vec<(Bytes, Bytes)>),
    /// Reads `[start, end)`. One request covers only the part in its region.
    Scan {
        /// First key.
        start: Bytes,
        /// Exclusive end key, or empty for no bound.
        end: Bytes,
        /// Maximum number of pairs.
        limit: u32,
        /// Whether to scan in reverse order.
        reverse: bool,
    },
    /// Deletes `[start, end)`. One request covers only the part in its region.
    DeleteRange {
        /// First key.
        start: Bytes,
        /// Exclusive end key, or empty for no bound.
        end: Bytes,
    },
    /// Writes a record of the system region.
    SystemPut(Bytes, Bytes),
    /// Reads a record of the system region.
    SystemGet(Bytes),
}

impl ClientOperation {
    /// Returns a key in the operation's region, or `None` for the system region.
    #[must_use]
    pub fn anchor(&self) -> Option<&Bytes> {
        match self {
            Self::Get(key)
            | Self::Put(key, _)
            | Self::PutExpiring(key, _, _)
            | Self::Delete(key)
            | Self::Append(key, _)
            | Self::Add(key, _)
            | Self::CompareAndSwap { key, .. } => Some(key),
            Self::BatchGet(keys) => keys.first(),
            Self::BatchPut(pairs) => pairs.first().map(|(key, _)| key),
            Self::Scan { start, .. } | Self::DeleteRange { start, .. } => Some(start),
            Self::SystemPut(..) | Self::SystemGet(_) => None,
        }
    }

    /// Returns whether the operation is a read that any replica may serve.
    #[must_use]
    pub fn reads(&self) -> bool {
        matches!(self, Self::Get(_) | Self::BatchGet(_) | Self::Scan { .. })
    }

    /// Builds the request body.
    #[must_use]
    pub fn body(&self, space: RawSpace) -> RequestBody {
        let write = |mutations| write(space, mutations);
        match self.clone() {
            Self::Get(key) => RequestBody::Read(ReadCommand::Get { space, key }),
            Self::Put(key, value) => write(vec![mutation(key, Some(value), 0)]),
            Self::PutExpiring(key, value, ttl) => write(vec![mutation(key, Some(value), ttl)]),
            Self::Delete(key) => write(vec![mutation(key, None, 0)]),
            Self::Append(key, value) => command(Body::Append(AppendCommand {
                space: space.into(),
                key,
                value,
                max_value_bytes: 0,
            })),
            Self::Add(key, amount) => command(Body::Add(AddCommand {
                space: space.into(),
                key,
                amount,
                ..AddCommand::default()
            })),
            Self::CompareAndSwap { key, expected, new } => {
                command(Body::CompareAndSwap(CompareAndSwapCommand {
                    space: space.into(),
                    key,
                    expected,
                    value: new,
                    ttl_seconds: 0,
                }))
            }
            Self::BatchGet(keys) => RequestBody::Read(ReadCommand::BatchGet { space, keys }),
            Self::BatchPut(pairs) => {
                let mutations = pairs.into_iter();
                write(
                    mutations
                        .map(|(key, value)| mutation(key, Some(value), 0))
                        .collect(),
                )
            }
            Self::Scan {
                start,
                end,
                limit,
                reverse,
            } => {
                let (start, end) = if reverse { (end, start) } else { (start, end) };
                RequestBody::Read(ReadCommand::Scan {
                    space,
                    start,
                    end,
                    limit,
                    key_only: false,
                    reverse,
                    bytes_max: None,
                    with_ttls: false,
                    within: None,
                })
            }
            Self::DeleteRange { start, end } => command(Body::DeleteRange(DeleteRangeCommand {
                space: space.into(),
                start_key: start,
                end_key: end,
            })),
            Self::SystemPut(key, value) => {
                RequestBody::SystemWrite(SystemMachine::put(&key, &value))
            }
            Self::SystemGet(_) => RequestBody::SystemRead,
        }
    }

    /// Returns the action on each key, for the history. `history_keys` are the keys that clients
    /// may write. A scan or range delete acts on each of those keys in its range. If the range
    /// contains none of them, the result is empty.
    #[must_use]
    pub fn actions(
        &self,
        space: RawSpace,
        region: &Region,
        history_keys: &BTreeSet<Bytes>,
    ) -> Vec<(Bytes, Action)> {
        let one = |key: &Bytes, action| vec![(key.clone(), action)];
        match self {
            Self::Add(..) => Vec::new(),
            Self::Get(key) if key.ends_with(COUNTER_SUFFIX) => Vec::new(),
            Self::Get(key) => one(key, Action::Get),
            Self::Put(key, value) => one(key, Action::Put(value.clone())),
            Self::PutExpiring(key, value, _) => one(key, Action::Put(value.clone())),
            Self::Delete(key) => one(key, Action::Delete),
            Self::Append(key, value) => one(key, Action::Append(value.clone())),
            Self::CompareAndSwap { key, expected, new } => {
                let (expected, new) = (expected.clone(), new.clone());
                one(key, Action::CompareAndSwap { expected, new })
            }
            Self::BatchGet(keys) => keys.iter().map(|k| (k.clone(), Action::Get)).collect(),
            Self::BatchPut(pairs) => pairs
                .iter()
                .map(|(key, value)| (key.clone(), Action::Put(value.clone())))
                .collect(),
            Self::Scan { start, end, .. } => covered(space, region, history_keys, start, end)
                .map(|key| (key.clone(), Action::Get))
                .collect(),
            Self::DeleteRange { start, end } => covered(space, region, history_keys, start, end)
                .map(|key| (key.clone(), Action::Delete))
                .collect(),
            Self::SystemPut(key, value) => {
                vec![(system_key(key), Action::Put(value.clone()))]
            }
            Self::SystemGet(key) => vec![(system_key(key), Action::Get)],
        }
    }

    /// For a put with a TTL, returns the action that models the value's expiry. The expiry may
    /// happen at any time after the put, or never.
    #[must_use]
    pub fn expiry(&self) -> Option<(Bytes, Action)> {
        match self {
            Self::PutExpiring(key, value, _) => {
                let action = Action::CompareAndSwap {
                    expected: Some(value.clone()),
                    new: None,
                };
                Some((key.clone(), action))
            }
            _ => None,
        }
    }

    /// Converts a response into an outcome for each of the `keys` from
    /// [`ClientOperation::actions`]. The outcome is `None` for a key that the response does not
    /// cover.
    ///
    /// # Errors
    /// If the response does not match the operation, or contains a key that no client writes.
    pub fn outcomes(
        &self,
        keys: &[Bytes],
        response: &RegionResponse,
    ) -> Result<Vec<Option<Outcome>>, String> {
        match (self, response) {
            (Self::Get(_) | Self::SystemGet(_), RegionResponse::Value(value)) => {
                Ok(vec![Some(Outcome::Value(value.clone()))])
            }
            (Self::BatchGet(_), RegionResponse::Pairs(pairs)) => seen(keys, pairs, |_| true),
            (Self::Scan { limit, reverse, .. }, RegionResponse::Pairs(pairs)) => {
                if pairs.len() > *limit as usize {
                    return Err(format!("{} pairs for a limit of {limit}", pairs.len()));
                }
                let sorted = pairs
                    .windows(2)
                    .all(|two| (two[0].0 < two[1].0) != *reverse);
                if !sorted {
                    return Err("pairs out of order".to_owned());
                }
                let last = pairs.last().filter(|_| pairs.len() == *limit as usize);
                seen(keys, pairs, |key| match last {
                    Some((last, _)) if *reverse => key >= last,
                    Some((last, _)) => key <= last,
                    None => true,
                })
            }
            (Self::SystemPut(..), RegionResponse::SystemWritten(_)) => {
                Ok(vec![Some(Outcome::Done)])
            }
            (_, RegionResponse::Written(outcomes)) => self.written(keys, outcomes),
            (operation, response) => Err(format!("{response:?} is no response to {operation:?}")),
        }
    }

    fn written(
        &self,
        keys: &[Bytes],
        outcomes: &[CommandOutcome],
    ) -> Result<Vec<Option<Outcome>>, String> {
        match (self, outcomes) {
            (
                Self::CompareAndSwap { .. },
                [
                    CommandOutcome::CompareAndSwap {
                        succeeded,
                        previous,
                    },
                ],
            ) => Ok(vec![Some(Outcome::Swapped {
                succeeded: *succeeded,
                previous: Some(previous.clone()),
            })]),
            (Self::Add(..), [CommandOutcome::Add(result)])
                if result.status() == AddStatus::Added =>
            {
                Ok(Vec::new())
            }
            (Self::CompareAndSwap { .. } | Self::Add(..), _) => {
                Err(format!("{outcomes:?} is no response to {self:?}"))
            }
            (_, [CommandOutcome::Done]) => Ok(vec![Some(Outcome::Done); keys.len()]),
            _ => Err(format!("{outcomes:?} is no response to {self:?}")),
        }
    }
}

fn system_key(key: &Bytes) -> Bytes {
    [SYSTEM_PREFIX, key].concat().into()
}

fn mutation(key: Bytes, value: Option<Bytes>, ttl_seconds: u64) -> Mutation {
    Mutation {
        key,
        value,
        ttl_seconds,
    }
}

fn write(space: RawSpace, mutations: Vec<Mutation>) -> RequestBody {
    command(Body::Write(WriteCommand {
        space: space.into(),
        mutations,
    }))
}

fn command(body: Body) -> RequestBody {
    RequestBody::Write(vec![DataCommand {
        session: None,
        body: Some(body),
    }])
}

/// Returns the keys in `[start, end)` that lie in the region.
fn covered<'a>(
    space: RawSpace,
    region: &'a Region,
    history_keys: &'a BTreeSet<Bytes>,
    start: &Bytes,
    end: &Bytes,
) -> impl Iterator<Item = &'a Bytes> {
    let upper = if end.is_empty() {
        Bound::Unbounded
    } else {
        Bound::Excluded(end.clone().max(start.clone()))
    };
    history_keys
        .range((Bound::Included(start.clone()), upper))
        .filter(move |key| region_holds(space, region, key))
}

/// Returns whether a key lies in a region.
#[must_use]
pub fn region_holds(space: RawSpace, region: &Region, key: &[u8]) -> bool {
    let compared = keys::compared_form(space, key);
    range_contains(&region.start_key, &region.end_key, &compared)
}

/// Looks up each of `keys` in the pairs of a response. The result is `None` for a key that the
/// response does not cover.
fn seen(
    keys: &[Bytes],
    pairs: &[(Bytes, Bytes)],
    covers: impl Fn(&Bytes) -> bool,
) -> Result<Vec<Option<Outcome>>, String> {
    let mut values: BTreeMap<&Bytes, &Bytes> = pairs.iter().map(|(k, v)| (k, v)).collect();
    let outcomes = keys
        .iter()
        .map(|key| {
            let value = values.remove(key).cloned();
            covers(key).then_some(Outcome::Value(value))
        })
        .collect();
    match values.into_keys().next() {
        None => Ok(outcomes),
        Some(key) => Err(format!("key \"{}\" was not requested", key.escape_ascii())),
    }
}
