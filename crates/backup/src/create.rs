//! Backs up a live cluster. Pages are read sequentially, while a separate thread compresses and
//! writes the pages read so far. If the output blocks, the reads stall too, but the service safe
//! point is still renewed.
//!
//! The header lists the keyspaces that exist when the backup starts. The data of keyspaces that are
//! created later is omitted, because the archive would have no name for them.

use std::io::{self, Write};
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use strata_client::{RawClient, Timestamp};
use strata_proto::stratapb::{AccessPolicy, ArchiveHeader, FeedRange, StoredPair, Version1Use};
use strata_scheduler::overlap;
use tokio::sync::mpsc;

use crate::archive::{ArchiveError, Summary, Writer, bytes_of};
use crate::cluster::{Cluster, Included};
use crate::erasures::{ErasureWatch, TxnRanges};
use crate::hold::Hold;
use crate::pace::Pace;
use crate::past;
use crate::policy::{self, is_live};
use crate::restore::{blocked_by, incomplete_restores, is_copy, join};
use crate::space::Scope;
use crate::{Error, Progress, Result, Selection, Space, Stage, Time};
use crate::{blockers, ranges};

/// Maximum number of pages queued for the writer thread.
const QUEUED_PAGES_MAX: usize = 2;

/// What to back up, and how fast.
#[derive(Clone)]
pub struct CreateOptions {
    /// A random number that identifies the archive.
    pub archive_id: u64,
    /// The keys to back up.
    pub selection: Selection,
    /// If set, only transactional keys are backed up, as they were at this time.
    pub at: Option<Time>,
    /// With `at`, list the ranges whose history is erased as missing, instead of failing.
    pub allow_erased: bool,
    /// Maximum bytes of keys and values per second.
    pub rate_limit: Option<NonZeroU64>,
    /// Receives progress reports and warnings.
    pub progress: Arc<dyn Progress>,
}

/// A message to the writer thread: a page of pairs, or `None` once everything has been read.
type Queued = Option<(Space, Vec<StoredPair>)>;

/// What a backup covers.
pub(crate) struct Plan<'a> {
    options: &'a CreateOptions,
    scope: Scope<'a>,
    policy: AccessPolicy,
    /// The transactional keys of the scope, without those in `erased`.
    pub(crate) ranges: TxnRanges,
    erased: Vec<FeedRange>,
}

impl<'a> Plan<'a> {
    /// Checks that the keys can be read, and protects their snapshot with a hold named `service`.
    pub(crate) async fn begin(
        cluster: &Cluster,
        options: &'a CreateOptions,
        service: String,
    ) -> Result<(Self, ErasureWatch, Hold)> {
        let policy = cluster.policy().await?;
        let find = |name: &String| policy::find_live(&policy, name);
        let selection = &options.selection;
        let keyspace = selection.keyspace.as_ref().map(find).transpose()?;
        let scope = Scope {
            keyspace_id: keyspace.as_ref().map(|keyspace| keyspace.id),
            prefix: &selection.prefix,
            is_single_key: selection.is_single_key,
            is_only_api_v1: selection.is_only_api_v1,
            without_raw: options.at.is_some(),
        };
        for restore in incomplete_restores(cluster).await? {
            if !overlap(&restore.ranges, &scope.ranges())
                || options.at == Some(Time::At(restore.timestamp))
            {
                continue;
            }
            options.progress.warn(match options.at {
            // An incomplete restore normally blocks a backup. But a backup of an earlier time is
            // how a user undoes an interrupted overwrite, and garbage collection will make that
            // time unreadable. Such a backup therefore gets only a warning.
            Some(_) => "a restore is incomplete: the archive holds whatever it had written by the requested time",
            // A restore with `--as` writes only its own new keyspace. If somebody forgets to finish
            // it, that must not block the backups of all other keyspaces.
            None if is_copy(&restore) && keyspace.is_none() => "a restore with --as is incomplete, so the archive may hold only part of that copy: finish it, or delete its keyspace",
            None => return Err(blocked_by(&restore)),
        });
        }
        let mut erased = Vec::new();
        let mut ranges = TxnRanges::of(scope);
        let (erasures, hold) = if let Some(time) = options.at {
            let timestamp = time.resolve(cluster.txn.timestamp().await?);
            if options.allow_erased {
                erased = past::skip_erased(
                    cluster,
                    &mut ranges,
                    timestamp.version(),
                    &*options.progress,
                )
                .await?;
            }
            let erasures = past::begin(cluster, &ranges, keyspace.as_ref(), timestamp).await?;
            let hold = Hold::acquire_at(cluster, service, timestamp).await;
            (
                erasures,
                past::explain(cluster, &ranges, timestamp, hold).await?,
            )
        } else {
            let erasures =
                ErasureWatch::begin(cluster, ranges.clone(), policy::deleted_ids(&policy)).await?;
            (erasures, Hold::acquire(cluster, service).await?)
        };
        let plan = Plan {
            options,
            scope,
            policy,
            ranges,
            erased,
        };
        Ok((plan, erasures, hold))
    }

