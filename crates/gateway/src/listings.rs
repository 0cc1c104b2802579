//! The reads that the requests which wait for a list of locks share.

use bytes::Bytes;
use strata_client::txn::Version;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;

use crate::clients::Scope;
use crate::document::Frozen;
use crate::problem::Result;
use crate::weak_map::WeakMap;

/// The shared reads, by prefix. Different users share none.
#[derive(Default)]
pub(crate) struct Listings {
    /// The latest read of the present, and when it began. A request holds the mutex while it reads.
    pub(crate) latest: WeakMap<(Scope, Bytes), Mutex<Latest>>,
    /// The digest of the list at a version, or `None` if that cannot be read.
    pub(crate) digests: WeakMap<(Scope, Bytes, Version), OnceCell<Option<u64>>>,
}

type Latest = Option<(Instant, Result<Listing>)>;

/// The locks under a prefix at one version.
#[derive(Clone)]
pub(crate) struct Listing {
    pub(crate) summary: Summary,
    pub(crate) body: Frozen,
}

/// What a waiting request needs to notice that a list has changed, and to decide when to read it again.
#[derive(Clone, Copy)]
pub(crate) struct Summary {
    pub(crate) version: Version,
    /// A hash of the keys, fencing tokens and values of the listed locks.
    pub(crate) digest: u64,
    pub(crate) first_expiry: Option<Instant>,
    pub(crate) next_read: Instant,
}
