//! Writes the blocks of an archive concurrently, and records the progress in the marker.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::channel::mpsc::unbounded;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::{Semaphore, mpsc};

use super::compare::Sums;
use super::locks::LockNames;
use super::marker::Marker;
use super::part::Part;
use super::plan::Keyspaces;
use super::source::{Step, Verified, join};
use super::split::split;
use crate::archive::{Block, Summary};
use crate::cluster::{Cluster, is_expired};
use crate::pace::Pace;
use crate::space::{Api, SpaceExt};
use crate::{Error, Result};

/// Maximum total size of the blocks in flight, in MiB. Each block counts as at least 1 MiB, and a
/// block above the limit is written alone.
const IN_FLIGHT_MIB_MAX: u32 = 12;
/// How often the progress is recorded in the restore marker. Each update also detects whether
/// another command has taken over the restore.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks which blocks have been written. A block has been written if its number is less than
/// `leading` or is listed in `later`.
struct Done {
    leading: u64,
    later: BTreeSet<u64>,
}

impl Done {
    fn insert(&mut self, number: u64) {
        let is_new = number >= self.leading && self.later.insert(number);
        assert!(
            is_new,
            "block {number} was written twice, with {} leading blocks done",
            self.leading
        );
        while self.later.remove(&self.leading) {
            self.leading += 1;
        }
    }
}

/// Writes the remaining blocks. Returns the archive's summary, and the totals to compare the
/// restored data with.
pub(super) async fn write(
    cluster: &Cluster,
    source: Verified,
    part: Part,
    keyspaces: &Keyspaces,
    marker: &Marker,
    pace: &mut Pace,
) -> Result<(Summary, Sums)> {
    let (first, start_ms) = (marker.blocks_done(), source.start_ms());
    let (sender, mut steps) = mpsc::channel(1);
    let header = part.header.clone();
    let mut locks = LockNames::new(&header, pace.progress.clone());
    let reader = tokio::task::spawn_blocking(move || source.feed(&part, first, &sender));
    let capacity = Semaphore::new(IN_FLIGHT_MIB_MAX as usize);
    let done = RefCell::new(Done {
        leading: first,
        later: BTreeSet::new(),
    });
    // The channel is unbounded, but the `capacity` semaphore limits how many blocks it holds.
    let (admitted, blocks) = unbounded();
    let admit = async {
        let admitted = admitted;
        while let Some(step) = steps.recv().await {
            match step {
                Step::Split(boundaries) => split(&cluster.raw, boundaries).await?,
                Step::Skip(bytes) => pace.progress.advance(bytes),
                Step::Write(block) => {
                    keyspaces.check_data(block.keyspace_ids())?;
                    for pair in &block.pairs {
                        if block.space.is_unmarked_lock(pair, header.timestamp) {
                            locks.name(block.space, &pair.key);
                        }
                    }
                    let bytes = block.bytes();
                    let mib = bytes.div_ceil(1 << 20).clamp(1, IN_FLIGHT_MIB_MAX.into());
                    let permit = capacity.acquire_many(mib as u32).await;
                    // The send fails only if a block write has already failed. That failure also
                    // cancels this future, so the result of the send can be ignored.
                    let _ = admitted.unbounded_send((block, permit));
                    pace.pass(bytes).await;
                }
            }
        }
        Ok::<_, Error>(())
    };
    let write_all =
        blocks
            .map(Ok)
            .try_for_each_concurrent(None, async |(block, _permit): (Block, _)| {
                let number = block.number;
                write_block(cluster, block, start_ms).await?;
                done.borrow_mut().insert(number);
                Ok(())
            });
    let leading = || done.borrow().leading;
    let record_progress = async {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            if let Err(error) = marker.advance(leading()).await {
                return error;
            }
        }
    };
    tokio::select! {
        written = futures::future::try_join(admit, write_all) => written?,
        error = record_progress => return Err(error),
    };
    marker.advance(leading()).await?;
    let totals = join(reader).await?;
    let Done { leading, later } = &*done.borrow();
    assert!(
        later.is_empty(),
        "block {leading} was skipped, but {later:?} were written"
    );
    Ok(totals)
}

async fn write_block(cluster: &Cluster, mut block: Block, start_ms: u64) -> Result<()> {
    block.pairs.retain(|pair| !is_expired(pair, start_ms));
    match block.space.api() {
        Api::Raw(space) => cluster.raw.load(space, block.pairs).await?,
        Api::Txn(api) => {
            let pairs = block
                .pairs
                .into_iter()
                .map(|pair| (pair.key, Some(pair.value), pair.expires_at_ms));
            cluster
                .txn
                .clone()
                .with_api_version(api)
                .restore_changes(pairs.collect())
                .await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_stops_at_the_first_unwritten_block() {
        let mut done = Done {
            leading: 2,
            later: BTreeSet::new(),
        };
        let leading = [3, 6, 2, 4, 5].map(|number| {
            done.insert(number);
            done.leading
        });
        assert_eq!(leading, [2, 2, 4, 5, 7]);
    }
}
