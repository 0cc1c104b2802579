//! Takes bases, and deletes what has expired.
//!
//! An erasure or a keyspace deletion may tear a base. That is harmless, because the base is usable only
//! together with a later round, which replaces the erased ranges.
//!
//! An interrupted base resumes after its last stored key. Parts are created conditionally, so each one
//! continues its predecessor, whichever attempt wrote it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use strata_client::internal::feed::Sink;
use strata_keys::successor;
use strata_proto::stratapb::FeedPage;
use tokio::time::{Instant, sleep, timeout};

use super::{Follower, OBJECT_BYTES, RETRY_PAUSE, Source, Task};
use crate::pace::Pace;
use crate::repository::format::{Base, Entry, Manifest, Object, Pages, decode_page};
use crate::repository::status::{entry_numbers, note_damage};
use crate::repository::store::Listing;
use crate::repository::{Name, between};
use crate::{Error, Result, Space};

/// A log that has outgrown the last base causes a new one, but only from this age and size.
const BASE_AGE_MIN: Duration = Duration::from_secs(if cfg!(test) { 200 } else { 3600 });
const REPLAY_BYTES_MIN: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// Maximum number of such bases in the retention period. Every entry lists them all.
const BASES_MAX: u32 = 48;
/// The pause after a failed base doubles up to this limit.
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(900);
/// How often the repository is listed if nothing expires, to detect missing objects.
const SWEEP_INTERVAL: Duration = Duration::from_secs(900);
/// Number of objects that are deleted after one check of the repository.
const DELETED_AT_ONCE: usize = 1000;

/// Writes the parts of a base.
struct Parts<'a, S> {
    follower: &'a Follower<'a, S>,
    base: Base,
    pages: Pages,
    pace: Pace,
}

impl<S: Source> Sink for Parts<'_, S> {
    type Error = Error;

    async fn page(&mut self, page: FeedPage) -> Result<()> {
        self.follower.note_mode(&page);
        if self.pages.push(&page)? >= OBJECT_BYTES {
            self.write().await?;
        }
        let sizes = page
            .changes
            .iter()
            .map(|pair| pair.key.len() + pair.value().len());
        self.pace.pass(sizes.sum::<usize>() as u64).await;
        Ok(())
    }
}

impl<S: Source> Parts<'_, S> {
    async fn write(&mut self) -> Result<()> {
        self.follower.check_history().await?;
        let name = Name::Part(self.base.number, self.base.parts);
        let (bytes, _) = Object {
            pages: self.pages.take()?,
            ..Object::default()
        }
        .seal(name, self.base.entry_checksum);
        let began = Instant::now();
        loop {
            match self.follower.create(name, &bytes).await {
                Err(Error::Repository(_)) if began.elapsed() < self.follower.options.patience => {
                    sleep(RETRY_PAUSE).await
                }
                result => break result?,
            }
        }
        self.base.parts += 1;
        self.base.bytes += bytes.len() as u64;
        if self
            .follower
            .state
            .borrow_mut()
            .partial
            .replace(self.base)
            .is_none()
        {
            // The base can be resumed once an entry lists it.
            self.follower.base_advanced.notify_one();
        }
        Ok(())
    }
}

