//! Makes the keys that an archive covers equal to the archive, in a cluster that has data.
//!
//! 1. Verify the whole archive, and check the target.
//! 2. Record the marker, with the timestamp that undoes the overwrite.
//! 3. Write the differences. A resumed run compares again, and so finds only the remaining ones.
//! 4. Compare at a new timestamp, to detect a client that still writes, and remove the marker.
//!
//! An archive says nothing about these keys, so they are never changed: those outside its scope, in
//! its missing ranges, or in a keyspace that it lists as deleted or does not name.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;

use bytes::Bytes;
use strata_client::{RawClient, Timestamp};
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::stratapb::{ArchiveHeader, StoredPair, Version1Use};
use strata_scheduler::overlap;

use super::diff::{self, Change, Differences, Mode};
use super::locks::LockNames;
use super::marker::{self, Marker};
use super::origin::{Origin, rewound};
use super::plan::{self, Keyspaces};
use super::quotas::QuotaUsage;
use super::source::join;
use super::{Added, RestoreOptions, access, check_mode, unfinished, warn_if_behind};
use crate::archive::{Reader, Summary};
use crate::cluster::{Cluster, printed_version};
use crate::erasures::TxnRanges;
use crate::hold::Hold;
use crate::pace::Pace;
use crate::policy::is_live;
use crate::space::Scope;
use crate::{Error, Progress, Result, Space, Stage, keyspace_name, narrow, past};

/// Maximum number of differing keys that a dry run lists.
const LISTED_KEYS_MAX: usize = 1000;
const NO_UNDO: &str = "only an earlier backup can undo this overwrite";

/// The result of a successful overwrite.
#[derive(Debug)]
pub struct Overwritten {
    /// Summary of the archive. An undo has none.
    pub summary: Option<Summary>,
    /// The header of the selected part of the archive.
    pub part: ArchiveHeader,
    /// Whether the differences were only counted.
    pub is_dry_run: bool,
    /// What this run has found, in the order of [`Space::ALL`].
    pub differences: [Differences; 4],
    /// In a dry run, the first keys that differ, as clients send them. Deletions come first.
    pub keys: Vec<(Space, Bytes, Change)>,
    /// Whether keys stay unchanged because the backup lacks their state at its time.
    pub is_partial: bool,
    /// The timestamp to which the user can return in order to take this overwrite back, if it is
    /// still readable. It normally precedes the first write of the first run. But if a resumed undo
    /// has discarded writes that clients made between its runs, it precedes only this run, because
    /// no earlier time has those writes.
    pub undo_timestamp: Option<u64>,
    /// If an earlier run was incomplete, a timestamp before the first write of the first run.
    pub first_timestamp: Option<u64>,
    /// The users and grants that this run has added.
    pub added: Added,
}

impl Overwritten {
    /// Returns the sum of [`Differences::later`].
    #[must_use]
    pub fn later_writes(&self) -> u64 {
        self.differences.iter().map(|found| found.later).sum()
    }
}