    /// Describes the snapshot at the hold's `timestamp`.
    pub(crate) async fn header(
        &mut self,
        cluster: &Cluster,
        timestamp: Timestamp,
    ) -> Result<ArchiveHeader> {
        let mut header = header(cluster, self.options.archive_id, self.scope, timestamp).await?;
        if self.options.at.is_some() && self.scope.is_whole() {
            past::omit_later_keyspaces(cluster, &mut self.policy, timestamp).await?;
        }
        header.missing = ranges::merged(self.erased.iter().map(ranges::boundaries).collect());
        header.erased.clone_from(&self.erased);
        policy::record(&mut header, &self.policy);
        Ok(header)
    }
}

/// Writes an archive of a cluster.
///
/// # Errors
/// Reading or writing failed. The archive then has no valid trailer.
pub async fn create(
    client: &RawClient,
    options: CreateOptions,
    output: impl Write + Send + 'static,
) -> Result<Summary> {
    let cluster = Cluster::new(client);
    let service = format!("backup-{:016x}", options.archive_id);
    let (mut plan, erasures, hold) = Plan::begin(&cluster, &options, service).await?;
    let scope = plan.scope;
    options.progress.begin(Stage::Reading, None);
    let (queue, pages) = mpsc::channel(QUEUED_PAGES_MAX);
    let mut copy = Copy {
        cluster: cluster.clone(),
        scope,
        included: Included::new(&plan.policy.keyspaces),
        timestamp: hold.timestamp,
        erasures: Some(erasures),
        pace: Pace::new(options.progress.clone(), options.rate_limit),
        queue,
    };
    let snapshot = hold.during(async {
        let header = plan.header(&cluster, hold.timestamp).await?;
        let spaces: &[Space] = match header.api_v1() {
            Version1Use::Transactional => &[Space::TxnV1, Space::TxnV2],
            _ => &[Space::TxnV2],
        };
        // A requested time must be exact, so its reads wait for every lock.
        let omitted = match options.at {
            None => {
                blockers::find(
                    &cluster,
                    (spaces, scope),
                    hold.timestamp,
                    &*options.progress,
                )
                .await?
            }
            Some(_) => Vec::new(),
        };
        copy.cluster.txn = cluster.txn.clone().omitting(&omitted);
        let writer = tokio::task::spawn_blocking(move || write(output, header, pages));
        for space in spaces {
            copy.space(*space).await?;
        }
        blockers::confirm(&cluster, &omitted, hold.timestamp).await?;
        if let Some(mut erasures) = copy.erasures.take() {
            erasures.check(&cluster).await?;
        }
        Ok(writer)
    });
    let writer = match snapshot.await {
        result if options.at.is_some() => {
            past::explain(&cluster, &plan.ranges, hold.timestamp, result).await?
        }
        Err(Error::Erased) => {
            check_not_deleted(&cluster, &plan.policy, scope).await?;
            return Err(Error::Erased);
        }
        result => result?,
    };
    copy.space(Space::RawV1).await?;
    copy.space(Space::RawV2).await?;
    check_not_deleted(&cluster, &plan.policy, scope).await?;
    // The send fails only if the writer thread has exited. In that case, awaiting the thread below
    // returns the reason.
    let _ = copy.queue.send(None).await;
    join(writer).await
}

