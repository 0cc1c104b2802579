//! Follows a cluster. Three loops share one thread:
//! * `log` publishes rounds. Only it writes entries, and it repeats a write until the outcome is known.
//! * `bases` copies all data when that is due, and deletes expired objects. It never delays a round.
//! * This module reports the progress to the cluster.
//!
//! If changes are lost, because the hold has lapsed, the end of the log is damaged or the cluster's
//! history has forked, the existing bases are closed, and a new feed and base begin.
//!
//! `guards` checks that the cluster and the repository are still the same, and `periods` chooses the
//! retention and the hold.

mod bases;
mod guards;
mod log;
mod periods;
mod source;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use strata_client::RawClient;
use strata_client::internal::feed::FeedError;
use strata_proto::stratapb::{ArchiveHeader, BackupReport, ClockReading, HistoryMark, Version1Use};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout};

use super::format::{Base, Entry, Hint, Manifest, Object};
use super::status::{View, note_damage};
use super::{Name, Repository, between, date};
use crate::cluster::Cluster;
use crate::policy::find_live;
use crate::restore::is_being_restored;
use crate::space::Scope;
use crate::{Error, Progress, Result, Selection};
use source::Live;
pub(super) use source::{Source, service};

/// An object is written once its pages have this size.
const OBJECT_BYTES: usize = if cfg!(test) { 200 } else { 4 << 20 };
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum interval between two reports to the cluster.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between two warnings about one loop.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum wait for the last hint and report.
const EXIT_TIME: Duration = Duration::from_secs(5);
/// How long stores keep their journals for a follower that has stopped, and after a single backup.
const JOURNAL_TIME: Duration = Duration::from_secs(3600);
const JOURNAL_TIME_ONCE: Duration = Duration::from_secs(60);

/// How to follow a cluster.
#[derive(Clone)]
pub struct FollowOptions {
    /// A random number that identifies this run, and a repository that it creates.
    pub run_id: u64,
    /// The time from the start of one round to the next.
    pub interval: Duration,
    /// How far back times stay restorable. By default, the repository's last value applies.
    pub retain: Option<Duration>,
    /// How long the service safe point outlives the last publication.
    /// By default, that is a day, or the repository's last value if it is longer.
    pub hold: Option<Duration>,
    /// The lag beyond which the cluster reports a finding.
    /// The default depends on `once`.
    pub max_lag: Option<Duration>,
    /// Return as soon as the time of the call is restorable.
    pub once: bool,
    /// How long a base, or a run with `once`, may be blocked before it fails, and how long access
    /// may be denied.
    pub patience: Duration,
    /// Maximum bytes of keys and values per second that a base reads.
    pub rate_limit: Option<NonZeroU64>,
    /// Receives notes and warnings.
    pub progress: Arc<dyn Progress>,
}

/// Backs up the selected keys continuously, until `stop` completes.
///
/// # Errors
/// The repository is unsuitable, it or the cluster is unreachable at the start, another follower has
/// taken over, access stays denied, or the selected keyspace, the cluster or the repository was
/// replaced. Other failures are retried.
pub async fn follow(
    client: &RawClient,
    repository: &Repository,
    selection: Selection,
    options: &FollowOptions,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let mut stop = std::pin::pin!(stop);
    let source = tokio::select! {
        source = connect(client, selection, options) => source?,
        () = &mut stop => return Ok(()),
    };
    Box::pin(run(&source, repository, &source.identity, options, stop)).await
}

async fn connect(
    client: &RawClient,
    selection: Selection,
    options: &FollowOptions,
) -> Result<Live> {
    let cluster = Cluster::new(client);
    let mut identity = ArchiveHeader {
        id: options.run_id,
        cluster_id: client.scheduler().cluster_id(),
        prefix: selection.prefix,
        ..ArchiveHeader::default()
    };
    if let Some(name) = selection.keyspace {
        let keyspace = find_live(&cluster.policy().await?, &name)?;
        identity.keyspace_id = Some(keyspace.id);
        identity
            .keyspaces
            .extend((keyspace.id != 0).then_some(keyspace));
    }
    if is_being_restored(&cluster, Scope::of(&identity)).await? {
        options.progress.warn("a restore is incomplete: until it has finished, the backup holds only part of its data");
    }
    let least = if options.once {
        JOURNAL_TIME_ONCE
    } else {
        JOURNAL_TIME
    };
    Ok(Live {
        cluster,
        identity,
        journal_time: least.max(3 * options.interval),
    })
}

