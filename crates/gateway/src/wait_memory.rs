//! Limits the memory that waiting requests, watchers and feeds take while nothing changes.
//!
//! That memory is in tasks, futures and the buffers of connections, which no budget sees being allocated.
//! It is small, but thousands of callers keep it for minutes. Each therefore reserves an estimate before
//! it begins to wait, and is refused if that does not fit. The estimates are measured resident sizes, which
//! `tests/ci/http/memory.rs` checks.
//!
//! A feed *lingers* after its last waiting request, in case another follows. Lingering feeds must not
//! keep callers out, so they end as soon as their memory is needed.

use std::any::Any;
use std::sync::Arc;

use http::request::Parts;
use parking_lot::Mutex;

use crate::budget::{MemoryBudget, Reservation};
use crate::problem::{Code, Result};

/// The memory of a waiting request or a watcher, with its connection.
const CALLER_BYTES: usize = 36 << 10;
/// What TLS adds to a connection.
const TLS_BYTES: usize = 12 << 10;
/// How many copies of a request's URL and headers are kept, including the room in growing buffers.
const HEAD_COPIES: usize = 4;
/// The memory of a survey that this node keeps at one store.
pub(crate) const SURVEY_BYTES: usize = 6 << 10;
/// [`feed_bytes`] includes this many surveys, which suffice for a range in one region.
pub(crate) const SURVEYS_INCLUDED: usize = 3;
/// The memory of a feed or a catch-up without its surveys, and its number of copies of its range.
const FEED_BYTES: usize = 16 << 10;
const RANGE_COPIES: usize = 16;

/// Returns the memory that the caller of a request takes while it waits or watches.
pub(crate) fn caller_bytes(head: &Parts, has_tls: bool) -> usize {
    let target = head.uri.path_and_query().map_or(0, |it| it.as_str().len());
    let headers = (head.headers.iter()).map(|(name, value)| name.as_str().len() + value.len());
    CALLER_BYTES
        + usize::from(has_tls) * TLS_BYTES
        + HEAD_COPIES * (target + headers.sum::<usize>())
}

/// Returns the memory of a feed or a catch-up, without its events.
pub(crate) fn feed_bytes(range: &strata_client::Scan) -> usize {
    FEED_BYTES
        + SURVEYS_INCLUDED * SURVEY_BYTES
        + RANGE_COPIES * (range.start.len() + range.end.len())
}

pub(crate) struct WaitMemory {
    pub(crate) budget: Arc<MemoryBudget>,
    /// Keeps the lingering feeds running. Dropping the last reference to one releases its memory.
    pub(crate) lingering: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
}

impl WaitMemory {
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            budget: MemoryBudget::new(bytes),
            lingering: Mutex::default(),
        }
    }

    /// Reserves `bytes`. If necessary, it ends lingering feeds that nobody uses, the oldest first.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reservation> {
        let mut reservation = self.budget.reservation();
        while reservation.resize(bytes).is_err() {
            let mut feeds = self.lingering.lock();
            let unused = feeds.iter().position(|feed| Arc::strong_count(feed) == 1);
            feeds.remove(unused.ok_or_else(|| {
                Code::Unavailable.because(
                    "the memory for waiting requests and watches is in use: use another node, or raise \
                     server.memory-limit",
                )
            })?);
        }
        Ok(reservation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_feeds_make_room_but_used_ones_do_not() {
        let memory = WaitMemory::new(30);
        let [used, older, newer] = [(); 3].map(|()| {
            let feed = Arc::new(memory.reserve(10).unwrap());
            memory.lingering.lock().push(feed.clone());
            Arc::downgrade(&feed)
        });
        let _user = used.upgrade();
        let _first = memory.reserve(10).unwrap();
        assert_eq!([older.strong_count(), newer.strong_count()], [0, 1]);
        let _second = memory.reserve(10).unwrap();
        let refusal = memory.reserve(1).err().unwrap();
        assert!(refusal.detail.contains("server.memory-limit"), "{refusal}");
    }

    #[test]
    fn long_urls_headers_and_keys_are_charged() {
        let long = "k".repeat(8192);
        let request = http::Request::get(format!("/{long}")).header("cookie", &long);
        let head = request.body(()).unwrap().into_parts().0;
        assert!(caller_bytes(&head, false) > CALLER_BYTES + 4 * long.len());
        let [short, long] = ["k", &long].map(|key| strata_client::Scan::prefix(key.as_bytes()));
        assert!(feed_bytes(&long) > 4 * feed_bytes(&short));
    }
}
