//! Reads the key spaces of a live cluster, a page at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use strata_client::txn::{Item, Pages};
use strata_client::{RawClient, Scan, Timestamp, TxnClient, TxnError};
use strata_proto::LOCK_EXPIRY_MS;
use strata_proto::keyspacepb::KeyspaceMeta;
use strata_proto::stratapb::{AccessPolicy, ErasureList, StoredPair, Version1Use};

use crate::policy::is_live;
use crate::space::{Api, Scope, SpaceExt};
use crate::{Error, Result, Space};

/// Delay before a call to the scheduler is retried.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Formats a timestamp for a printed command. Any other cluster refuses its version. But keys may
/// already be written, so if the cluster does not respond now, the user must still get the timestamp.
pub async fn printed_version(client: &TxnClient, timestamp: u64) -> String {
    let at = Timestamp::from_version(timestamp);
    match client.history(at).await {
        Ok(history) => history.version(at).to_string(),
        Err(_) => timestamp.to_string(),
    }
}

/// Clients of one cluster.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) raw: RawClient,
    pub(crate) txn: TxnClient,
}

/// Pairs in ascending order. A page may be empty.
pub(crate) struct Page {
    pub(crate) pairs: Vec<StoredPair>,
    /// The store's clock at the time of the read. The page omits values that had expired by then.
    pub(crate) clock_ms: u64,
}

impl Cluster {
    pub(crate) fn new(client: &RawClient) -> Self {
        Cluster {
            raw: client.clone(),
            txn: TxnClient::new(client.scheduler().clone()),
        }
    }

    /// Returns the keyspaces, users and grants.
    pub(crate) async fn policy(&self) -> Result<AccessPolicy> {
        Ok(self
            .raw
            .admin()
            .access(false)
            .await?
            .policy
            .unwrap_or_default())
    }

    /// Returns the erasures after `after_number`. The first such call begins their record.
    pub(crate) async fn erasures(&self, after_number: u64) -> Result<ErasureList> {
        let list = self.raw.admin().erasures(after_number).await?;
        (list.recorded_since > 0)
            .then_some(list)
            .ok_or(Error::NoHistory)
    }

    pub(crate) async fn api_v1(&self) -> Result<Version1Use> {
        Ok(self.raw.admin().status().await?.api_v1())
    }