/// Fails if the deletion of one of the archive's keyspaces began during the backup. The backup
/// of such a keyspace may be incomplete, because the deletion removes all versions of its keys,
/// even those in the backup's snapshot. `start` is the policy at the start of the backup.
async fn check_not_deleted(
    cluster: &Cluster,
    start: &AccessPolicy,
    scope: Scope<'_>,
) -> Result<()> {
    let mut keyspaces = start.keyspaces.clone();
    keyspaces.retain(|keyspace| is_live(keyspace) && scope.has_keyspace(keyspace.id));
    if !keyspaces.is_empty() {
        let deleted = policy::deleted_ids(&cluster.policy().await?);
        keyspaces.retain(|keyspace| deleted.contains(&keyspace.id));
    }
    match keyspaces.pop() {
        Some(deleted) => Err(Error::NoKeyspace(deleted.name)),
        None => Ok(()),
    }
}

pub(crate) async fn header(
    cluster: &Cluster,
    id: u64,
    scope: Scope<'_>,
    timestamp: Timestamp,
) -> Result<ArchiveHeader> {
    // An archive of one keyspace has no API v1 keys, so it can be restored whatever the target's
    // API v1 mode is.
    let mut api_v1 = match scope.keyspace_id {
        Some(_) => Version1Use::Undecided,
        None => cluster.api_v1().await?,
    };
    // A deposed leader of region 1 may still report the API v1 mode as undecided after it has been
    // decided. So also check whether transactional data exists.
    if api_v1 == Version1Use::Undecided
        && cluster.has_data((Space::TxnV1, scope), timestamp).await?
    {
        api_v1 = Version1Use::Transactional;
    }
    Ok(ArchiveHeader {
        id,
        cluster_id: cluster.raw.scheduler().cluster_id(),
        created_ms: timestamp.physical as u64,
        timestamp: timestamp.version(),
        api_v1: api_v1.into(),
        prefix: Bytes::copy_from_slice(scope.prefix),
        keyspace_id: scope.keyspace_id,
        is_single_key: scope.is_single_key,
        is_only_api_v1: scope.is_only_api_v1,
        without_raw: scope.without_raw,
        ..ArchiveHeader::default()
    })
}

struct Copy<'a> {
    cluster: Cluster,
    scope: Scope<'a>,
    included: Included,
    timestamp: Timestamp,
    /// Set while transactional keys are read.
    erasures: Option<ErasureWatch>,
    pace: Pace,
    queue: mpsc::Sender<Queued>,
}

impl Copy<'_> {
    /// Copies a key space. Stops early if the writer thread has failed.
    async fn space(&mut self, space: Space) -> Result<()> {
        let cluster = &self.cluster;
        let read = cluster.read((space, self.scope), self.timestamp, async |page| {
            let mut pairs = page.pairs;
            let bytes = pairs.iter().map(bytes_of).sum();
            if let Some((erasures, last)) = self.erasures.as_mut().zip(pairs.last()) {
                erasures.advance(cluster, space, last.key.clone()).await?;
            }
            self.included.filter(cluster, space, &mut pairs).await?;
            if self.queue.send(Some((space, pairs))).await.is_err() {
                return Ok(false);
            }
            self.pace.pass(bytes).await;
            Ok(true)
        });
        read.await
    }
}

fn write(
    output: impl Write,
    header: ArchiveHeader,
    mut pages: mpsc::Receiver<Queued>,
) -> Result<Summary, ArchiveError> {
    let mut writer = Writer::new(output, header)?;
    loop {
        match pages.blocking_recv() {
            Some(Some((space, pairs))) => {
                pairs.iter().try_for_each(|pair| writer.push(space, pair))?
            }
            Some(None) => return writer.finish(),
            None => return Err(ArchiveError::Write(io::ErrorKind::Interrupted.into())),
        }
    }
}