/// Overwrites the selected keys with an archive, or resumes that. A dry run only counts.
///
/// # Errors
/// Same as [`restore`](super::restore).
pub async fn overwrite(
    client: &RawClient,
    file: File,
    options: RestoreOptions,
    is_dry_run: bool,
) -> Result<Overwritten> {
    let run = if is_dry_run { Run::Dry } else { Run::Write };
    overwrite_from(client, Origin::Archive(&file), &options, run).await
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Run {
    Dry,
    Write,
    /// The dry run of an undo.
    Preview,
    /// An undo, whose dry run has already been done.
    Undo,
}

pub(super) async fn overwrite_from(
    client: &RawClient,
    mut origin: Origin<'_>,
    options: &RestoreOptions,
    run: Run,
) -> Result<Overwritten> {
    let header = match &origin {
        Origin::Archive(file) => rewound(file).await?.header().clone(),
        Origin::Past(past) => past.header.clone(),
    };
    let is_dry_run = matches!(run, Run::Dry | Run::Preview);
    let part = narrow(&header, &options.selection)?;
    if part.salvaged && !options.allow_salvaged {
        return Err(Error::Salvaged);
    }
    let id = marker::id(&header, &part, true);
    let (cluster, progress) = (Cluster::new(client), &*options.progress);
    if part.cluster_id != client.scheduler().cluster_id() && !options.allow_other_cluster {
        let error = Error::OtherCluster(part.cluster_id);
        if !is_dry_run {
            return Err(error);
        }
        progress.warn(&error.to_string());
    }
    let first_timestamp = marker::find(&cluster, id, &part)
        .await?
        .map(|own| own.blocks_done);
    let since = first_timestamp.filter(|_| matches!(run, Run::Preview | Run::Undo));
    check_mode(&cluster, &part).await?;
    let now_ms = cluster.txn.timestamp().await?.physical as u64;
    warn_if_behind(now_ms, &part, progress);
    let (summary, keyspace_ids) = match origin {
        Origin::Archive(file) => verify(rewound(file).await?, part.clone(), options).await?,
        Origin::Past(_) => Default::default(),
    };
    let (keyspaces, has_disabled) = check(&cluster, &part, &keyspace_ids, options).await?;
    // Reading the erasures also begins their record, which must precede the undo timestamp.
    cluster.erasures(u64::MAX).await?;
    let mut done = Overwritten {
        summary,
        part: part.clone(),
        is_dry_run,
        differences: Default::default(),
        keys: Vec::new(),
        is_partial: !options.uncertain.is_empty()
            || (!part.erased.is_empty() && overlap(&part.erased, &Scope::of(&part).ranges())),
        undo_timestamp: None,
        first_timestamp,
        added: Added::default(),
    };

    let (mut pace, mut passes) = (Pace::new(options.progress.clone(), options.rate_limit), 0);
    // The user is told which keys are treated as locks. An undo has already done that in its
    // preview.
    let mut locks = (run != Run::Undo).then(|| LockNames::new(&part, options.progress.clone()));
    let mut pass = async |stage, mode: Mode<'_>| {
        // Each hold has its own name, because the release of the last one may be in flight.
        passes += 1;
        let service = format!("restore-{:016x}-{passes}", options.run_id);
        let hold = Hold::acquire(&cluster, service).await?;
        progress.begin(stage, None);
        let found = diff::pass(
            &cluster,
            (&mut origin, &part, &options.uncertain),
            (since, hold.timestamp),
            mode,
            &mut pace,
            locks.as_mut(),
        );
        hold.during(Box::pin(found)).await
    };
    // A restore that has begun must finish, whatever has become of the quotas.
    let quotas = if first_timestamp.is_some() {
        Vec::new()
    } else {
        QuotaUsage::list(&cluster, &part).await?
    };
    // A difference in a disabled keyspace or under a quota must be found before anything is written.
    if is_dry_run || run == Run::Write && (has_disabled || !quotas.is_empty()) {
        let keys = RefCell::new([Vec::new(), Vec::new()]);
        let observe = |space, pair: &StoredPair, change: Option<Change>| {
            quotas
                .iter()
                .for_each(|quota| quota.observe(space, pair, change));
            let keys = &mut keys.borrow_mut()[usize::from(change != Some(Change::Deleted))];
            if let Some(change) = change
                && is_dry_run
                && keys.len() < LISTED_KEYS_MAX
            {
                keys.push((space, Bytes::copy_from_slice(&pair.key), change));
            }
        };
        let mode = Mode::Count {
            observer: &observe,
            sees_all: !quotas.is_empty(),
        };
        done.differences = pass(Stage::Comparing, mode).await?;
        done.keys = keys.into_inner().concat();
        done.keys.truncate(LISTED_KEYS_MAX);
        for quota in &quotas {
            quota.check(&cluster, &part, progress).await?;
        }
    }
    if is_dry_run {
        return Ok(done);
    }
    if part.api_v1() != Version1Use::Undecided {
        client.admin().set_api_v1(part.api_v1()).await?;
    }
    let now = cluster.txn.timestamp().await?.version();
    let marker = Marker::begin(&cluster, (id, &part), options, now).await?;
    let first = marker.blocks_done();
    if first != now {
        progress.note(&format!(
            "resuming: the first run began at version {}, and this one at {}",
            printed_version(&cluster.txn, first).await,
            printed_version(&cluster.txn, now).await
        ));
    }
    let undo_timestamp = if run == Run::Undo { now } else { first };
    let complete = async {
        if run == Run::Undo {
            marker.hold(part.timestamp).await?;
        }
        access::change_keyspaces(&cluster, &keyspaces.before, progress).await?;
        let had_undo = can_undo(&cluster, &part, undo_timestamp, progress).await?;
        // Tell the user at which version the overwritten keys can still be read. An undo prints
        // that version with its result, so a person would read it twice.
        if had_undo {
            let line = format!(
                "overwriting: within gc.life-time, --at {} reads the transactional keys as they were before",
                printed_version(&cluster.txn, undo_timestamp).await
            );
            match run {
                Run::Undo => progress.note_for_script(&line),
                _ => progress.note(&line),
            }
        }
        done.differences = pass(Stage::Writing, Mode::Write(&marker)).await?;
        let remaining = pass(Stage::Comparing, Mode::Confirm).await?;
        marker.check().await?;
        if let count @ 1.. = remaining.map(Differences::total).iter().sum::<u64>() {
            return Err(Error::Disturbed(count));
        }
        access::change_keyspaces(&cluster, &keyspaces.after, progress).await?;
        if options.users {
            done.added = access::add_users(&cluster, &part, progress).await?;
        }
        if had_undo && can_undo(&cluster, &part, undo_timestamp, progress).await? {
            done.undo_timestamp = Some(undo_timestamp);
            // If an undo was interrupted, the keys were half undone just before this run, which is
            // a state that the application never wrote. Taking the undo back should therefore
            // return to the time before its first run, unless that would lose later writes.
            if let Some(first) = since
                && done.later_writes() == 0
                && is_readable(&cluster, &part, first).await?
            {
                done.undo_timestamp = since;
            }
        }
        // After a long interruption, only this undo has kept garbage collection from passing the
        // time of its first run. Keep protecting that time, so that the user can still return to
        // it.
        marker.end(since).await
    };
    complete.await.map_err(unfinished)?;
    Ok(done)
}

