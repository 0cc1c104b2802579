//! The access rule for each transactional command. Only nodes may send a command that has no rule.

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_proto::kvrpcpb::Mutation;
use strata_proto::stratapb::{Erasure, FeedRange, FeedSpace, Role};
use strata_proto::tikvpb::batch_commands_request::request::Cmd;

use crate::permissions::{Denied, Permissions};

impl Permissions {
    /// Checks the keys that a transactional command names.
    ///
    /// If the caller has [grants](Permissions::grants), this check is not enough, and the
    /// transaction layer must also limit the command to those grants. There are two reasons. First,
    /// a scan or a command that names no keys can reach a whole range. Second, a lock may name keys
    /// that are not in the command.
    ///
    /// # Errors
    /// The caller may not send the command.
    pub fn admit_txn(&self, is_api_v2: bool, command: &Cmd) -> Result<(), Denied> {
        fn key(mutation: &Mutation) -> &Bytes {
            &mutation.key
        }
        self.check_role(Role::Client)?;
        if matches!(command, Cmd::Prewrite(prewrite) if prewrite.strata_restores) {
            self.check_role(Role::Admin)?;
        }
        let keys = self.keys(is_api_v2);
        match command {
            Cmd::Get(get) => keys.read([&get.key]),
            Cmd::BatchGet(get) => keys.read(&get.keys),
            Cmd::Scan(scan) => {
                keys.scan()?;
                if let Some(range) = &scan.strata_whole_range {
                    self.admit_whole_scan(is_api_v2, range)?;
                }
                keys.check_keyspace(&scan.start_key, &scan.end_key, scan.reverse)
            }
            Cmd::ScanLock(_) => keys.scan().map(drop),
            Cmd::CheckTxnStatus(check) => keys.read([&check.primary_key]),
            Cmd::ResolveLock(resolve) => keys.read(&resolve.keys),
            Cmd::Prewrite(prewrite) => keys.lock(
                &prewrite.primary_lock,
                (prewrite.mutations.iter().map(key)).chain(&prewrite.secondaries),
            ),
            Cmd::PessimisticLock(lock) => {
                keys.lock(&lock.primary_lock, lock.mutations.iter().map(key))
            }
            Cmd::Commit(commit) => keys.write(&commit.keys),
            Cmd::BatchRollback(rollback) => keys.write(&rollback.keys),
            Cmd::PessimisticRollback(rollback) => keys.write(&rollback.keys),
            // `Cleanup` and `CheckSecondaryLocks` need write access, because they can roll back a
            // transaction that is still running.
            Cmd::Cleanup(cleanup) => keys.write([&cleanup.key]),
            Cmd::CheckSecondaryLocks(check) => keys.write(&check.keys),
            Cmd::TxnHeartBeat(heartbeat) => keys.write([&heartbeat.primary_lock]),
            // This deletes nothing. A read of an earlier time uses it to await pending erasures.
            Cmd::DeleteRange(range) if range.notify_only => {
                keys.read_range(&range.start_key, &range.end_key)
            }
            Cmd::DeleteRange(range) => {
                self.admit_deletion(is_api_v2, &range.start_key, &range.end_key)
            }
            _ => self.check_role(Role::Node),
        }
    }

    /// Checks a call of the change feed.
    ///
    /// # Errors
    /// The caller may not read all keys in the ranges.
    pub fn admit_feed(&self, ranges: &[FeedRange]) -> Result<(), Denied> {
        self.check_role(Role::Client)?;
        ranges.iter().try_for_each(|range| {
            match range.space() {
                FeedSpace::TxnV1 => self.keys(false).read_range(&range.start, &range.end),
                FeedSpace::TxnV2 => self.keys(true).read_range(&range.start, &range.end),
                // Raw pages include expired values, and only backups need them.
                FeedSpace::RawV1 | FeedSpace::RawV2 => self.check_role(Role::Admin),
            }
        })
    }

    /// Reduces erasures to the parts that the caller may read. Equal parts are merged, so the result
    /// has at most two records per erasure and one per granted range.
    pub fn clip_erasures(&self, erasures: &mut Vec<Erasure>) {
        let (Some(v1), Some(v2)) = (self.grants(false), self.grants(true)) else {
            return;
        };
        let (all, mut parts) = (std::mem::take(erasures), BTreeMap::new());
        for erasure in &all {
            let grants = if erasure.is_api_v2 { v2 } else { v1 };
            for (start, end) in grants
                .readable
                .clip(&erasure.start_key, &erasure.end_key, false)
            {
                let entry = parts.entry((erasure.is_api_v2, start, end));
                let part = entry.or_insert_with(|| Erasure {
                    start_key: Bytes::copy_from_slice(start),
                    end_key: Bytes::copy_from_slice(end),
                    ..*erasure
                });
                part.number = part.number.max(erasure.number);
                part.first_ts = part.first_ts.min(erasure.first_ts);
                part.last_ts = part.last_ts.max(erasure.last_ts);
            }
        }
        erasures.extend(parts.into_values());
        erasures.sort_by_key(|erasure| erasure.number);
    }

    /// Checks the deletion of a range of transactional keys.
    ///
    /// # Errors
    /// The caller may not write all keys in the range.
    pub fn admit_deletion(&self, is_api_v2: bool, start: &[u8], end: &[u8]) -> Result<(), Denied> {
        self.check_role(Role::Client)?;
        self.keys(is_api_v2).write_range(start, end)
    }
}
