//! Where a call has spent its time.
//!
//! A transactional command reports its waits to the host that all commands share. The host finds
//! the command's stages in a thread-local variable, which holds them while the command is polled.
//! Sharing them with the command instead would take an allocation.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::future::poll_fn;
use std::mem::take;
use std::pin::Pin;
use std::time::Duration;

use strata_proto::stratapb::SlowStage;
use strata_raftstore::Timeline;
use strata_txn::Wait;

const WAITS: [(Wait, &str); 5] = [
    (Wait::Timestamp, "timestamp"),
    (Wait::Lock, "lock_wait"),
    (Wait::Latch, "latch"),
    (Wait::Snapshot, "read_index"),
    (Wait::Read, "read"),
];

thread_local! {
    static POLLED: RefCell<Option<Stages>> = const { RefCell::new(None) };
}

/// The stages of one call. All times are on the store's clock.
#[derive(Clone, Default)]
pub(crate) struct Stages {
    /// A raw call's latest request to the store, or a transactional command's latest write.
    pub(crate) timeline: Timeline,
    waited_us: [u32; WAITS.len()],
    /// The records that a transactional scan has read, but not returned.
    pub(crate) skipped_versions: u32,
    /// The current wait, and when it began.
    wait: Option<(Wait, Duration)>,
}

impl Stages {
    /// Runs a command, within which [`Stages::with_polled`] finds these stages.
    pub(crate) fn follow<F: Future>(
        &mut self,
        mut command: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        poll_fn(move |context| {
            let outer = POLLED.replace(Some(take(self)));
            let polled = command.as_mut().poll(context);
            *self = POLLED.replace(outer).unwrap_or_default();
            polled
        })
    }

    /// Updates the stages of the command that is being polled. Background work has none.
    pub(crate) fn with_polled(update: impl FnOnce(&mut Stages)) {
        POLLED.with_borrow_mut(|stages| stages.as_mut().map(update));
    }

    /// Ends the current wait, and begins the next.
    pub(crate) fn note_wait(&mut self, next: Option<Wait>, now: Duration) {
        if let Some((wait, since)) = self.wait {
            let us = u32::try_from(now.saturating_sub(since).as_micros()).unwrap_or(u32::MAX);
            let total = &mut self.waited_us[wait as usize];
            *total = total.saturating_add(us);
        }
        self.wait = next.map(|wait| (wait, now));
    }

    /// Lists the stages of a call that ends `now`, longest first. The rest of its time is `other`.
    pub(super) fn list(&self, now: Duration, took: Duration) -> Vec<SlowStage> {
        let mut ended = self.clone();
        ended.note_wait(None, now);
        let mut stages = self.timeline.stages(now);
        stages.extend(WAITS.map(|(wait, name)| {
            (
                name,
                Duration::from_micros(ended.waited_us[wait as usize].into()),
            )
        }));
        let known = stages.iter().map(|(_, time)| *time).sum();
        stages.push(("other", took.saturating_sub(known)));
        stages.retain(|(_, time)| time.as_micros() > 0);
        stages.sort_by_key(|(_, time)| Reverse(*time));
        let stages = stages.into_iter().map(|(name, time)| SlowStage {
            name: name.to_owned(),
            duration_us: time.as_micros() as u64,
        });
        stages.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn abandoned_command_keeps_its_own_waits_including_the_unfinished_one() {
        let (mut stages, us) = (Stages::default(), Duration::from_micros);
        let note = |wait, at| Stages::with_polled(|stages| stages.note_wait(wait, us(at)));
        let command = std::pin::pin!(async {
            note(Some(Wait::Lock), 0);
            note(Some(Wait::Latch), 10);
            note(None, 12);
            note(Some(Wait::Lock), 20);
            std::future::pending::<()>().await;
        });
        assert!(stages.follow(command).now_or_never().is_none());
        note(Some(Wait::Read), 30);
        let listed = stages.list(us(100), us(100));
        let listed = listed
            .iter()
            .map(|stage| (stage.name.as_str(), stage.duration_us));
        assert_eq!(
            Vec::from_iter(listed),
            [("lock_wait", 90), ("other", 8), ("latch", 2)]
        );
    }
}
