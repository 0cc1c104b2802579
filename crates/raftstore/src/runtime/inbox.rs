//! The inbox of a shard.
//!
//! The inbox is limited by weight: each item counts as one, plus one for every 4 KiB of payload.
//! While the total weight is at the `store.inbox-messages` limit, the inbox refuses three kinds of
//! items: requests, Raft messages, and reads that need the region clock to be advanced. Responses
//! from this store's own threads are not counted, because the shard already limits how much work it
//! has outstanding.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use strata_proto::raft_serverpb::RaftMessage;

use super::mailbox::{MailReceiver, MailSender, mailbox};
use crate::error::Error;
use crate::message::shard::ShardEvent;
use crate::request::pending::{PendingRequest, ReadTask};

/// An item's weight in the inbox increases by one for each `WEIGHT_BYTES` of payload.
const WEIGHT_BYTES: usize = 4 << 10;

/// An item in a shard's inbox.
pub(super) enum ShardMail {
    /// Raft messages from other stores, with their total weight.
    Messages(usize, Vec<RaftMessage>),
    /// A client's request. Its weight is [`request_weight`].
    Request(Box<PendingRequest>),
    /// A read that needs the region clock to be advanced. Its weight is 1.
    NeedsClockEntry(Box<ReadTask>),
    /// An event from one of this store's threads. Events do not count towards the inbox limit.
    /// Their number is already bounded, because the shard limits its outstanding work.
    Event(ShardEvent),
    /// Stops the shard's task.
    Stop,
}

/// Returns the weight of a request in an inbox.
pub(super) fn request_weight(pending: &PendingRequest) -> usize {
    1 + pending.bytes / WEIGHT_BYTES
}

/// Returns the weight of a Raft message in an inbox.
pub(super) fn message_weight(message: &RaftMessage) -> usize {
    let entries = message.message.iter().flat_map(|inner| &inner.entries);
    1 + entries.map(|entry| entry.data.len()).sum::<usize>() / WEIGHT_BYTES
}

/// The sending side of a shard's inbox.
#[derive(Clone)]
pub(super) struct Inbox {
    pub sender: MailSender<ShardMail>,
    /// Total weight of the items in the inbox.
    pub waiting: Arc<AtomicUsize>,
    pub capacity: usize,
    /// Whether the shard needs to be woken when a log write completes.
    pub waits_for_log: Arc<AtomicBool>,
}

impl Inbox {
    /// Creates an empty inbox and its receiver.
    pub fn new(capacity: usize) -> (Self, MailReceiver<ShardMail>) {
        let (sender, receiver) = mailbox();
        let inbox = Inbox {
            sender,
            waiting: Arc::default(),
            capacity,
            waits_for_log: Arc::default(),
        };
        (inbox, receiver)
    }

    /// Sends an item and adds its weight to the inbox. Returns the item if the inbox is full or the
    /// shard has stopped.
    pub fn offer(&self, weight: usize, mail: ShardMail) -> Result<(), ShardMail> {
        if self.waiting.fetch_add(weight, Ordering::Relaxed) >= self.capacity {
            self.waiting.fetch_sub(weight, Ordering::Relaxed);
            return Err(mail);
        }
        self.sender.send(mail)
    }

    /// Sends a `LogPersisted` event, and wakes the shard only if the event gives it work.
    pub fn log_event(&self, event: ShardEvent) {
        // The send fails only if the shard has stopped.
        let _ = self.sender.send_without_wake(ShardMail::Event(event));
        // Read `waits_for_log` only after sending the mail. The shard sets this flag before it
        // checks for mail, so either this thread sees the flag or the shard sees the mail.
        if self.waits_for_log.load(Ordering::SeqCst) {
            self.sender.wake();
        }
    }

    /// Sends an internal event. It is lost if the store is stopping.
    pub fn event(&self, event: ShardEvent) {
        // This fails only if the shard has stopped, in which case it needs no more events.
        let _ = self.sender.send(ShardMail::Event(event));
    }
}

/// Passes a read to its shard so that the region clock can be advanced, or refuses the read if the
/// inbox is full. Such reads count towards the inbox limit, because clients can cause any number of
/// them by reading values that have just expired.
pub(super) fn request_clock_entry(inbox: &Inbox, task: ReadTask) {
    let mail = ShardMail::NeedsClockEntry(Box::new(task));
    if let Err(ShardMail::NeedsClockEntry(task)) = inbox.offer(1, mail) {
        task.reply.deliver(Err(Error::ServerIsBusy {
            reason: "the shard's inbox is full",
            backoff_ms: 100,
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future as _;
    use std::pin::pin;
    use std::sync::mpsc::channel;
    use std::task::{Context, Waker};
    use std::time::Duration;

    use super::super::mailbox::tests::Wakes;
    use super::*;
    use crate::request::pending::{Expiry, ReadBody};
    use crate::request::{Cancellation, ReadCommand, RegionResponse, Reply};

    fn read(reply: Reply) -> ReadTask {
        ReadTask {
            region: Arc::default(),
            shard: 0,
            body: ReadBody::Raw(ReadCommand::BatchGet {
                space: Default::default(),
                keys: Vec::new(),
            }),
            expiry: Expiry::RegionClock,
            response_bytes_max: 0,
            deadline: Duration::ZERO,
            cancellation: Cancellation::default(),
            view: Arc::default(),
            data_epoch: 0,
            reply,
        }
    }

    #[test]
    fn log_sync_wakes_only_a_shard_that_is_waiting_for_the_log() {
        let (inbox, mails) = Inbox::new(2);
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(wakes.clone());
        let sleep = || {
            let mut arrival = pin!(mails.arrival());
            arrival.as_mut().poll(&mut Context::from_waker(&waker))
        };
        assert!(sleep().is_pending());
        inbox.log_event(ShardEvent::LogPersisted { number: 1 });
        assert_eq!(wakes.count(), 0, "the shard is not waiting for the log");
        assert!(sleep().is_ready(), "the next poll finds the event");
        let mut taken = Vec::new();
        mails.take(&mut taken);
        assert_eq!(taken.len(), 1);
        inbox.waits_for_log.store(true, Ordering::SeqCst);
        assert!(sleep().is_pending());
        inbox.log_event(ShardEvent::LogPersisted { number: 2 });
        assert_eq!(wakes.count(), 1);
    }

    #[test]
    fn full_inbox_refuses_reads_that_need_the_region_clock_to_advance() {
        let (inbox, mails) = Inbox::new(2);
        let (results, responses) = channel::<Result<RegionResponse, Error>>();
        for _ in 0..3 {
            let results = results.clone();
            let reply = Reply::new(move |result| drop(results.send(result)));
            request_clock_entry(&inbox, read(reply));
        }
        let mut taken = Vec::new();
        mails.take(&mut taken);
        assert_eq!(taken.len(), 2);
        let refused = responses.try_recv().unwrap().unwrap_err();
        assert!(matches!(refused, Error::ServerIsBusy { .. }), "{refused}");
        assert!(responses.try_recv().is_err(), "the others wait");
        let waiting = inbox.waiting.load(Ordering::Relaxed);
        assert_eq!(waiting, 2, "the refused read adds no weight");
    }
}
