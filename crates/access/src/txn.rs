//! The access rule for each transactional command. Only nodes may send a command that has no rule.

use strata_proto::kvrpcpb::Mutation;
use strata_proto::stratapb::Role;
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
        fn key(mutation: &Mutation) -> &bytes::Bytes {
            &mutation.key
        }
        self.check_role(Role::Client)?;
        let keys = self.keys(is_api_v2);
        match command {
            Cmd::Get(get) => keys.read([&get.key]),
            Cmd::BatchGet(get) => keys.read(&get.keys),
            Cmd::Scan(scan) => {
                keys.scan()?;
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
            Cmd::DeleteRange(range) => {
                self.admit_deletion(is_api_v2, &range.start_key, &range.end_key)
            }
            _ => self.check_role(Role::Node),
        }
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
