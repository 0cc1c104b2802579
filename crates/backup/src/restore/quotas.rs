//! Checks before an overwrite that its result fits the quotas.
//!
//! Stores do not apply quotas to a restore, which must not stop halfway. Old versions often keep a
//! quota exceeded, so only the data that is live after the overwrite counts.

use std::cell::{Cell, RefCell};

use strata_access::{named_scope, scope_name};
use strata_keys::range_contains;
use strata_proto::QUOTA_EXCEEDED;
use strata_proto::stratapb::{ArchiveHeader, Quota, StoredPair, UsageScope};
use strata_storage::StoredSize;

use super::Change;
use crate::cluster::Cluster;
use crate::space::{Scope, SpaceExt};
use crate::{Error, Progress, Result, Space};

/// A quota, and what an overwrite leaves under it.
pub(super) struct QuotaUsage {
    name: String,
    quota: Quota,
    has_puts: Cell<bool>,
    size: RefCell<StoredSize>,
}

fn contains(scope: Scope<'_>, space: Space, key: &[u8]) -> bool {
    space
        .range(scope)
        .is_some_and(|(start, end)| range_contains(&start, &end, key))
}

impl QuotaUsage {
    /// Returns the quotas that overlap `part`.
    pub(super) async fn list(cluster: &Cluster, part: &ArchiveHeader) -> Result<Vec<Self>> {
        let policy = cluster.policy().await?;
        let budgets = policy.quotas.iter().filter_map(|quota| {
            let scope = quota
                .scope
                .clone()
                .filter(|scope| Scope::of(part).overlaps(scope))?;
            Some(QuotaUsage {
                name: scope_name(&named_scope(&policy, scope)),
                quota: quota.clone(),
                has_puts: Cell::default(),
                size: RefCell::default(),
            })
        });
        Ok(budgets.collect())
    }

    /// Returns the quota's keys in a key space, if it has any.
    fn keys(&self, space: Space) -> Option<Scope<'_>> {
        let UsageScope {
            keyspace_id,
            prefix,
        } = self.quota.scope.as_ref()?;
        (space.is_api_v2() == keyspace_id.is_some()).then_some(Scope {
            keyspace_id: *keyspace_id,
            prefix,
            ..Scope::default()
        })
    }

    pub(super) fn observe(&self, space: Space, pair: &StoredPair, change: Option<Change>) {
        let (id, key) = space.user_key(&pair.key);
        let is_covered =
            |scope: &UsageScope| scope.keyspace_id == id && key.starts_with(&scope.prefix);
        if change != Some(Change::Deleted) && self.quota.scope.as_ref().is_some_and(is_covered) {
            self.has_puts.set(self.has_puts.get() || change.is_some());
            self.size.borrow_mut().add(&pair.key, &pair.value);
        }
    }

    /// After all pairs of `part` are observed, fails if the quota is exceeded and its live data would not
    /// fit either. Warns if only one of these holds.
    pub(super) async fn check(
        &self,
        cluster: &Cluster,
        part: &ArchiveHeader,
        progress: &dyn Progress,
    ) -> Result<()> {
        let name = &self.name;
        let Quota {
            limit_bytes,
            is_exceeded,
            ..
        } = self.quota;
        if !self.has_puts.get() {
            return Ok(());
        }

        if is_exceeded {
            self.add_other_keys(cluster, Scope::of(part)).await?;
        }
        let bytes = self.size.borrow().total();
        let cause = match (is_exceeded, bytes > limit_bytes) {
            (false, false) => return Ok(()),
            (true, true) => {
                return Err(Error::Conflict(format!(
                    "{QUOTA_EXCEEDED}: {name} may store {limit_bytes} bytes, but the restored data takes about {bytes}; nothing was changed: raise it with `strata quota set`"
                )));
            }
            (true, false) => "fits, but until gc.life-time has passed, old versions may exceed",
            (false, true) => "exceeds",
        };
        progress.warn(&format!("the restored data {cause} the quota of {name}: raise it with `strata quota set`, so that its application can write"));
        Ok(())
    }

    /// Counts the quota's keys outside the overwritten `part`.
    async fn add_other_keys(&self, cluster: &Cluster, part: Scope<'_>) -> Result<()> {
        let now = cluster.txn.timestamp().await?;
        for space in Space::ALL {
            let is_wider = |keys: &Scope<'_>| {
                space.range(part).is_none()
                    || part.is_single_key
                    || !keys.prefix.starts_with(part.prefix)
            };
            if let Some(keys) = self.keys(space).filter(is_wider)
                && cluster.has_data((space, keys), now).await?
            {
                let read = cluster.read((space, keys), now, async |page| {
                    let others = page
                        .pairs
                        .iter()
                        .filter(|pair| !contains(part, space, &pair.key));
                    others.for_each(|pair| self.observe(space, pair, None));
                    Ok(true)
                });
                read.await?;
            }
        }
        Ok(())
    }
}
