//! Encodes the existing keys of a watch as `put` lines.
//!
//! A caller that keeps a copy of a range needs its current keys before the changes. The range may
//! be far larger than the node's memory, so it is read in pages, all at the timestamp at which the
//! changes begin.

use bytes::Bytes;
use strata_client::{Scan, Timestamp};

use super::batch::{Event, batch_bytes};
use super::feed::Feed;
use crate::document::Document;
use crate::json::{Data, Text};
use crate::problem::Result;
use crate::turns::Turns;

/// A watch that begins with the existing keys reads them in pages. The first page requests this
/// many keys, because their size is still unknown. Later pages request as many as would have filled
/// the previous one.
const ITEMS_FIRST: usize = 256;

/// A scan of a watch's range at one timestamp. Between pages, it keeps only the key at which to
/// continue, so a slow caller ties up no buffer.
pub(super) struct Snapshot<'a> {
    feed: &'a Feed,
    scans: &'a Turns,
    timestamp: Timestamp,
    rest: Scan,
    sent_bytes: usize,
}

impl<'a> Snapshot<'a> {
    pub(super) fn new(feed: &'a Feed, scans: &'a Turns, position: u64) -> Self {
        Self {
            feed,
            scans,
            timestamp: Timestamp::from_version(position),
            sent_bytes: 0,
            rest: Scan {
                limit: Some(ITEMS_FIRST),
                ..feed.source.range.clone()
            },
        }
    }

    /// Returns the next page as packed text, once there is memory for it.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>> {
        let mut retries = self.feed.share.retries();
        loop {
            match Box::pin(self.read()).await {
                Err(problem) => retries.wait(problem).await?,
                page => return page,
            }
        }
    }

    async fn read(&mut self) -> Result<Option<Bytes>> {
        let client = &self.feed.source.client;
        let history = client.history(self.timestamp).await?;
        let snapshot = client.snapshot(self.timestamp);
        let mut pages = snapshot.pages(self.rest.clone())?;
        let mut text = Document::new(&self.feed.share.budget);
        let (mut count, mut last_key) = (0, Vec::new());
        'filling: while let Some(items) = self.scans.run(pages.next_items()).await?? {
            for item in items {
                count += 1;
                last_key = item.key.to_vec();
                text.push_line(&Event::Put {
                    key: Data(item.key),
                    value: Data(item.value),
                    version: Text(history.version(item.committed)),
                })?;
                if text.packed_len() >= batch_bytes(self.sent_bytes) {
                    break 'filling;
                }
            }
        }
        if count == 0 {
            return Ok(None);
        }
        self.rest.start = strata_keys::successor(&last_key).into();
        self.sent_bytes += text.packed_len();
        self.rest.limit = Some((count * batch_bytes(self.sent_bytes)).div_ceil(text.packed_len()));
        Ok(Some(text.freeze()))
    }
}
