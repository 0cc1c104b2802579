//! Follows a cluster. Three loops share one thread:
//! * `log` publishes rounds. Only it writes entries, and it repeats a write until the outcome is known.
//! * `bases` copies all data when that is due, and deletes expired objects. It never delays a round.
//! * This module reports the progress to the cluster.
//!
//! If changes are lost, because the hold has lapsed or the end of the log is damaged, the existing
//! bases are closed, and a new feed and base begin.

mod bases;
mod log;
mod source;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use strata_access::find_keyspace;
use strata_client::txn::feed::FeedError;
use strata_client::{RawClient, Timestamp};
use strata_proto::stratapb::{ArchiveHeader, BackupReport, UpdateRestore, Version1Use};
use strata_raftstore::ERASURE_LEVEL;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::format::{Base, Entry, Hint, Manifest, Object};
use super::status::{View, note_damage};
use super::{Name, Repository, between, date};
use crate::cluster::Cluster;
use crate::policy::is_live;
use crate::space::Scope;
use crate::{Error, Progress, Result, Selection};
use source::Live;
pub(super) use source::Source;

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
    /// How far back times stay restorable.
    pub retain: Duration,
    /// How long the service safe point outlives the last publication.
    pub hold: Duration,
    /// The lag beyond which the cluster reports a finding.
    pub max_lag: Duration,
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
/// taken over, access stays denied, or the selected keyspace was deleted. Other failures are retried.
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
    let cluster = Cluster::at_any_level(client);
    cluster
        .await_level(ERASURE_LEVEL, |_| FeedError::OldCluster.into())
        .await?;
    let mut identity = ArchiveHeader {
        id: options.run_id,
        cluster_id: client.scheduler().cluster_id(),
        prefix: selection.prefix,
        ..ArchiveHeader::default()
    };
    if let Some(name) = selection.keyspace {
        let keyspace = find_keyspace(&cluster.policy().await?, &name).filter(is_live);
        let keyspace = keyspace.ok_or(Error::NoKeyspace(name))?;
        identity.keyspace_id = Some(keyspace.id);
        identity
            .keyspaces
            .extend((keyspace.id != 0).then_some(keyspace));
    }
    if client
        .admin()
        .update_restore(UpdateRestore::default())
        .await?
        .is_some()
    {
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

/// Removes a repository's service safe point, and the cluster's record of it. Returns its ID.
///
/// # Errors
/// The cluster does not respond, or the repository belongs to another, or neither knows the ID.
pub async fn release(client: &RawClient, repository: &Repository) -> Result<u64> {
    let (admin, location) = (client.admin(), &repository.location);
    let id = match repository.view().await {
        Ok(view) => {
            let identity = view.head.manifest.identity;
            check_cluster(&identity, client.scheduler().cluster_id())?;
            admin.forget_backup(identity.id, location).await?;
            identity.id
        }
        Err(error) => admin.forget_backup(0, location).await?.ok_or(error)?,
    };
    let (service, any) = (source::service(id), Timestamp::from_version(0));
    client
        .scheduler()
        .hold_timestamp(&service, any, Duration::ZERO)
        .await?;
    Ok(id)
}

fn check_cluster(identity: &ArchiveHeader, cluster_id: u64) -> Result<()> {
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
    /// These wake the three loops.
    base_finished: Notify,
    round_completed: Notify,
    report_due: Notify,
}

#[derive(Default)]
struct State {
    /// The last published entry, without its pages.
    head: Entry,
    hint: Option<Hint>,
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
        base_finished: Notify::new(),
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
    /// Appends an entry, which stops any other follower at its next one.
    async fn take_over(&self, identity: &ArchiveHeader) -> Result<()> {
        match self.repository.view().await {
            Err(Error::NoRepository(_)) => {
                self.state.borrow_mut().head.manifest.identity = identity.clone()
            }
            view => self.resume(view?, identity).await?,
        }
        self.spare_running_base().await?;
        self.repository.store.prepare()?;
        let (entry, bytes) = self.next_entry(Vec::new(), |_| {});
        let (name, location) = (Name::Entry(entry.number), &self.repository.location);
        self.repository.create(name, &bytes).await?;
        if self.repository.store.put(name, bytes).await? {
            return Err(Error::Repository(format!(
                "the server of {location} ignores If-None-Match, so two followers could damage the repository: use another server"
            )));
        }
        self.state.borrow_mut().head = entry;
        self.options.progress.note(&format!(
            "following cluster {} into {location}",
            identity.cluster_id
        ));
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
        self.find_broken(&head, &view.listing);
        let mut state = self.state.borrow_mut();
        (state.head, state.hint) = (head, hint);
        Ok(())
    }

    /// Runs one feed after another. Succeeds only with `once`.
    async fn follow(&self) -> Result<()> {
        loop {
            let result = tokio::select! {
                biased;
                result = self.publish_rounds() => result,
                error = self.maintain_bases() => return Err(error),
            };
            let Err(Error::HoldLapsed | Error::Feed(FeedError::TooOld { .. })) = result else {
                return result;
            };
            let resolved_ts = {
                let mut state = self.state.borrow_mut();
                (state.hint, state.pinned_ts, state.finished) = (None, None, None);
                state.ended_ts = 0;
                state.warned_at.clear();
                state.head.manifest.position.resolved_ts
            };
            self.block(Task::Round, format!(
                "the hold has lapsed, and garbage collection has passed the backup: times after {} are not restorable, up to the next base",
                date(resolved_ts)
            ));
            self.publish(Vec::new(), Manifest::close).await?;
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Moves the service safe point up to what is published.
    async fn hold(&self) -> Result<()> {
        let (id, mut timestamp) = {
            let State {
                head, pinned_ts, ..
            } = &*self.state.borrow();
            (
                head.manifest.identity.id,
                pinned_ts.unwrap_or(head.manifest.position.resolved_ts),
            )
        };
        if planted!(EarlySafePoint) {
            timestamp = self.source.now().await?;
        }
        let is_held = self.source.hold(id, timestamp, self.options.hold).await?;
        is_held.then_some(()).ok_or(Error::HoldLapsed)
    }

    async fn save_hint(&self) {
        let hint = self.state.borrow().hint.clone();
        if hint.is_some() {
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
                max_lag_ms: self.options.max_lag.as_millis() as u64,
                blocker: state.blocker(),
                ..BackupReport::default()
            }
        };
        // Without reports, the cluster raises its finding, so a failure does not go unnoticed.
        let _ = self.source.report(report).await;
    }
}
