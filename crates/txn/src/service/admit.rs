//! Decides whether a request is served, based on the API v1 mode and the key format.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use strata_access::Grants;
use strata_keys::{memcomparable, range_contains};
use strata_proto::kvrpcpb::{ApiVersion, Context, DiskFullOpt, IsolationLevel};
use strata_proto::metapb::Region;
use strata_proto::refusal::{V1_HOLDS_RAW, V1_IS_RAW};
use strata_proto::stratapb::Version1Use;
use strata_raftstore::{InvalidRequest, KeyRanges, RequestHeader};

use super::TxnService;
use crate::concurrency::KeySet;
use crate::error::{Error, Refusal, Result, shown};
use crate::mvcc::{Api, ReadAt};
use crate::timestamp::Timestamp;

/// If the cluster has more raw API v1 data than this, only an operator can set the API v1 mode to
/// transactional. That mode has a cost for raw data: a region cannot split between raw keys that
/// share their first eight bytes.
pub const RAW_V1_BYTES_MAX: u64 = 64 << 20;
/// How long a request waits for region 1 to set the API v1 mode. After this time the request
/// fails, and the client retries.
const DECISION_WAIT: Duration = Duration::from_millis(1500);
/// The largest value to which the key size limit can be set. Existing keys are checked against this
/// value, because the configured limit may have been higher when they were written.
pub(super) const STORED_KEY_BYTES_MAX: usize = 64 << 10;
/// The bytes that each change adds to a Raft entry, besides the client's key and value.
const CHANGE_OVERHEAD_BYTES: usize = 24;

/// How a command reached the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// The command arrived as its own RPC. If the caller cancels the RPC, the command's future is
    /// dropped.
    Unary,
    /// The command arrived in a `BatchCommands` stream. If the caller cancels the command, the
    /// store is not notified.
    Streamed,
}

/// The region, API version and deadline of a request.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub header: RequestHeader,
    pub api: Api,
    pub call: Call,
    /// The grants that limit which keys the caller may use, or `None` if there is no limit.
    pub grants: Option<Grants>,
    /// Whether the caller asks to lock and delete keys even on a nearly full disk.
    pub may_use_reserve: bool,
    /// The read options, without a timestamp.
    pub read: ReadAt,
}

impl Target {
    pub(super) fn may_read(&self, key: &[u8]) -> bool {
        (self.grants.as_ref()).is_none_or(|grants| grants.readable.contains(key))
    }

    pub(super) fn may_write(&self, key: &[u8]) -> bool {
        (self.grants.as_ref()).is_none_or(|grants| grants.writable.contains(key))
    }

    /// Returns whether the caller may write every key that a read of `keys` can return.
    pub(super) fn may_write_all(&self, keys: &KeySet<'_>) -> bool {
        self.grants.as_ref().is_none_or(|grants| match *keys {
            KeySet::Keys(keys) => keys.iter().all(|key| grants.writable.contains(key)),
            KeySet::Range(start, end) => {
                let mut parts = grants.readable.clip(start, end, false);
                parts.all(|(from, to)| grants.writable.covers(from, to))
            }
        })
    }

    /// Returns the keys that the caller may write, or `None` if there is no limit.
    pub(super) fn writable(&self) -> Option<&KeyRanges> {
        self.grants.as_ref().map(|grants| &grants.writable)
    }

    /// Returns the keys that the caller may read.
    pub(super) fn readable(&self) -> Option<KeyRanges> {
        self.grants.as_ref().map(|grants| grants.readable.clone())
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.header.deadline
    }
}

