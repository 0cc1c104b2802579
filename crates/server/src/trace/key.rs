//! The key by which a call is listed.

use bytes::Bytes;
use strata_keys::split_keyspace;
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::{RawSpace, SlowRequest};
use strata_raftstore::{ReadCommand, RequestBody};
use strata_txn::Request as Command;

/// Number of bytes that are kept of a key, including its keyspace prefix.
const KEY_BYTES_MAX: usize = 64;

/// The beginning of a call's first key. It is a copy, because cloning the key could allocate, and
/// would keep the request's buffer alive.
pub(crate) struct FirstKey {
    bytes: [u8; KEY_BYTES_MAX],
    length: u8,
    is_truncated: bool,
    is_api_v2: bool,
    /// The number of the call's keys or ranges.
    count: u32,
}

impl FirstKey {
    pub(super) const NONE: Self = FirstKey {
        bytes: [0; KEY_BYTES_MAX],
        length: 0,
        is_truncated: false,
        is_api_v2: false,
        count: 0,
    };

    pub(crate) fn set<'a>(
        &mut self,
        is_api_v2: bool,
        keys: impl IntoIterator<Item = &'a Bytes, IntoIter: ExactSizeIterator>,
    ) {
        let mut keys = keys.into_iter();
        (self.is_api_v2, self.count) = (is_api_v2, keys.len() as u32);
        let key = keys.next().map_or(&[][..], |key| &key[..]);
        let length = key.len().min(KEY_BYTES_MAX);
        self.bytes[..length].copy_from_slice(&key[..length]);
        (self.length, self.is_truncated) = (length as u8, length < key.len());
    }

    /// Takes the key of a raw request, if it has one.
    pub(crate) fn set_raw(&mut self, body: &RequestBody) {
        let v2 = |space| space == RawSpace::RawV2;
        match body {
            RequestBody::Read(read) => match read {
                ReadCommand::Get { space, key }
                | ReadCommand::Ttl { space, key }
                | ReadCommand::Scan {
                    space, start: key, ..
                } => self.set(v2(*space), [key]),
                ReadCommand::BatchGet { space, keys } => self.set(v2(*space), keys),
                ReadCommand::BatchScan { space, ranges, .. }
                | ReadCommand::Checksum { space, ranges } => {
                    self.set(v2(*space), ranges.iter().map(|range| &range.0))
                }
                // It starts at a region boundary, which need not be a key.
                ReadCommand::Dump { .. } => {}
            },
            RequestBody::Write(commands) => {
                match commands.first().and_then(|one| one.body.as_ref()) {
                    Some(Body::Write(write)) => self.set(
                        v2(write.space()),
                        write.mutations.iter().map(|one| &one.key),
                    ),
                    Some(Body::Load(load)) => {
                        self.set(v2(load.space()), load.pairs.iter().map(|one| &one.key))
                    }
                    Some(Body::DeleteRange(range)) => {
                        self.set(v2(range.space()), [&range.start_key])
                    }
                    Some(Body::CompareAndSwap(swap)) => self.set(v2(swap.space()), [&swap.key]),
                    Some(Body::Append(append)) => self.set(v2(append.space()), [&append.key]),
                    Some(Body::Add(add)) => self.set(v2(add.space()), [&add.key]),
                    Some(Body::OpenSession(_) | Body::System(_) | Body::Changes(_)) | None => {}
                }
            }
            _ => {}
        }
    }

    /// Takes the key of a transactional command, if it has one.
    pub(crate) fn set_transactional(&mut self, v2: bool, command: &Command) {
        match command {
            Command::Get(get) => self.set(v2, [&get.key]),
            Command::BatchGet(get) => self.set(v2, &get.keys),
            Command::Scan(scan) => self.set(v2, [&scan.start_key]),
            Command::ScanLock(scan) => self.set(v2, [&scan.start_key]),
            Command::Prewrite(write) => self.set(v2, write.mutations.iter().map(|one| &one.key)),
            Command::PessimisticLock(lock) => {
                self.set(v2, lock.mutations.iter().map(|one| &one.key))
            }
            Command::Commit(commit) => self.set(v2, &commit.keys),
            Command::BatchRollback(rollback) => self.set(v2, &rollback.keys),
            Command::PessimisticRollback(rollback) => self.set(v2, &rollback.keys),
            Command::Cleanup(cleanup) => self.set(v2, [&cleanup.key]),
            Command::CheckTxnStatus(check) => self.set(v2, [&check.primary_key]),
            Command::CheckSecondaryLocks(check) => self.set(v2, &check.keys),
            Command::TxnHeartBeat(heartbeat) => self.set(v2, [&heartbeat.primary_lock]),
            Command::ResolveLock(resolve) => self.set(v2, &resolve.keys),
            Command::DeleteRange(range) => self.set(v2, [&range.start_key]),
            _ => {}
        }
    }

    /// Returns an entry in which only the fields about the key are set.
    pub(super) fn describe(&self) -> SlowRequest {
        let key = &self.bytes[..usize::from(self.length)];
        let (keyspace_id, key) = match split_keyspace(key) {
            Some((id, user_key)) if self.is_api_v2 => (Some(id), user_key),
            _ => (None, key),
        };
        SlowRequest {
            key: Bytes::copy_from_slice(key),
            is_key_truncated: self.is_truncated,
            keys: self.count,
            keyspace_id,
            ..SlowRequest::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(space: RawSpace, keys: &[&[u8]]) -> SlowRequest {
        let keys = keys.iter().copied().map(Bytes::copy_from_slice).collect();
        let mut first = FirstKey::NONE;
        first.set_raw(&RequestBody::Read(ReadCommand::BatchGet { space, keys }));
        first.describe()
    }

    #[test]
    fn first_key_is_truncated_and_separated_from_its_keyspace() {
        let long = described(RawSpace::RawV1, &[&[b'r'; 300], b"b"]);
        assert_eq!(
            (
                long.key.len(),
                long.is_key_truncated,
                long.keys,
                long.keyspace_id
            ),
            (KEY_BYTES_MAX, true, 2, None)
        );
        let named = described(RawSpace::RawV2, &[b"r\0\x01\x02k"]);
        assert_eq!(
            (named.key, named.is_key_truncated, named.keyspace_id),
            (Bytes::from("k"), false, Some(258))
        );
        assert_eq!(described(RawSpace::RawV2, &[b"r"]).keyspace_id, None);
        assert_eq!(described(RawSpace::RawV2, &[]).keys, 0);
    }
}