impl<S: Source> Follower<'_, S> {
    /// Returns only if the follower must stop.
    pub(super) async fn maintain_bases(&self) -> Error {
        let (mut sweep_due, mut swept_number) = (Instant::now(), 0);
        let (mut pause, mut attempted_number) = (RETRY_PAUSE, 0);
        let mut check_due = sweep_due;
        loop {
            while timeout(self.options.patience, self.round_completed.notified())
                .await
                .is_err()
            {
                let is_blocked = self.state.borrow().blockers.contains_key(&Task::Write);
                if is_blocked && let Err(error) = self.free_space().await {
                    return error;
                }
            }

            let first_number = self.state.borrow().head.manifest.first_number;
            if Instant::now() >= sweep_due || first_number != swept_number {
                if let Err(error) = self.sweep().await {
                    return error;
                }
                (sweep_due, swept_number) = (
                    Instant::now() + SWEEP_INTERVAL.min(self.retention()),
                    first_number,
                );
            }
            if let Some(base) = self
                .next_oldest_base()
                .filter(|_| Instant::now() >= check_due)
            {
                match self.read_back(&base).await {
                    // Free the space before the next base needs it.
                    Ok(()) => continue,
                    Err(error) if self.options.once => return error,
                    Err(error) => self.options.progress.warn(&error.to_string()),
                }
                check_due = Instant::now() + SWEEP_INTERVAL;
            }
            let head = {
                let state = self.state.borrow();
                // Raw changes are logged only after a complete round. Each attempt needs its own
                // number, because a write of the last one may still be in flight.
                if state.ended_ts == 0
                    || state.finished.is_some()
                    || state.head.number == attempted_number
                    || !self.is_base_due(state.ended_ts)
                {
                    continue;
                }
                state.head.clone()
            };
            attempted_number = head.number;
            let resolved_ts = head.manifest.position.resolved_ts;
            let pinned_ts = self.state.borrow_mut().pinned_ts.replace(resolved_ts);
            assert_eq!(pinned_ts, None, "a second base begins at {resolved_ts}");
            let before = self.state.borrow().partial;
            let result = self.take_base(&head).await;
            self.state.borrow_mut().pinned_ts = None;
            match result {
                Ok(base) => {
                    let unlisted = self.state.borrow_mut().finished.replace(base);
                    assert_eq!(
                        unlisted.map(|unlisted| unlisted.number),
                        None,
                        "base {} replaces one that no entry lists",
                        base.number
                    );
                    self.unblock(Task::Base);
                    self.base_advanced.notify_one();
                    pause = RETRY_PAUSE;
                }
                Err(error) => {
                    self.block(
                        Task::Base,
                        format!("base {} has failed: {error}", head.number),
                    );
                    if self.state.borrow().partial != before {
                        pause = RETRY_PAUSE;
                    }
                    // A base that keeps failing must not hold garbage collection back.
                    if pause == FAILURE_PAUSE_MAX || matches!(error, Error::HoldLapsed) {
                        self.state.borrow_mut().partial = None;
                    }
                    if self.options.once && matches!(error, Error::Repository(_)) {
                        return self.free_space().await.err().unwrap_or(error);
                    }
                    if let Err(error) = self.sweep().await {
                        return error;
                    }
                    if self.options.once {
                        return error;
                    }
                    sleep(pause).await;
                    pause = FAILURE_PAUSE_MAX.min(2 * pause);
                }
            }
        }
    }

    /// Deletes an interrupted base if the repository responds but refuses writes, as a full one does.
    async fn free_space(&self) -> Result<()> {
        if self.state.borrow().partial.is_none() || self.check_repository().await.is_err() {
            return Ok(());
        }
        self.state.borrow_mut().partial = None;
        self.sweep().await
    }

    pub(super) fn is_base_due(&self, now_ts: u64) -> bool {
        let state = self.state.borrow();
        if state.partial.is_some() {
            return true;
        }
        let manifest = &state.head.manifest;
        let is_current = |base: &&Base| !base.is_closed && !state.broken.contains(&base.number);
        manifest.bases.last().filter(is_current).is_none_or(|base| {
            let age = between(base.from_ts, now_ts);
            let is_outgrown = age >= BASE_AGE_MIN.max(self.retention() / BASES_MAX)
                && manifest.replay_bytes > base.bytes.max(REPLAY_BYTES_MIN);
            let is_done = self.options.once && state.has_added_base;
            base.is_usable() && !is_done && (is_outgrown || age >= self.retention())
        })
    }

    /// Returns the interrupted base with all of its stored parts, and the key at which it continues.
    async fn find_partial(&self, head: &Entry) -> Result<Option<(Base, (Space, Bytes))>> {
        let Some(mut base) = self.state.borrow().partial else {
            return Ok(None);
        };
        let listing = self.repository.store.list().await?;
        let with_log = Base {
            last_number: head.number,
            log_to_bytes: head.manifest.log_bytes,
            ..base
        };
        let Some(last) = base
            .parts
            .checked_sub(1)
            .filter(|_| base.has_its_parts(&listing) && with_log.has_its_log(&listing))
        else {
            return Ok(None);
        };
        let mut next = None;
        let later =
            listing.range(Name::Part(base.number, last)..=Name::Part(base.number, u64::MAX));
        for (index, (_, bytes)) in (last..).zip(later) {
            let part = self.repository.read_part(&base, index).await;
            let Some((name, frames)) = note_damage(part, &mut BTreeMap::new())? else {
                return Ok(None);
            };
            for frame in frames {
                next = decode_page(name, &frame)?.changes.pop().or(next);
            }
            if index > last {
                (base.parts, base.bytes) = (index + 1, base.bytes + bytes);
            }
        }
        Ok(next.map(|pair| {
            (
                base,
                (Space::ALL[pair.space as usize], successor(&pair.key).into()),
            )
        }))
    }

    async fn new_base(&self, head: &Entry) -> Result<Base> {
        let (progress, number) = (&self.options.progress, head.number);
        progress.note(&format!("base {number}: started"));
        // The entries so far are not replayed, and their commits may lie up to a second in the future.
        let (began, mut timestamp) = (Instant::now(), self.source.now().await?);
        while timestamp < head.manifest.highest_ts && !planted!(BaseBeforeLoggedCommit) {
            if began.elapsed() > self.options.patience {
                return Err(Error::Time(format!(
                    "commit {} lies in the future",
                    head.manifest.highest_ts
                )));
            }
            sleep(RETRY_PAUSE).await;
            timestamp = self.source.now().await?;
        }
        Ok(Base {
            number,
            entry_checksum: head.checksum,
            timestamp,
            log_from_bytes: head.manifest.log_bytes,
            ..Base::default()
        })
    }

    async fn take_base(&self, head: &Entry) -> Result<Base> {
        let progress = &self.options.progress;
        let (base, from) = if let Some((base, from)) = self.find_partial(head).await? {
            progress.note(&format!(
                "base {}: resumed after {} bytes",
                base.number, base.bytes
            ));
            (base, from)
        } else {
            self.state.borrow_mut().partial = None;
            (self.new_base(head).await?, (Space::TxnV1, Bytes::new()))
        };
        let Base {
            number, timestamp, ..
        } = base;
        let mut parts = Parts {
            follower: self,
            base,
            pages: Pages::default(),
            pace: Pace::new(progress.clone(), self.options.rate_limit),
        };
        self.source.read(timestamp, from, &mut parts).await?;
        parts.write().await?;
        // This proves that garbage collection has spared the snapshot.
        self.hold().await?;
        progress.note(&format!(
            "base {number}: complete, {} bytes",
            parts.base.bytes
        ));
        Ok(parts.base)
    }

    pub(super) fn next_oldest_base(&self) -> Option<Base> {
        self.oldest_base_within(self.retention(), self.state.borrow().ended_ts)
    }

    /// Returns the newest intact base that was usable `retain` ago, if there are earlier ones.
    pub(super) fn oldest_base_within(&self, retain: Duration, now_ts: u64) -> Option<Base> {
        let state = self.state.borrow();
        state
            .head
            .manifest
            .bases
            .iter()
            .copied()
            .skip(1)
            .rfind(|base| {
                base.is_usable()
                    && !state.broken.contains(&base.number)
                    && between(base.from_ts, now_ts) >= retain
            })
    }

    /// Checks the parts of a base, because until then an earlier one may be the only intact one.
    async fn read_back(&self, base: &Base) -> Result<()> {
        if self.state.borrow().checked == Some(base.number) {
            return Ok(());
        }
        for index in 0..base.parts {
            let result = self.repository.read_part(base, index).await;
            if let Err(error @ Error::Damaged(..)) = result {
                self.options.progress.warn(&error.to_string());
                self.state.borrow_mut().broken.insert(base.number);
                return Ok(());
            }
            result?;
        }
        self.state.borrow_mut().checked = Some(base.number);
        Ok(())
    }

    /// Removes the bases before the one that was read back.
    pub(super) fn expire(&self, manifest: &mut Manifest) {
        if let Some(number) = self.state.borrow().checked {
            manifest.bases.retain(|base| base.number >= number);
            manifest.first_number = number;
        }
    }

    pub(super) async fn find_broken(&self, head: &Entry, listing: &Listing) {
        let mut found = Vec::new();
        for base in &head.manifest.bases {
            let is_whole = base.has_its_parts(listing)
                && base.has_its_log(listing)
                && head.missing(base, listing).is_empty();
            if !is_whole && !self.state.borrow().broken.contains(&base.number) {
                found.push(base.number);
                self.options.progress.warn(&format!(
                    "base {} needs a missing or truncated object: run `strata backup verify`",
                    base.number
                ));
            }
        }
        if !found.is_empty() {
            let last = self
                .repository
                .status()
                .await
                .ok()
                .and_then(|mut status| status.intervals.pop());
            let mut state = self.state.borrow_mut();
            state.intact_ts = last.map_or(0, |times| *times.end());
            state.broken.extend(found);
        }
    }

    /// Deletes the objects that the last entry omits. No base of this follower may be in progress.
    /// Earlier followers' unlisted bases cannot be resumed, and later followers' have higher numbers.
    pub(super) async fn sweep(&self) -> Result<()> {
        let mut head = self.state.borrow().head.clone();
        head.manifest.bases.extend(self.state.borrow().finished);
        head.manifest.partial = self.state.borrow().partial;
        let sweep = async {
            let listing = self.repository.store.list().await?;
            self.check_repository().await?;
            // After a long pause, the successor's entries that would stop this follower may have expired.
            if entry_numbers(&listing).next() > Some(self.state.borrow().head.number + 1) {
                return Err(Error::Displaced);
            }
            self.find_broken(&head, &listing).await;
            let omitted = Vec::from_iter(listing.into_keys().filter(|name| head.omits(*name)));
            for (index, names) in omitted.chunks(DELETED_AT_ONCE).enumerate() {
                if index > 0 {
                    self.check_repository().await?;
                }
                self.repository.store.delete(names.to_vec()).await?;
            }
            Ok(())
        };
        match sweep.await {
            Err(Error::Repository(reason)) => self.options.progress.warn(&reason),
            result => result?,
        }
        Ok(())
    }
}