impl TxnService {
    pub(super) async fn admit(&self, mut context: Context, deadline: Duration) -> Result<Target> {
        let api = match ApiVersion::try_from(context.api_version) {
            Ok(ApiVersion::V1 | ApiVersion::V1ttl) => Api::V1,
            Ok(ApiVersion::V2) => Api::V2,
            _ => {
                return Err(Error::abort(format!(
                    "API version {} is not supported; use V1 or V2",
                    context.api_version
                )));
            }
        };
        let ignores_locks = match IsolationLevel::try_from(context.isolation_level) {
            Ok(IsolationLevel::Si) => false,
            Ok(IsolationLevel::Rc) => true,
            _ => {
                return Err(Error::abort(
                    "only the isolation levels SI and RC are supported",
                ));
            }
        };
        if context.stale_read {
            return Err(Error::Refused(Refusal::StaleRead));
        }
        if api == Api::V1 && self.host.cluster().v1_use() == Version1Use::Raw {
            return Err(v1_is_raw());
        }
        context.resolved_locks.sort_unstable();
        context.committed_locks.sort_unstable();
        Ok(Target {
            // Clear `replica_read`, so that a follower responds with `NotLeader`.
            header: RequestHeader {
                region_id: context.region_id,
                peer: context.peer,
                epoch: context.region_epoch,
                term: context.term,
                stamp: context.strata_stamp,
                replica_read: false,
                deadline,
            },
            api,
            call: Call::Unary,
            grants: None,
            may_use_reserve: context.disk_full_opt() != DiskFullOpt::NotAllowedOnFull,
            read: ReadAt {
                clock_ms: 0,
                ts: Timestamp::ZERO,
                ignores_locks,
                resolved: context.resolved_locks,
                committed: context.committed_locks,
            },
        })
    }

    /// Returns whether a client with grants was refused because of [`RAW_V1_BYTES_MAX`]. The raw
    /// data may be another application's, and the client cannot set the mode itself.
    #[must_use]
    pub fn has_refused_v1(&self) -> bool {
        self.has_refused_v1.load(Ordering::Relaxed)
    }

    /// Ensures that the API v1 mode is transactional, and asks region 1 to set the mode if
    /// necessary. Call this before writing an API v1 record. The transactional mode guarantees that
    /// every region boundary is an encoded key.
    pub(super) async fn await_transactional_keys(&self, target: &Target) -> Result<()> {
        if target.api == Api::V2 {
            return Ok(());
        }
        if self.host.cluster().v1_use() == Version1Use::Undecided {
            let raw_bytes = self.host.cluster().raw_v1_bytes();
            if raw_bytes > RAW_V1_BYTES_MAX {
                self.has_refused_v1
                    .fetch_or(target.grants.is_some(), Ordering::Relaxed);
                return Err(Error::abort(V1_HOLDS_RAW.about(
                    format_args!("about {} MiB of", raw_bytes >> 20),
                    ". API v1 transactions would prevent splits between raw keys that share their first eight bytes. Use API v2, or accept that with `strata cluster set api-v1 transactional`",
                )));
            }
            let until = target.deadline().min(self.host.now() + DECISION_WAIT);
            self.host.cluster().request_transactional_v1(until).await;
        }
        match self.host.cluster().v1_use() {
            Version1Use::Transactional => Ok(()),
            Version1Use::Raw => Err(v1_is_raw()),
            Version1Use::Undecided => Err(Error::unavailable(
                "region 1 has not decided yet that API v1 keys are transactional",
            )),
        }
    }

    /// Checks a new key against the current size limit. Existing keys are exempt, because the limit
    /// may have been lowered since they were written. Transactions that use such keys must still be
    /// able to finish.
    pub(super) fn check_new_key(&self, api: Api, key: &[u8]) -> Result<()> {
        self.check_size(key, self.options.max_key_bytes)?;
        self.check_key(api, key)
    }

    fn check_size(&self, key: &[u8], bytes_max: usize) -> Result<()> {
        let (bytes, limit_bytes) = (key.len(), self.options.max_key_bytes);
        match bytes > bytes_max {
            true => Err(Error::abort(
                InvalidRequest::KeyTooLarge { bytes, limit_bytes }.to_string(),
            )),
            false => Ok(()),
        }
    }