pub(super) fn check_cluster(identity: &ArchiveHeader, cluster_id: u64) -> Result<()> {
    if identity.cluster_id == cluster_id {
        return Ok(());
    }
    Err(Error::Repository(format!(
        "the repository belongs to cluster {}, but this is cluster {cluster_id}: check --endpoints, or use a new repository",
        identity.cluster_id
    )))
}

struct Follower<'a, S> {
    source: &'a S,
    repository: &'a Repository,
    options: &'a FollowOptions,
    state: RefCell<State>,
    /// Held while `State::mark` is replaced, so that each mark is checked against the previous one.
    marking: Mutex<()>,
    /// These wake the three loops.
    base_advanced: Notify,
    round_completed: Notify,
    report_due: Notify,
}

#[derive(Default)]
struct State {
    /// The last published entry, without its pages.
    head: Entry,
    hint: Option<Hint>,
    /// The next entry stores these three.
    clock: Vec<ClockReading>,
    mark: Option<HistoryMark>,
    partial: Option<Base>,
    api_v1: Version1Use,
    /// The end of the feed's last complete round in this run, or 0.
    ended_ts: u64,
    /// While a base is read, the safe point stays at this timestamp.
    pinned_ts: Option<u64>,
    /// A stored base that no published entry lists yet.
    finished: Option<Base>,
    has_added_base: bool,
    /// The numbers of the bases with missing or altered objects.
    broken: BTreeSet<u64>,
    /// The last restorable time when such a base was found.
    intact_ts: u64,
    /// The base that was last read back. The earlier ones may expire.
    checked: Option<u64>,
    blockers: BTreeMap<Task, (Instant, String)>,
    warned_at: BTreeMap<Task, Instant>,
}

/// What can be blocked, most important first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Write,
    Round,
    Base,
}

impl State {
    fn restorable_ts(&self) -> u64 {
        let mut bases = self.head.manifest.bases.iter();
        bases
            .rfind(|base| base.is_usable() && !self.broken.contains(&base.number))
            .map_or(0, |base| base.to_ts)
            .max(self.intact_ts)
    }

    fn blocker(&self) -> String {
        self.blockers
            .values()
            .next()
            .map(|(_, text)| text.clone())
            .unwrap_or_default()
    }
}

impl Manifest {
    /// Ends the restorable intervals, so that a new feed and base begin.
    fn close(&mut self) {
        self.position = Default::default();
        self.partial = None;
        self.bases.retain(Base::is_usable);
        for base in &mut self.bases {
            base.is_closed = true;
        }
    }
}

pub(super) async fn run(
    source: &impl Source,
    repository: &Repository,
    identity: &ArchiveHeader,
    options: &FollowOptions,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let follower = Follower {
        source,
        repository,
        options,
        state: RefCell::default(),
        marking: Mutex::default(),
        base_advanced: Notify::new(),
        round_completed: Notify::new(),
        report_due: Notify::new(),
    };
    let work = async {
        follower.take_over(identity).await?;
        tokio::select! {
            biased;
            result = follower.follow() => result?,
            error = follower.keep_reporting() => return Err(error),
        }
        follower.sweep().await
    };
    tokio::select! {
        biased;
        () = stop => {}
        result = work => result?,
    }
    if follower.state.borrow().ended_ts > 0 {
        let _ = timeout(
            EXIT_TIME,
            futures::future::join(follower.save_hint(), follower.report()),
        )
        .await;
    }
    Ok(())
}

