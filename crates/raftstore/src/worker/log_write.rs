//! The steps of a log writer, shared by a node's threads and the simulator.
//!
//! 1. The batches that arrived while the writer was busy are merged in order, up to a size limit.
//! 2. They are written to the Raft engine as one batch, with a sync if any of them requires it.
//! 3. Their messages are sent. The caller can obtain the messages only from [`write_log`], so it
//!    cannot send them before the sync that they depend on.

use std::collections::{BTreeMap, VecDeque};

use strata_proto::raft_serverpb::RaftMessage;
use strata_storage::{Durability, Engine, EngineError};

use crate::message::shard::LogBatch;

/// No more batches are merged into a write once it has reached this size.
const GATHER_BYTES: usize = 8 << 20;

/// The result of writing a batch to the Raft engine.
#[derive(Debug)]
pub struct LogWritten {
    /// Sequence number of the last batch in the write.
    pub number: u64,
    /// False if the write contained only commit indexes, which are safe to lose.
    pub synced: bool,
    /// The messages that may now be sent, by store.
    pub messages: BTreeMap<u64, Vec<RaftMessage>>,
}

/// Dequeues and merges the first waiting batches. Returns `None` if no batch is waiting.
///
/// # Panics
/// If the waiting batches are not consecutive.
pub fn gather_log(waiting: &mut VecDeque<LogBatch>) -> Option<LogBatch> {
    let mut gathered = waiting.pop_front()?;
    while gathered.batch.approximate_bytes() < GATHER_BYTES
        && let Some(next) = waiting.pop_front()
    {
        assert_eq!(
            next.number,
            gathered.number + 1,
            "log batch {} comes after batch {}",
            next.number,
            gathered.number
        );
        gathered.number = next.number;
        gathered.sync |= next.sync;
        gathered.batch.append(next.batch);
        for (store_id, messages) in next.after_sync {
            let before = gathered.after_sync.entry(store_id).or_default();
            before.extend(messages);
        }
    }
    Some(gathered)
}

/// Writes a batch, and returns the messages that may be sent afterwards.
///
/// # Errors
/// The engine failed. The process must stop, and none of the batch's messages may be sent.
///
/// # Panics
/// If a batch has messages but no sync.
pub fn write_log<E: Engine>(raft: &E, batch: LogBatch) -> Result<LogWritten, EngineError> {
    let LogBatch {
        number,
        batch,
        sync: synced,
        after_sync: messages,
    } = batch;
    assert!(
        synced || messages.is_empty(),
        "batch {number} is not synced, but has messages for {} stores",
        messages.len()
    );
    let durability = match synced {
        true => Durability::Synced,
        false => Durability::Unsynced,
    };
    raft.write(&batch, durability)?;
    Ok(LogWritten {
        number,
        synced,
        messages,
    })
}

#[cfg(test)]
mod tests {
    use strata_storage::{Cf, EngineKind, Fault, MemEngine, ReadView as _, WriteBatch};

    use super::*;

    fn batch(number: u64, sync: bool) -> LogBatch {
        let mut batch = WriteBatch::new();
        batch.put(Cf::RaftLog, vec![number as u8], vec![1]);
        let promise = RaftMessage {
            region_id: number,
            ..RaftMessage::default()
        };
        LogBatch {
            number,
            batch,
            sync,
            after_sync: sync.then(|| (2, vec![promise])).into_iter().collect(),
        }
    }

    /// `write_log` returns a batch's messages only after the writes that they acknowledge can
    /// survive a power loss.
    #[test]
    fn crash_rule_messages_are_released_only_after_their_batch_is_synced() {
        let raft = MemEngine::new(EngineKind::Raft);
        let mut waiting: VecDeque<_> = [batch(1, false), batch(2, true), batch(3, true)].into();
        let gathered = gather_log(&mut waiting).unwrap();
        assert!(waiting.is_empty());
        assert!(gather_log(&mut waiting).is_none());
        let written = write_log(&raft, gathered).unwrap();
        let left = raft.crash_keeping(0);
        assert_eq!((written.number, written.synced), (3, true));
        assert_eq!(written.messages.len(), 1);
        for message in &written.messages[&2] {
            let key = [message.region_id as u8];
            assert!(
                left.get(Cf::RaftLog, &key).unwrap().is_some(),
                "{message:?}"
            );
        }
        let regions: Vec<_> = written.messages[&2].iter().map(|m| m.region_id).collect();
        assert_eq!(regions, [2, 3], "in their order");
    }

    #[test]
    fn failed_log_write_returns_no_messages_to_send() {
        let raft = MemEngine::new(EngineKind::Raft);
        raft.fail_next(Fault::Write);
        assert!(write_log(&raft, batch(1, true)).is_err());
    }

    #[test]
    fn large_batches_are_written_one_by_one() {
        let mut large = batch(1, true);
        large.batch.put(Cf::RaftLog, vec![9], vec![0; GATHER_BYTES]);
        let mut waiting: VecDeque<_> = [large, batch(2, true), batch(3, false)].into();
        assert_eq!(gather_log(&mut waiting).unwrap().number, 1);
        assert_eq!(gather_log(&mut waiting).unwrap().number, 3);
    }

    #[test]
    #[should_panic(expected = "log batch 3 comes after batch 1")]
    fn gap_between_log_batches_panics() {
        gather_log(&mut [batch(1, true), batch(3, true)].into());
    }
}