    pub(super) fn check_key(&self, api: Api, key: &[u8]) -> Result<()> {
        self.check_size(key, STORED_KEY_BYTES_MAX)?;
        // Accept only keyspace IDs below 65536. In keyspaces with higher IDs, region boundaries
        // might not be memcomparable-encoded keys (`strata_keys::may_be_boundary`).
        if !api.space().admits(key) {
            return Err(Error::abort(format!(
                "{} is not an API v2 transactional key: it must start with `x` and a keyspace ID below 65536",
                shown(key)
            )));
        }
        Ok(())
    }

    /// Checks keys, and returns them sorted and distinct.
    pub(super) fn distinct_keys(
        &self,
        target: &Target,
        mut keys: Vec<Bytes>,
    ) -> Result<Vec<Bytes>> {
        keys.iter()
            .try_for_each(|key| self.check_key(target.api, key))?;
        keys.sort_unstable();
        keys.dedup();
        Ok(keys)
    }

    /// Like [`TxnService::distinct_keys`], for a command that writes all keys in one Raft entry.
    /// `record_bytes` is the minimum size of the record written for each key. A request that cannot
    /// fit in an entry is refused here, before it uses memory.
    pub(super) fn written_keys(
        &self,
        target: &Target,
        keys: Vec<Bytes>,
        record_bytes: usize,
    ) -> Result<Vec<Bytes>> {
        let keys = self.distinct_keys(target, keys)?;
        let bytes: usize = keys
            .iter()
            .map(|key| key.len() + record_bytes + CHANGE_OVERHEAD_BYTES)
            .sum();
        if bytes > self.options.max_entry_bytes {
            return Err(strata_raftstore::Error::RaftEntryTooLarge {
                region_id: target.header.region_id,
                entry_bytes: bytes as u64,
                limit_bytes: self.options.max_entry_bytes as u64,
            }
            .into());
        }
        Ok(keys)
    }

    /// Like [`TxnService::written_keys`], for a request that creates locks.
    pub(super) fn locked_keys<'a>(
        &self,
        target: &Target,
        keys: impl ExactSizeIterator<Item = &'a Bytes>,
        primary: &[u8],
    ) -> Result<Vec<Bytes>> {
        if primary.is_empty() {
            return Err(Error::abort("primary_lock is empty"));
        }
        self.check_new_key(target.api, primary)?;
        let (count, keys): (_, Vec<Bytes>) = (keys.len(), keys.cloned().collect());
        keys.iter()
            .try_for_each(|key| self.check_size(key, self.options.max_key_bytes))?;
        let keys = self.written_keys(target, keys, primary.len())?;
        match keys.len() == count {
            true => Ok(keys),
            false => Err(Error::abort("the request has several mutations of one key")),
        }
    }
}

fn v1_is_raw() -> Error {
    Error::abort(V1_IS_RAW.then(
        " in this cluster, so API v1 transactions are not available: use API v2 (keyspace DEFAULT) or another cluster",
    ))
}

pub(super) fn check_in_region(region: &Region, keys: &[Bytes]) -> Result<()> {
    let is_outside = |key: &&Bytes| {
        !range_contains(
            &region.start_key,
            &region.end_key,
            &memcomparable::encode(key),
        )
    };
    keys.iter()
        .find(is_outside)
        .map_or(Ok(()), |key| Err(not_in_region(region, key)))
}

pub(super) fn not_in_region(region: &Region, key: &Bytes) -> Error {
    strata_raftstore::Error::KeyNotInRegion {
        key: key.clone(),
        region_id: region.id,
        start_key: region.start_key.clone(),
        end_key: region.end_key.clone(),
    }
    .into()
}

pub(super) fn check_commit_order(start_ts: Timestamp, commit_ts: Timestamp) -> Result<()> {
    match commit_ts > start_ts {
        true => Ok(()),
        false => Err(Error::abort(format!(
            "commit timestamp {commit_ts} is not after start timestamp {start_ts}"
        ))),
    }
}
