//! What a follower needs from a cluster. Tests substitute a model.

use std::time::Duration;

use bytes::Bytes;
use strata_client::Timestamp;
use strata_client::internal::feed::{Feed, FeedOptions, Round, Sink};
use strata_client::internal::moment::clock_readings;
use strata_proto::refusal::OTHER_CLUSTER;
use strata_proto::stratapb::{
    ArchiveHeader, BackupReport, ClockReading, FeedChange, FeedPage, FeedPosition, HistoryMark,
    HistoryRequest, Version1Use,
};

use crate::cluster::Cluster;
use crate::erasures::{ErasureWatch, TxnRanges};
use crate::space::{Scope, SpaceExt};
use crate::{Error, Result, Space, create, policy};

pub(in crate::repository) trait Source {
    type Feed;

    async fn now(&self) -> Result<u64>;
    async fn clock(&self) -> Result<Vec<ClockReading>>;
    /// Returns the mark of the present, or [`Error::Forked`] if the cluster lacks the `known` one.
    async fn mark(&self, known: Option<HistoryMark>) -> Result<Option<HistoryMark>>;

    /// Returns the position of a new feed.
    async fn begin(&self) -> Result<FeedPosition>;
    fn feed(&self, position: FeedPosition) -> Self::Feed;
    /// See [`Feed::round`].
    async fn round(
        &self,
        feed: &mut Self::Feed,
        sink: &mut impl Sink<Error = Error>,
    ) -> Result<Round>;
    /// Moves the feed past a published round, and returns its position with the cursors.
    fn advance(&self, feed: &mut Self::Feed, round: Round) -> FeedPosition;
    /// Returns the scope, keyspaces, users and API v1 mode. A `known` mode is permanent.
    async fn policy(&self, known: Version1Use) -> Result<ArchiveHeader>;
    /// Reads all pairs from a key on in archive order, the transactional ones at `timestamp`.
    async fn read(
        &self,
        timestamp: u64,
        from: (Space, Bytes),
        sink: &mut impl Sink<Error = Error>,
    ) -> Result<()>;
    /// Sets the service safe point. Returns false if garbage collection has passed the timestamp.
    async fn hold(&self, repository_id: u64, timestamp: u64, ttl: Duration) -> Result<bool>;
    async fn report(&self, report: BackupReport) -> Result<()>;
}

pub(super) struct Live {
    pub cluster: Cluster,
    pub identity: ArchiveHeader,
    pub journal_time: Duration,
}

/// Returns the name of a repository's service safe point.
pub(in crate::repository) fn service(repository_id: u64) -> String {
    format!("follow-{repository_id:016x}")
}

impl Source for Live {
    type Feed = Feed;

    async fn now(&self) -> Result<u64> {
        Ok(self.cluster.txn.timestamp().await?.version())
    }

    async fn clock(&self) -> Result<Vec<ClockReading>> {
        Ok(clock_readings(&self.cluster.txn).await?)
    }

    async fn mark(&self, mark: Option<HistoryMark>) -> Result<Option<HistoryMark>> {
        match self
            .cluster
            .raw
            .admin()
            .history(HistoryRequest {
                mark,
                keyspace_id: 0,
            })
            .await
        {
            Ok(response) if response.has_forked => Err(Error::Forked),
            Ok(response) => Ok(response.mark),
            Err(error @ strata_client::Error::Exhausted { .. }) => Err(error.into()),
            Err(error) if OTHER_CLUSTER.matches(&error.to_string()) => Err(Error::ClusterReplaced),
            Err(error) => Err(error.into()),
        }
    }

    async fn begin(&self) -> Result<FeedPosition> {
        // This call also begins the record of erasures, which must precede the timestamp.
        let erasure_number = self
            .cluster
            .raw
            .admin()
            .erasures(u64::MAX)
            .await?
            .last_number;
        Ok(FeedPosition {
            erasure_number,
            resolved_ts: self.now().await?,
            ..FeedPosition::default()
        })
    }

    fn feed(&self, position: FeedPosition) -> Feed {
        let options = FeedOptions {
            journal_time: self.journal_time,
            ..FeedOptions::default()
        };
        Feed::new(
            self.cluster.txn.clone(),
            Scope::of(&self.identity).ranges(),
            position,
            options,
        )
    }

    async fn round(&self, feed: &mut Feed, sink: &mut impl Sink<Error = Error>) -> Result<Round> {
        feed.round(sink).await
    }

    fn advance(&self, feed: &mut Feed, round: Round) -> FeedPosition {
        feed.advance(round);
        feed.position()
    }

    async fn policy(&self, known: Version1Use) -> Result<ArchiveHeader> {
        let mut header = ArchiveHeader {
            id: 0,
            api_v1: known.into(),
            ..self.identity.clone()
        };
        if known == Version1Use::Undecided && header.keyspace_id.is_none() {
            header.set_api_v1(self.cluster.api_v1().await?);
        }
        policy::record(&mut header, &self.cluster.policy().await?);
        match self.identity.keyspaces.first() {
            Some(only) if header.keyspaces.is_empty() => Err(Error::NoKeyspace(only.name.clone())),
            _ => Ok(header),
        }
    }

    async fn read(
        &self,
        timestamp: u64,
        from: (Space, Bytes),
        sink: &mut impl Sink<Error = Error>,
    ) -> Result<()> {
        let (scope, timestamp) = (
            Scope::of(&self.identity),
            Timestamp::from_version(timestamp),
        );
        // The log has no erasures from before its feed, so wait for those that are pending.
        ErasureWatch::begin(&self.cluster, TxnRanges::of(scope), []).await?;
        let api_v1 = create::header(&self.cluster, 0, scope, timestamp)
            .await?
            .api_v1();
        for space in Space::ALL {
            let Some((mut start, end)) = space.range(scope) else {
                continue;
            };
            if space < from.0 || space == Space::TxnV1 && api_v1 != Version1Use::Transactional {
                continue;
            }
            if space == from.0 {
                start = start.max(from.1.clone());
            }
            let read = self
                .cluster
                .read_range(space, (start, end), timestamp, async |page| {
                    let changes = page.pairs.into_iter().map(|pair| FeedChange {
                        space: space as i32,
                        key: pair.key,
                        value: Some(pair.value),
                        expires_at_ms: pair.expires_at_ms,
                        ..FeedChange::default()
                    });
                    sink.page(FeedPage {
                        cleared: Vec::new(),
                        changes: changes.collect(),
                    })
                    .await?;
                    Ok(true)
                });
            read.await?;
        }
        Ok(())
    }

    async fn hold(&self, repository_id: u64, timestamp: u64, ttl: Duration) -> Result<bool> {
        let (scheduler, timestamp) = (
            self.cluster.raw.scheduler(),
            Timestamp::from_version(timestamp),
        );
        Ok(scheduler
            .hold_timestamp(&service(repository_id), timestamp, ttl)
            .await?)
    }

    async fn report(&self, report: BackupReport) -> Result<()> {
        Ok(self.cluster.raw.admin().report_backup(report).await?)
    }
}
