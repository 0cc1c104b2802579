//! The reads that the requests which wait for a list of locks share.

use std::collections::HashMap;
use std::sync::Weak;

use bytes::Bytes;
use parking_lot::Mutex;
use strata_client::txn::Version;
use tokio::time::Instant;

use crate::clients::Scope;

/// For each prefix, the latest read of the locks under it. The requests that wait for those locks
/// to change share that read.
pub(crate) type Summaries = Mutex<HashMap<(Scope, Bytes), Weak<Latest>>>;
pub(crate) type Latest = tokio::sync::Mutex<Option<Summary>>;

/// A summary of the locks under a prefix, by which a waiting request notices that they have
/// changed, and decides when to read them again.
#[derive(Clone, Copy)]
pub(crate) struct Summary {
    pub(crate) version: Version,
    /// A hash of the keys, fencing tokens and values of the listed locks.
    pub(crate) digest: u64,
    pub(crate) first_expiry: Option<Instant>,
    pub(crate) next_read: Instant,
}