impl<S: Source> Follower<'_, S> {
    /// Opens or creates the repository.
    async fn take_over(&self, identity: &ArchiveHeader) -> Result<()> {
        match self.repository.view().await {
            Err(Error::NoRepository(_)) => {
                self.state.borrow_mut().head.manifest.identity = identity.clone()
            }
            view => self.resume(view?, identity).await?,
        }
        self.choose_periods().await?;
        self.spare_running_base().await?;
        if self.state.borrow().head.number > 0 {
            self.same_repository().await?;
        }
        self.repository.store.prepare()?;
        self.claim().await?;
        self.options.progress.note(&format!(
            "following cluster {} into {}",
            identity.cluster_id, self.repository.location
        ));
        Ok(())
    }

    /// Appends an entry, which stops any other follower at its next one.
    async fn claim(&self) -> Result<()> {
        let (entry, bytes) = self.next_entry(Vec::new(), |_| {});
        let (name, location) = (Name::Entry(entry.number), &self.repository.location);
        self.repository.create(name, &bytes).await?;
        if self.repository.store.put(name, bytes).await? {
            return Err(Error::Repository(format!(
                "the server of {location} ignores If-None-Match, so two followers could damage the repository: use another server"
            )));
        }
        self.state.borrow_mut().head = entry;

        Ok(())
    }

    /// If a base may be in progress, lets its follower publish first, so that this one loses. Otherwise
    /// two followers that are restarted automatically would abandon each other's bases forever.
    async fn spare_running_base(&self) -> Result<()> {
        let ended_ts = self
            .state
            .borrow()
            .head
            .manifest
            .round
            .as_ref()
            .map(|round| round.ended_ts);
        if let Some(ended_ts) = ended_ts.filter(|ended_ts| self.is_base_due(*ended_ts)) {
            let elapsed = between(ended_ts, self.source.now().await?);
            sleep((self.options.interval * 5 / 4).saturating_sub(elapsed)).await;
        }
        Ok(())
    }

    async fn resume(&self, view: View, identity: &ArchiveHeader) -> Result<()> {
        let View {
            mut head, mut hint, ..
        } = view;
        check_cluster(&head.manifest.identity, identity.cluster_id)?;
        if Scope::of(&head.manifest.identity) != Scope::of(identity) {
            return Err(Error::Repository(
                "the repository has another --keyspace or --prefix: see `strata backup status`, or use a new repository".into(),
            ));
        }
        // A hint counts only if this log has its entry. A displaced follower's may be ahead of the log.
        if let Some(Hint {
            number,
            entry_checksum,
            ..
        }) = hint
        {
            let entry = note_damage(
                self.repository.read_entry(number).await,
                &mut BTreeMap::new(),
            )?;
            let is_valid = entry.is_some_and(|entry| entry.checksum == entry_checksum);
            hint = hint.filter(|_| is_valid && !head.omits(Name::Entry(number)));
        }
        let next = Name::Entry(head.number + 1);
        if let Some(problem) = view.damaged.get(&next) {
            self.options
                .progress
                .warn(&format!("object {next} {problem}: starting a new base"));
            head.manifest.close();
            (head.number, hint) = (view.last_number, None);
        }
        self.find_broken(&head, &view.listing).await;
        let mut state = self.state.borrow_mut();
        state.clock.clone_from(&head.manifest.clock);
        (state.mark, state.partial) = (head.manifest.mark, head.manifest.partial);
        (state.head, state.hint) = (head, hint);
        Ok(())
    }

    /// Runs one feed after another. Succeeds only with `once`.
    async fn follow(&self) -> Result<()> {
        loop {
            match self.follow_feed().await {
                Err(Error::Damaged(Name::Entry(_), _)) => self.reopen().await?,
                Ok(false) => {}
                result => return result.map(drop),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns false if changes are lost, and true if a run with `once` is complete.
    async fn follow_feed(&self) -> Result<bool> {
        let result = tokio::select! {
            biased;
            result = self.publish_rounds() => result,
            error = self.maintain_bases() => return Err(error),
        };
        let has_forked = matches!(result, Err(Error::Forked));
        let cause = match result {
            Err(Error::HoldLapsed | Error::Feed(FeedError::TooOld { .. })) => {
                "the hold has lapsed, and garbage collection has passed the backup".to_owned()
            }
            Err(error @ Error::Forked) => error.to_string(),
            result => return result.map(|()| true),
        };
        let resolved_ts = {
            let mut state = self.state.borrow_mut();
            (state.hint, state.pinned_ts, state.finished, state.partial) = (None, None, None, None);
            if has_forked {
                state.intact_ts = 0;
                (state.mark, state.api_v1, state.head.manifest.highest_ts) =
                    (None, Version1Use::Undecided, 0);
            }
            state.ended_ts = 0;
            state.warned_at.clear();
            state.head.manifest.position.resolved_ts
        };
        self.block(
            Task::Round,
            format!(
                "{cause}: times after {} are not restorable, up to the next base",
                date(resolved_ts)
            ),
        );
        self.publish(Vec::new(), Manifest::close).await?;
        Ok(false)
    }

    /// Continues from what the repository holds, after it has lost this follower's last entry.
    async fn reopen(&self) -> Result<()> {
        let view = self.same_repository().await?;
        // The head stays until it is replaced, because reports continue meanwhile.
        let head = self.state.take().head;
        let identity = head.manifest.identity.clone();
        self.state.borrow_mut().head = head;
        self.resume(view, &identity).await?;
        self.choose_periods().await?;
        self.claim().await
    }

    /// Moves the service safe point up to what is published.
    async fn hold(&self) -> Result<()> {
        loop {
            let (id, mut timestamp) = {
                let State {
                    head,
                    pinned_ts,
                    partial,
                    ..
                } = &*self.state.borrow();
                let needed = pinned_ts
                    .iter()
                    .copied()
                    .chain(partial.map(|base| base.timestamp));
                (
                    head.manifest.identity.id,
                    needed.fold(head.manifest.position.resolved_ts, u64::min),
                )
            };
            if planted!(EarlySafePoint) {
                timestamp = self.source.now().await?;
            }
            if self.source.hold(id, timestamp, self.hold_time()).await? {
                return Ok(());
            }
            // The log may still be able to continue without a base that waits to be resumed.
            let mut state = self.state.borrow_mut();
            if state.pinned_ts.is_some() || state.partial.take().is_none() {
                return Err(Error::HoldLapsed);
            }
        }
    }

    async fn save_hint(&self) {
        let hint = self.state.borrow().hint.clone();
        if hint.is_some() && self.check_repository().await.is_ok() {
            let (bytes, _) = Object {
                hint,
                ..Object::default()
            }
            .seal(Name::Cursors, 0);
            if let Err(error) = self.repository.store.put(Name::Cursors, bytes).await {
                self.options.progress.warn(&error.to_string());
            }
        }
    }

    fn block(&self, task: Task, reason: String) {
        let (mut state, now) = (self.state.borrow_mut(), Instant::now());
        if state
            .warned_at
            .get(&task)
            .is_none_or(|at| now >= *at + WARNING_INTERVAL)
        {
            state.warned_at.insert(task, now);
            self.options.progress.warn(&reason);
            self.report_due.notify_one();
        }
        state.blockers.entry(task).or_insert((now, String::new())).1 = reason;
    }

    fn unblock(&self, task: Task) {
        let mut state = self.state.borrow_mut();
        if let Some((since, _)) = state.blockers.remove(&task)
            && state.warned_at.get(&task) >= Some(&since)
        {
            self.options.progress.note("the backup continues");
        }
    }

    /// Returns only if a run with `once` has been blocked for too long.
    async fn keep_reporting(&self) -> Error {
        loop {
            let _ = timeout(REPORT_INTERVAL, self.report()).await;
            let _ = timeout(
                REPORT_INTERVAL.min(self.options.patience),
                self.report_due.notified(),
            )
            .await;
            for (since, reason) in self.state.borrow().blockers.values() {
                if self.options.once && since.elapsed() >= self.options.patience {
                    return Error::Repository(format!("the backup is incomplete: {reason}"));
                }
            }
        }
    }

    async fn report(&self) {
        let report = {
            let state = self.state.borrow();
            BackupReport {
                repository_id: state.head.manifest.identity.id,
                location: self.repository.location.clone(),
                restorable_ts: state.restorable_ts(),
                max_lag_ms: self.max_lag().as_millis() as u64,
                blocker: state.blocker(),
                ..BackupReport::default()
            }
        };
        // Without reports, the cluster raises its finding, so a failure does not go unnoticed.
        let _ = self.source.report(report).await;
    }
}
