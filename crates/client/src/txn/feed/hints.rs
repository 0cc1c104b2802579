//! Lets the idle feeds of a client share their surveys.
//!
//! A hint only postpones a round, so a wrong one delays events but loses none.

use std::time::Duration;

use strata_proto::stratapb::FeedCursor;

use super::Feed;
use crate::txn::hints::Hint;

/// How long a change is remembered, so that all feeds of its region notice it.
const CHANGE_TIME: Duration = Duration::from_secs(2);

fn place(cursor: &FeedCursor) -> (u64, u64) {
    (
        cursor.region.as_ref().map_or(0, |region| region.id),
        cursor.index,
    )
}

impl Feed {
    /// Returns whether all regions seem quiet. After `None`, the caller must [`Self::renew_hints`],
    /// and other feeds rely on it `until` that time.
    pub(crate) fn seems_quiet(&self, until: Duration) -> Option<bool> {
        let now = self.client.backend().now();
        let mut hints = self.client.hints().0.lock();
        let mut unknown = Vec::new();
        for place in self.cursors.values().map(place) {
            match hints.get(&place).filter(|hint| now < hint.until) {
                Some(hint) if hint.is_quiet => {}
                Some(_) => return Some(false),
                None => unknown.push(place),
            }
        }
        if unknown.is_empty() {
            return Some(true);
        }
        hints.retain(|_, hint| now < hint.until);
        hints.extend(unknown.into_iter().map(|place| {
            (
                place,
                Hint {
                    is_quiet: true,
                    until,
                },
            )
        }));
        None
    }

    /// Surveys the regions, and returns whether all are quiet.
    pub(crate) async fn renew_hints(&mut self) -> bool {
        let quiet = self.survey(0).await;
        let until = self.client.backend().now() + CHANGE_TIME;
        let mut hints = self.client.hints().0.lock();
        let mut are_all_quiet = true;
        for cursor in self.cursors.values() {
            if cursor
                .region
                .as_ref()
                .is_none_or(|region| !quiet.contains(&region.start_key))
            {
                hints.insert(
                    place(cursor),
                    Hint {
                        is_quiet: false,
                        until,
                    },
                );
                are_all_quiet = false;
            }
        }
        are_all_quiet
    }
}
