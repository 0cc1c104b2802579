//! Lets a test watch what the stores do, as the scripts of `docs/walks.md` do.
//!
//! The [`Trace`](crate::Trace) keeps only four numbers of each event, which is enough to compare two
//! runs, but not to read one. A [`Tap`] receives the messages and batches themselves.
//!
//! Invariant: a tap cannot change a run. It gets shared references, and draws no random numbers.

use std::fmt;
use std::sync::Arc;

use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{SnapshotFrame, SnapshotReply};
use strata_raftstore::{LogBatch, StoreEffect, StoreEvent};
use strata_txn::{Request, Response};

/// An activity of a simulated store that a test can observe, such as a message that it sends or a
/// write to its log.
#[derive(Clone, Copy, Debug)]
pub enum Tapped<'a> {
    /// The store's core has returned these effects. None of them has been executed yet.
    Effects(&'a [StoreEffect]),
    /// A thread or worker of the store passes an event to the core.
    Event(&'a StoreEvent),
    /// The store sends a Raft message.
    Message(&'a RaftMessage),
    /// The log writer completes a batch. The batch's messages are sent next.
    LogWrite(&'a LogBatch),
    /// A frame of a region's snapshot arrives at the store.
    Frame(u64, &'a SnapshotFrame),
    /// The store responds to a frame of a region's snapshot.
    FrameReply(u64, &'a SnapshotReply),
    /// A transactional command arrives.
    Command {
        /// The request that contains the transactional command.
        request: &'a Request,
        /// Whether a client has sent the transactional command, as opposed to another store.
        is_from_client: bool,
    },
    /// The store responds to a transactional command.
    Response(&'a Response),
}

type Listener = dyn Fn(u64, Tapped<'_>) + Send + Sync;

/// Passes the activities of the simulated stores to a test's listener. The default has no listener.
#[derive(Clone, Default)]
pub struct Tap(Option<Arc<Listener>>);

impl Tap {
    /// Creates a tap whose listener receives a store's ID, and what happens on that store.
    pub fn new(listener: impl Fn(u64, Tapped<'_>) + Send + Sync + 'static) -> Self {
        Tap(Some(Arc::new(listener)))
    }

    pub(crate) fn note(&self, store: u64, tapped: Tapped<'_>) {
        if let Some(listener) = &self.0 {
            listener(store, tapped);
        }
    }
}

impl fmt::Debug for Tap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tap").field(&self.0.is_some()).finish()
    }
}
