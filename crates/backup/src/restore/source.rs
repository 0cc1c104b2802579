//! Feeds the blocks of an archive to a restore, from a thread that reads and decompresses them.
//!
//! Consecutive blocks belong to one region, so writing them in order would make that region's
//! leader the bottleneck. If the archive is a file, the verification pass records the offset of
//! every block. The restore then uses those offsets to alternate between the blocks of several
//! regions.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use strata_proto::stratapb::ArchiveHeader;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::compare::Sums;
use super::part::Part;
use super::split::Boundaries;
use crate::archive::{ArchiveError, Block, Reader, Summary, read_block_at};
use crate::{Progress, Result, Stage};

/// Number of regions that are written at the same time.
const INTERLEAVED_REGIONS: usize = 4;

/// Where an archive comes from.
pub enum Input {
    /// A file, which can be rewound and read a second time.
    File(File),
    /// An input that can be read only once, such as a pipe.
    Stream(Box<dyn Read + Send>),
}

/// An archive whose header has been read.
pub(super) struct Source {
    reader: Reader<Box<dyn Read + Send>>,
    file: Option<File>,
}

/// An archive that is ready to be written to the cluster. A file has been verified completely, but
/// a stream can be verified only while it is restored.
pub(super) struct Verified {
    source: Source,
    /// The totals of the blocks that have been read.
    sums: Sums,
    index: Index,
}

/// What the verification has found in a file. It is empty for a stream.
#[derive(Default)]
struct Index {
    /// The blocks of each region that pre-splitting will create in the target. Each block is given
    /// as `(block number, file offset)`.
    regions: Vec<Vec<(u64, u64)>>,
    boundaries: Vec<Bytes>,
    /// Bytes of keys and values in each block.
    bytes: Vec<u64>,
    keyspace_ids: BTreeSet<u32>,
}

/// The next action of a restore.
pub(super) enum Step {
    Split(Vec<Bytes>),
    Write(Block),
    /// Report this many bytes as progress. An earlier run has already written them.
    Skip(u64),
}

pub(crate) async fn join<T>(thread: JoinHandle<Result<T, ArchiveError>>) -> Result<T> {
    Ok(thread
        .await
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?)
}

impl Source {
    pub(super) async fn open(input: Input) -> Result<Self> {
        let (input, file): (Box<dyn Read + Send>, _) = match input {
            Input::File(file) => (
                Box::new(file.try_clone().map_err(ArchiveError::Read)?),
                Some(file),
            ),
            Input::Stream(stream) => (stream, None),
        };
        let reader = join(tokio::task::spawn_blocking(|| Reader::new(input))).await?;
        Ok(Source { reader, file })
    }

    pub(super) fn header(&self) -> &ArchiveHeader {
        self.reader.header()
    }

    /// Verifies and indexes a file. A stream is returned unverified, because it can be read only
    /// once. Keys that have expired by `start_ms` will not be restored, nor will those outside `part`.
    pub(super) async fn verify(
        mut self,
        part: Part,
        start_ms: u64,
        progress: Arc<dyn Progress>,
    ) -> Result<Verified> {
        let (mut sums, mut index) = (Sums::new(start_ms), Index::default());
        if self.file.is_none() {
            return Ok(Verified {
                source: self,
                sums,
                index,
            });
        }
        progress.begin(Stage::Verifying, None);
        let verify = move || {
            let mut chooser = Boundaries::new(&part.header, start_ms);
            let mut offset = self.reader.offset();
            index.regions.push(Vec::new());
            while let Some(mut block) = self.reader.next_block()? {
                progress.advance(block.bytes());
                sums.locks += part.adapt(&mut block, start_ms);
                if let Some(boundary) = chooser.before(&block) {
                    index.boundaries.push(boundary);
                    index.regions.push(Vec::new());
                }
                index.regions[index.boundaries.len()].push((block.number, offset));
                offset = self.reader.offset();
                sums.add(block.space, &block.pairs);
                index.keyspace_ids.extend(block.keyspace_ids());
                index.bytes.push(block.bytes());
            }
            Ok(Verified {
                source: self,
                sums,
                index,
            })
        };
        join(tokio::task::spawn_blocking(verify)).await
    }
}

impl Verified {
    pub(super) fn total_bytes(&self) -> Option<u64> {
        self.source.file.is_some().then(|| self.sums.total().bytes)
    }

    /// Returns the keyspace IDs under which the archive has data. For a stream, the result is
    /// empty, because its blocks have not been read yet.
    pub(super) fn keyspace_ids(&self) -> impl Iterator<Item = u32> {
        self.index.keyspace_ids.iter().copied()
    }

    pub(super) fn start_ms(&self) -> u64 {
        self.sums.start_ms
    }

    /// Sends the steps that restore `part` from block number `first` onwards. Returns the
    /// totals of the archive and of `part`, including the skipped blocks. This call blocks.
    pub(super) fn feed(
        self,
        part: &Part,
        first: u64,
        steps: &mpsc::Sender<Step>,
    ) -> Result<(Summary, Sums), ArchiveError> {
        let ended = |_| ArchiveError::Read(std::io::ErrorKind::Interrupted.into());
        let send = |step| steps.blocking_send(step).map_err(ended);
        let Verified {
            source,
            mut sums,
            index,
        } = self;
        let mut reader = source.reader;
        if let Some(file) = source.file {
            send(Step::Split(index.boundaries))?;
            send(Step::Skip(index.bytes.iter().take(first as usize).sum()))?;
            for place in interleave(&index.regions).filter(|(number, _)| *number >= first) {
                let mut block = read_block_at(&file, reader.header().id, place)?;
                part.adapt(&mut block, sums.start_ms);
                send(Step::Write(block))?;
            }
        } else {
            let mut chooser = Boundaries::new(&part.header, sums.start_ms);
            while let Some(mut block) = reader.next_block()? {
                sums.locks += part.adapt(&mut block, sums.start_ms);
                sums.add(block.space, &block.pairs);
                let boundary = chooser.before(&block);
                if block.number < first {
                    send(Step::Skip(block.bytes()))?;
                    continue;
                }
                if let Some(boundary) = boundary {
                    send(Step::Split(vec![boundary]))?;
                }
                send(Step::Write(block))?;
            }
        }
        Ok((reader.summary(), sums))
    }
}

fn interleave<T: Copy>(regions: &[Vec<T>]) -> impl Iterator<Item = T> {
    regions.chunks(INTERLEAVED_REGIONS).flat_map(|group| {
        let turns = group.iter().map(Vec::len).max().unwrap_or(0);
        (0..turns).flat_map(move |turn| {
            group
                .iter()
                .filter_map(move |blocks| blocks.get(turn).copied())
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaving_yields_every_block_once() {
        let regions = [vec![0, 1, 2], vec![], vec![3], vec![4, 5], vec![6, 7]];
        assert_eq!(
            Vec::from_iter(interleave(&regions)),
            [0, 3, 4, 1, 5, 2, 6, 7]
        );
    }
}
