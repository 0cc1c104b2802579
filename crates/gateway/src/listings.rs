//! The reads that the requests which wait for a list of locks share.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use strata_client::txn::Version;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::clients::Scope;
use crate::document::Frozen;
use crate::problem::Result;

/// The shared reads, by prefix. Different users share none.
#[derive(Default)]
pub(crate) struct Listings {
    /// The latest read of the present, and when it began. A request holds the mutex while it reads.
    pub(crate) latest: Shares<(Scope, Bytes), tokio::sync::Mutex<Latest>>,
    /// The digest of the list at a version, or `None` if that cannot be read.
    pub(crate) digests: Shares<(Scope, Bytes, Version), OnceCell<Option<u64>>>,
}

type Latest = Option<(Instant, Result<Listing>)>;

/// Values that last only while some request holds them.
pub(crate) struct Shares<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl<K, V> Default for Shares<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Hash + Eq, V: Default> Shares<K, V> {
    pub(crate) fn of(&self, key: K) -> Arc<V> {
        let mut all = self.0.lock();
        all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let value = Arc::default();
            all.retain(|_, other| other.strong_count() > 0);
            all.insert(key, Arc::downgrade(&value));
            value
        })
    }
}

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
