//! Reads the keys that an overwrite must produce: those of an archive, or the cluster's own past.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Seek};

use bytes::Bytes;
use strata_client::Timestamp;
use strata_proto::stratapb::{ArchiveHeader, StoredPair};

use super::source::join;
use crate::archive::{ArchiveError, Reader};
use crate::cluster::Cluster;
use crate::erasures::{ErasureWatch, TxnRanges};
use crate::space::Scope;
use crate::{Result, Space, past};

/// Where the keys come from.
pub(super) enum Origin<'a> {
    Archive(&'a File),
    Past(&'a mut Past),
}

/// The cluster's transactional keys at an earlier time.
pub(super) struct Past {
    /// The header that an archive of these keys would have.
    pub(super) header: ArchiveHeader,
    pub(super) ranges: TxnRanges,
    pub(super) erasures: ErasureWatch,
}

impl Past {
    /// Fails if a range deletion may have removed versions that were read. Their keys would seem not
    /// to have existed.
    pub(super) async fn confirm(&mut self, cluster: &Cluster) -> Result<()> {
        let timestamp = Timestamp::from_version(self.header.timestamp);
        let checked = self.erasures.check(cluster).await;
        past::explain(cluster, &self.ranges, timestamp, checked).await
    }
}

/// Reads an archive from its beginning. Readers of one file share its position.
pub(super) async fn rewound(file: &File) -> Result<Reader<File>> {
    let mut file = file.try_clone().map_err(ArchiveError::Read)?;
    file.rewind().map_err(ArchiveError::Read)?;
    join(tokio::task::spawn_blocking(|| Reader::new(file))).await
}

/// Takes the first pair, unless it comes after the key `last`.
pub(super) fn take_up_to(
    pairs: &mut VecDeque<StoredPair>,
    last: Option<&Bytes>,
) -> Option<StoredPair> {
    pairs.pop_front_if(|pair| last.is_none_or(|last| pair.key <= last))
}

/// The pairs of an archive that lie in a scope.
pub(super) struct Pairs<'a> {
    /// `None` once the trailer is verified.
    reader: Option<Reader<File>>,
    scope: Scope<'a>,
    space: Space,
    block: VecDeque<StoredPair>,
}

impl<'a> Pairs<'a> {
    pub(super) async fn open(file: &File, part: &'a ArchiveHeader) -> Result<Self> {
        let reader = rewound(file).await?;
        if reader.header().id != part.id {
            return Err(ArchiveError::Read(io::Error::other("the file has changed")).into());
        }
        Ok(Pairs {
            reader: Some(reader),
            scope: Scope::of(part),
            space: Space::TxnV1,
            block: VecDeque::new(),
        })
    }

    /// Takes the next pair of `space`, unless it comes after the key `last`.
    pub(super) async fn next(
        &mut self,
        space: Space,
        last: Option<&Bytes>,
    ) -> Result<Option<StoredPair>> {
        while self.block.is_empty()
            && let Some(mut reader) = self.reader.take()
        {
            let read = move || Ok(reader.next_block()?.map(|block| (reader, block)));
            if let Some((reader, mut block)) = join(tokio::task::spawn_blocking(read)).await? {
                block.clip(self.scope);
                (self.reader, self.space, self.block) =
                    (Some(reader), block.space, block.pairs.into());
            }
        }
        if self.space != space {
            return Ok(None);
        }
        Ok(take_up_to(&mut self.block, last))
    }

    pub(super) fn assert_ended(&self) {
        let (has_ended, left) = (self.reader.is_none(), self.block.len());
        assert!(
            has_ended && left == 0,
            "a pass left {left} pairs uncompared (trailer reached: {has_ended})"
        );
    }
}
