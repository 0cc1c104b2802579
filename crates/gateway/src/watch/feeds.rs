//! Finds the feed of a range, and the share of a scope. Each exists only while it is used.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use strata_client::Scan;
use tokio::sync::Notify;

use super::Watches;
use super::batch::Source;
use super::feed::Feed;
use super::share::Share;
use crate::clients::{Clients, Scope};
use crate::problem::Result;
use crate::wait_memory::feed_bytes;
use crate::weak_map::WeakMap;

type FeedKey = (Scope, Bytes, Bytes);

pub(crate) struct Feeds {
    watches: Arc<Watches>,
    feeds: Mutex<HashMap<FeedKey, Weak<Feed>>>,
    shares: WeakMap<Scope, Share>,
    /// Notified while a snapshot or a catch-up of any share waits for memory.
    shortage: Arc<Notify>,
}

impl Feeds {
    pub(crate) fn new(watches: Arc<Watches>) -> Self {
        Self {
            watches,
            feeds: Mutex::default(),
            shares: WeakMap::default(),
            shortage: Arc::default(),
        }
    }

    /// Returns the running feed of a range, or starts one.
    pub(super) fn feed(&self, clients: &Clients, range: &Scan) -> Result<Arc<Feed>> {
        let key = (
            clients.scope.clone(),
            range.start.clone(),
            range.end.clone(),
        );
        let mut feeds = self.feeds.lock();
        if let Some(feed) = feeds.get(&key).and_then(Weak::upgrade)
            && feed.ring.borrow().failure.is_none()
        {
            return Ok(feed);
        }
        let memory = self.watches.memory.reserve(feed_bytes(range))?;
        let source = Source {
            watches: self.watches.clone(),
            client: clients.txn.clone(),
            range: range.clone(),
        };
        let share = self.shares.get_or(clients.scope.clone(), || {
            Share::new(
                &self.watches.environment,
                &self.watches.backlogs,
                self.shortage.clone(),
            )
        });
        let feed = Arc::new(Feed::start(source, share, memory));
        feeds.retain(|_, feed| feed.strong_count() > 0);
        feeds.insert(key, Arc::downgrade(&feed));
        Ok(feed)
    }
}