/// Returns whether the keys of `part` can still be read at `timestamp`, as [`is_readable`] does. If
/// not, it also warns the user.
async fn can_undo(
    cluster: &Cluster,
    part: &ArchiveHeader,
    timestamp: u64,
    progress: &dyn Progress,
) -> Result<bool> {
    let can = is_readable(cluster, part, timestamp).await?;
    if !can {
        progress.warn(&format!(
            "{NO_UNDO}: the time at which it began cannot be read"
        ));
    }
    Ok(can)
}

/// Returns whether the keys of `part` can be backed up as of `timestamp`.
async fn is_readable(cluster: &Cluster, part: &ArchiveHeader, timestamp: u64) -> Result<bool> {
    let keyspaces = cluster.policy().await?.keyspaces;
    let keyspace = keyspaces
        .iter()
        .find(|known| Some(known.id) == part.keyspace_id);
    let (ranges, timestamp) = (
        TxnRanges::of(Scope::of(part)),
        Timestamp::from_version(timestamp),
    );
    match past::check(cluster, &ranges, keyspace, timestamp).await {
        Err(Error::Time(_)) => Ok(false),
        checked => checked.map(|()| true),
    }
}

/// Reads the whole archive. Also returns the keyspace IDs under which `part` has data.
async fn verify(
    mut reader: Reader<File>,
    part: ArchiveHeader,
    options: &RestoreOptions,
) -> Result<(Option<Summary>, BTreeSet<u32>)> {
    let (progress, mut ids) = (options.progress.clone(), BTreeSet::new());
    progress.begin(Stage::Verifying, None);
    let verify = move || {
        while let Some(mut block) = reader.next_block()? {
            progress.advance(block.bytes());
            block.clip(Scope::of(&part));
            ids.extend(block.keyspace_ids());
        }
        Ok((Some(reader.summary()), ids))
    };
    join(tokio::task::spawn_blocking(verify)).await
}

/// Plans the creation of the keyspaces that the target lacks; the others keep their state. Warns
/// about what the archive does not cover. Also returns whether a covered keyspace is disabled.
async fn check(
    cluster: &Cluster,
    part: &ArchiveHeader,
    ids_with_data: &BTreeSet<u32>,
    options: &RestoreOptions,
) -> Result<(Keyspaces, bool)> {
    let mut policy = cluster.policy().await?;
    let mut absent = ArchiveHeader {
        keyspaces: part.keyspaces.clone(),
        ..ArchiveHeader::default()
    };
    let mut has_disabled = false;
    let warn = |line: &str| options.progress.warn(line);
    for known in policy.keyspaces.iter().filter(|known| is_live(known)) {
        let KeyspaceMeta { id, name, .. } = known;
        if keyspace_name(part, *id) == Some(name) {
            let is_disabled = known.state() == KeyspaceState::Disabled;
            has_disabled |= is_disabled;
            for archived in absent
                .keyspaces
                .extract_if(.., |keyspace| keyspace.id == *id)
            {
                if archived.state != known.state {
                    let (was, stays) = if is_disabled {
                        ("enabled", "disabled")
                    } else {
                        ("disabled", "enabled")
                    };
                    warn(&format!(
                        "keyspace {name:?} is {was} in the archive, but stays {stays}"
                    ));
                }
            }
        } else if Scope::of(part).is_whole() {
            warn(&format!(
                "keyspace {name:?} is not in the archive, and stays unchanged"
            ));
        }
    }
    let keyspaces = Keyspaces::plan(&absent, &mut policy)?;
    keyspaces.check_data(
        ids_with_data
            .iter()
            .copied()
            .filter(|id| keyspace_name(part, *id).is_none()),
    )?;
    access::check_creations(cluster, &keyspaces.before).await?;
    if options.users {
        plan::users(part, policy)?;
    }
    for KeyspaceMeta { name, .. } in &absent.keyspaces {
        warn(&format!(
            "keyspace {name:?} does not exist, so the overwrite creates it, and an undo does not remove it"
        ));
    }
    if !part.missing.is_empty() && part.erased.is_empty() {
        warn("the keys in the archive's missing ranges stay unchanged");
    }
    Ok((keyspaces, has_disabled))
}