    /// Passes the pages of a key space to `visit`, until `visit` returns false. Transactional keys
    /// are read at `timestamp`.
    pub(crate) async fn read(
        &self,
        (space, scope): (Space, Scope<'_>),
        timestamp: Timestamp,
        visit: impl AsyncFnMut(Page) -> Result<bool>,
    ) -> Result<()> {
        match space.range(scope) {
            Some(range) => self.read_range(space, range, timestamp, visit).await,
            None => Ok(()),
        }
    }

    /// Like [`Self::read`], for the keys from `start` to `end`.
    pub(crate) async fn read_range(
        &self,
        space: Space,
        (start, end): (Bytes, Bytes),
        timestamp: Timestamp,
        mut visit: impl AsyncFnMut(Page) -> Result<bool>,
    ) -> Result<()> {
        match space.api() {
            Api::Txn(api) => {
                let snapshot = self.txn.clone().with_api_version(api).snapshot(timestamp);
                let mut pages = snapshot.pages(Scan::range(start, end))?;
                while let Some(pairs) = next_pairs(&mut pages).await? {
                    if !visit(Page { pairs, clock_ms: 0 }).await? {
                        break;
                    }
                }
            }
            Api::Raw(raw) => {
                let mut start = space.compared(&start);
                let end = if end.is_empty() {
                    Bytes::new()
                } else {
                    space.compared(&end)
                };
                loop {
                    let page = self.raw.dump(raw, &start, &end).await?;
                    start = page.next;
                    let page = Page {
                        pairs: page.pairs,
                        clock_ms: page.clock_ms,
                    };
                    if !visit(page).await? || start.is_empty() {
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Fails with [`Error::NotEmpty`] if any space has data within `scope`.
    pub(crate) async fn check_empty(&self, scope: Scope<'_>) -> Result<()> {
        let timestamp = self.txn.timestamp().await?;
        for space in Space::ALL {
            if self.has_data((space, scope), timestamp).await? {
                return Err(Error::NotEmpty(space));
            }
        }
        Ok(())
    }

    /// Returns whether a key space has any key in the given scope. Keys that have expired by
    /// `timestamp` do not count.
    pub(crate) async fn has_data(
        &self,
        (space, scope): (Space, Scope<'_>),
        timestamp: Timestamp,
    ) -> Result<bool> {
        let mut found = false;
        let is_live =
            |pair: &StoredPair| !is_expired(pair, timestamp.physical as u64) || space.is_lock(pair);
        let read = self.read((space, scope), timestamp, async |page| {
            found = page.pairs.iter().any(is_live);
            Ok(!found)
        });
        match read.await {
            Err(Error::Txn(TxnError::Refused(_)))
                if space == Space::TxnV1 && self.api_v1().await? == Version1Use::Raw =>
            {
                Ok(false)
            }
            result => result.map(|()| found),
        }
    }
}

/// Reads the next page of transactional keys, in the form that an archive stores.
pub(crate) async fn next_pairs(pages: &mut Pages<'_>) -> Result<Option<Vec<StoredPair>>> {
    let pair = |item: Item| StoredPair {
        key: item.key,
        value: item.value,
        expires_at_ms: if item.is_lock {
            LOCK_EXPIRY_MS
        } else {
            item.expires_at_ms
        },
    };
    let items = pages.next_items().await?;
    Ok(items.map(|items| items.into_iter().map(pair).collect()))
}

/// Maps each keyspace ID seen so far to whether the archive includes its data.
pub(crate) struct Included(BTreeMap<u32, bool>);

impl Included {
    pub(crate) fn new<'a>(keyspaces: impl IntoIterator<Item = &'a KeyspaceMeta>) -> Self {
        let keyspaces = keyspaces.into_iter();
        Included(
            keyspaces
                .map(|keyspace| (keyspace.id, is_live(keyspace)))
                .collect(),
        )
    }

    /// Removes the pairs of keyspaces that were deleted before the backup started, or created after
    /// it started.
    pub(crate) async fn filter(
        &mut self,
        cluster: &Cluster,
        space: Space,
        pairs: &mut Vec<StoredPair>,
    ) -> Result<()> {
        let id_of = |pair: &StoredPair| space.keyspace_id(&pair.key);
        let mut unknown = Vec::from_iter(pairs.iter().filter_map(id_of));
        unknown.dedup();
        unknown.retain(|id| !self.0.contains_key(id));
        if !unknown.is_empty() {
            // Read the policy again to classify the unknown IDs. An ID that now has a name belongs
            // to a keyspace created since the start, so its data is omitted. An ID that still has
            // no name is used by clients directly, so its data is included. An ID that already
            // holds data is never given a name, so each ID needs to be checked only once.
            let named = Included::new(&cluster.policy().await?.keyspaces).0;
            for id in unknown {
                self.0.insert(id, !named.contains_key(&id));
            }
        }
        pairs.retain(|pair| id_of(pair).is_none_or(|id| self.0[&id]));
        Ok(())
    }
}

pub(crate) fn is_expired(pair: &StoredPair, now_ms: u64) -> bool {
    (1..=now_ms).contains(&pair.expires_at_ms)
}

/// Returns the key spaces in `spaces` that contain at least one key.
///
/// # Errors
/// The cluster does not respond.
pub async fn spaces_with_data(client: &RawClient, spaces: &[Space]) -> Result<Vec<Space>> {
    let cluster = Cluster::new(client);
    let (timestamp, mut found) = (cluster.txn.timestamp().await?, Vec::new());
    for space in spaces {
        if cluster
            .has_data((*space, Scope::default()), timestamp)
            .await?
        {
            found.push(*space);
        }
    }
    Ok(found)
}
