//! State that a peer keeps from one Ready to the next (`propose`, `replicate`).

use strata_proto::eraftpb::Message;

use crate::message::apply::Waiting;

/// A proposal whose term is not known yet.
#[derive(Debug)]
pub(crate) struct FreshProposal {
    pub index: u64,
    pub waiting: Vec<Waiting>,
}

/// A Ready whose log records are not synced.
#[derive(Debug)]
pub(crate) struct UnsyncedReady {
    pub(crate) number: u64,
    /// If false, the Ready counts as synced as soon as all earlier Readys are.
    pub(crate) must_sync: bool,
    /// Messages that the peer itself sends after the sync. Most messages that wait for a sync are
    /// sent by the log writer instead, and are not stored here.
    pub(crate) messages: Vec<Message>,
}
