//! Backs up a live cluster. Pages are read sequentially, while a thread compresses and writes the
//! earlier pages. A blocked output therefore stalls the reads, but not the renewal of the service
//! safe point.

use std::io::{self, Write};
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use strata_client::{RawClient, Timestamp};
use strata_proto::stratapb::{ArchiveHeader, StoredPair, UpdateRestore, Version1Use};
use tokio::sync::mpsc;

use crate::archive::{ArchiveError, Summary, Writer, bytes_of};
use crate::cluster::Cluster;
use crate::hold::Hold;
use crate::pace::Pace;
use crate::{Error, Progress, Result, Space, Stage};

/// Maximum number of pages queued for the writer thread.
const QUEUED_PAGES_MAX: usize = 2;

/// What to back up, and how fast.
pub struct CreateOptions {
    /// A random number that identifies the archive.
    pub archive_id: u64,
    /// Only user keys with this prefix are backed up.
    pub prefix: Bytes,
    /// Maximum bytes of keys and values per second.
    pub rate_limit: Option<NonZeroU64>,
    /// Receives the progress.
    pub progress: Arc<dyn Progress>,
}

/// A message to the writer thread: a page of pairs, or `None` once everything has been read.
type Queued = Option<(Space, Vec<StoredPair>)>;

/// Writes an archive of a cluster.
///
/// # Errors
/// Reading or writing failed. The archive then has no valid trailer.
pub async fn create(
    client: &RawClient,
    options: CreateOptions,
    output: impl Write + Send + 'static,
) -> Result<Summary> {
    let cluster = Cluster::new(client).await?;
    if let Some(marker) = client
        .admin()
        .update_restore(UpdateRestore::default())
        .await?
    {
        return Err(Error::IncompleteRestore(marker.archive_id));
    }
    let hold = Hold::acquire(&cluster, format!("backup-{:016x}", options.archive_id)).await?;
    options.progress.begin(Stage::Reading, None);
    let (queue, pages) = mpsc::channel(QUEUED_PAGES_MAX);
    let mut copy = Copy {
        cluster: &cluster,
        prefix: &options.prefix,
        timestamp: hold.timestamp,
        pace: Pace::new(options.progress.clone(), options.rate_limit),
        queue,
    };
    let snapshot = hold.during(async {
        let header = header(&cluster, &options, hold.timestamp).await?;
        let has_v1 = header.api_v1() == Version1Use::Transactional;
        let writer = tokio::task::spawn_blocking(move || write(output, header, pages));
        if has_v1 {
            copy.space(Space::TxnV1).await?;
        }
        copy.space(Space::TxnV2).await?;
        Ok(writer)
    });
    let writer = snapshot.await?;
    copy.space(Space::RawV1).await?;
    copy.space(Space::RawV2).await?;
    // The send fails only if the writer thread has exited. Its result, awaited below, gives the
    // reason.
    let _ = copy.queue.send(None).await;
    let written = writer.await;
    Ok(written.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?)
}

async fn header(
    cluster: &Cluster,
    options: &CreateOptions,
    timestamp: Timestamp,
) -> Result<ArchiveHeader> {
    let mut api_v1 = cluster.api_v1().await?;
    // A deposed leader of region 1 may report the API v1 mode as undecided although it has been
    // decided, so check for transactional data as well.
    if api_v1 == Version1Use::Undecided
        && cluster
            .has_data((Space::TxnV1, &options.prefix), timestamp)
            .await?
    {
        api_v1 = Version1Use::Transactional;
    }
    Ok(ArchiveHeader {
        id: options.archive_id,
        cluster_id: cluster.raw.scheduler().cluster_id(),
        created_ms: timestamp.physical as u64,
        timestamp: timestamp.version(),
        api_v1: api_v1.into(),
        prefix: options.prefix.clone(),
        ..ArchiveHeader::default()
    })
}

struct Copy<'a> {
    cluster: &'a Cluster,
    prefix: &'a [u8],
    timestamp: Timestamp,
    pace: Pace,
    queue: mpsc::Sender<Queued>,
}

impl Copy<'_> {
    /// Copies a key space. Stops early if the writer thread has failed.
    async fn space(&mut self, space: Space) -> Result<()> {
        let read = self
            .cluster
            .read((space, self.prefix), self.timestamp, async |page| {
                let bytes = page.pairs.iter().map(bytes_of).sum();
                if self.queue.send(Some((space, page.pairs))).await.is_err() {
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
