//! The time at which a request reads.

use std::str::FromStr;

use bytes::Bytes;
use strata_client::internal::moment::Moment;
use strata_client::internal::past::begin_read;
use strata_client::txn::{History, PastRead, Snapshot, Time, Version};
use strata_client::{Scan, TxnClient};

use super::Call;
use crate::problem::{Code, Result};

/// The parameter `at`.
pub(super) struct At(pub(super) Moment);

impl FromStr for At {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        crate::parse_moment(text).map(At).ok_or(())
    }
}

impl At {
    pub(super) fn parse(call: &Call) -> Result<Option<Self>> {
        let expected = "a version, or a time such as -10m or 2026-05-04T12:30:00Z";
        call.query.get("at", expected)
    }

    /// Checks that `range` can still be read at the time in the request's parameter `at`. If `keys`
    /// are given, only they must be readable.
    pub(super) async fn begin(
        self,
        client: &TxnClient,
        range: &Scan,
        keys: Option<&[Bytes]>,
    ) -> Result<PastRead> {
        let time = self.convert(client).await?;
        Ok(begin_read(client, range, keys, time, 0).await?)
    }

    /// Converts the request's parameter `at` to the cluster's time. Fails if it is a version from
    /// another cluster, or from a history that this cluster has abandoned.
    pub(super) async fn convert(self, client: &TxnClient) -> Result<Time> {
        if let Moment::Version(version) = self.0
            && !client.history(version.timestamp()).await?.contains(version)
        {
            return Err(Code::Gone.because("the version is from another cluster, or from a history that this one has abandoned: read the keys again"));
        }
        Ok(self.0.convert_past(client, None).await?)
    }
}

/// A read at the time of the parameter `at`, or else now.
pub(super) struct Reading {
    pub(super) snapshot: Snapshot,
    pub(super) history: History,
    past: Option<PastRead>,
}

impl Reading {
    /// Without a time in the request or as `default`, range deletions are not detected.
    pub(super) async fn begin(
        call: &Call<'_>,
        range: &Scan,
        keys: Option<&[Bytes]>,
        default: Option<Time>,
    ) -> Result<Self> {
        let at = At::parse(call)?;
        let client = call.clients().await?.txn;
        let past = match at.or(default.map(Moment::Time).map(At)) {
            Some(at) => Some(Box::pin(at.begin(&client, range, keys)).await?),
            None => None,
        };
        let timestamp = match &past {
            Some(past) => past.timestamp(),
            None => client.timestamp().await?,
        };
        Ok(Self {
            snapshot: client.snapshot(timestamp),
            history: client.history(timestamp).await?,
            past,
        })
    }

    /// Checks that the snapshot is still intact, and returns its version.
    pub(super) async fn confirm(&mut self) -> Result<Version> {
        if let Some(past) = self.past.take() {
            Box::pin(past.confirm()).await?;
        }
        Ok(self.history.version(self.snapshot.timestamp()))
    }
}
