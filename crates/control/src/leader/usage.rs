//! Adds up the stores' measurements of usage.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use strata_access::{KEYSPACE_ID_MAX, PREFIX_BYTES_MAX, listed_scopes, named_scope};
use strata_proto::stratapb::{
    MeasureUsageRequest, RegionUsage, StoreUsage, UsageFigures, UsageReport, UsageRequest,
};

use super::Leader;
use crate::calls::{CallError, MeasureUsage};
use crate::host::call_within;

/// Timeout for a store's measurement, so that `strata usage` responds within a second.
const MEASURE_TIME: Duration = Duration::from_millis(900);
/// The timeout for a single scope, for which a store has no earlier estimate to fall back on.
const SCOPED_TIME: Duration = Duration::from_secs(4);
/// Maximum number of regions that are listed for their size, and for their load.
const REGIONS_MAX: usize = 10_000;
/// The boundaries of listed regions are truncated to this length.
const KEY_BYTES_MAX: usize = 64;

impl Leader {
    /// Returns the usage of one scope, or of the listed scopes, the stores and the main regions.
    pub(super) async fn usage(
        &self,
        UsageRequest { scope, regions_max }: UsageRequest,
    ) -> Result<UsageReport, CallError> {
        if scope.as_ref().is_some_and(|one| {
            one.prefix.len() > PREFIX_BYTES_MAX || one.keyspace_id > Some(KEYSPACE_ID_MAX)
        }) {
            return Err(CallError::invalid(
                "the prefix is too long, or the keyspace does not exist",
            ));
        }
        let is_scoped = scope.is_some();
        let (mut usage, measured) = self
            .measure(MeasureUsageRequest {
                scope,
                ..Default::default()
            })
            .await;
        if is_scoped && usage.stores.is_empty() {
            return Err(CallError::unavailable(
                "no store has estimated its data in time",
            ));
        }
        usage.regions = self.main_regions(&measured, REGIONS_MAX.min(regions_max as usize));
        Ok(usage)
    }

    /// Sends a request to all stores. Returns the sums, and the figures of the regions.
    pub(super) async fn measure(
        &self,
        request: MeasureUsageRequest,
    ) -> (UsageReport, BTreeMap<u64, UsageFigures>) {
        let policy = self.access.lock().clone();
        let mut rows = listed_scopes(&policy);
        if let Some(scope) = &request.scope {
            let row = rows
                .remove(scope)
                .unwrap_or_else(|| named_scope(&policy, scope.clone()));
            rows = BTreeMap::from([(scope.clone(), row)]);
        }
        let (stores, request) = (self.context.diagnosis().stores, &request);
        let calls = stores.into_iter().map(|(id, verdict)| async move {
            match verdict.condition() {
                down if down.is_down() => (id, Err(down.name().to_owned())),
                _ => (id, self.measure_store(id, request.clone()).await),
            }
        });
        let (mut usage, mut measured) = (UsageReport::default(), BTreeMap::new());
        for (store_id, result) in join_all(calls).await {
            let store = match result {
                Ok(store) => store,
                Err(reason) => {
                    usage.missing_stores.insert(store_id, reason);
                    continue;
                }
            };
            usage
                .stores
                .insert(store_id, store.total.unwrap_or_default());
            for part in store.scopes {
                if let Some(row) = rows.get_mut(&part.scope.unwrap_or_default()) {
                    row.is_provisional |= part.is_provisional;
                    row.old_bytes = row.old_bytes.saturating_add(part.old_bytes);
                    row.old_for_seconds = row.old_for_seconds.max(part.old_for_seconds);
                    add(
                        row.figures.get_or_insert_default(),
                        part.figures.unwrap_or_default(),
                    );
                }
            }
            for (region_id, figures) in store.regions {
                let sum: &mut UsageFigures = measured.entry(region_id).or_default();
                // A former leader may still report the size.
                let bytes = figures.bytes.saturating_sub(sum.bytes);
                add(sum, UsageFigures { bytes, ..figures });
            }
        }
        usage.scopes = rows.into_values().collect();
        (usage, measured)
    }

    async fn measure_store(
        &self,
        store_id: u64,
        request: MeasureUsageRequest,
    ) -> Result<StoreUsage, String> {
        let (host, cluster_id) = (&*self.context.host, self.context.cluster.cluster_id);
        let time = if request.scope.is_some() {
            SCOPED_TIME
        } else {
            MEASURE_TIME
        };
        let call = MeasureUsage(MeasureUsageRequest {
            cluster_id,
            store_id,
            ..request
        });
        let response = call_within(host, store_id, call, time).await;
        response.map_err(|error| error.to_string())
    }

    /// Returns the busiest regions, and then the largest.
    fn main_regions(
        &self,
        measured: &BTreeMap<u64, UsageFigures>,
        count: usize,
    ) -> Vec<RegionUsage> {
        let load = |one: &UsageFigures| one.reads_per_second.saturating_add(one.writes_per_second);
        let mut listed = highest(measured.iter().map(|(id, one)| (load(one), *id)), count);
        let (state, busiest) = (self.state.lock(), BTreeSet::from_iter(listed.clone()));
        let sizes = state
            .reports()
            .regions()
            .filter_map(|one| Some((one.approximate_size, one.region.as_ref()?.id)));
        listed.extend(
            highest(sizes, count)
                .into_iter()
                .filter(|id| !busiest.contains(id)),
        );
        let short = |key: &Bytes| key.slice(..key.len().min(KEY_BYTES_MAX));
        let row = |region_id| {
            let measured = measured.get(&region_id).copied().unwrap_or_default();
            let region = state.directory().by_id(region_id)?;
            // A report gives an empty region the size 1.
            let reported = state
                .reports()
                .region(region_id)
                .map(|report| report.approximate_size);
            let bytes = match measured.bytes {
                0 => reported.filter(|bytes| *bytes > 1).unwrap_or(0),
                bytes => bytes,
            };
            Some(RegionUsage {
                region_id,
                start_key: short(&region.start_key),
                end_key: short(&region.end_key),
                leader_store_id: state
                    .leader(self.context.now(), region, None)
                    .map_or(0, |peer| peer.store_id),
                figures: Some(UsageFigures { bytes, ..measured }),
            })
        };
        listed.into_iter().filter_map(row).collect()
    }
}

/// Returns the IDs with the highest scores, highest first.
fn highest(scores: impl Iterator<Item = (u64, u64)>, count: usize) -> Vec<u64> {
    let mut all = Vec::from_iter(scores.map(|(score, id)| (Reverse(score), id)));
    if count < all.len() {
        all.select_nth_unstable(count);
        all.truncate(count);
    }
    all.sort_unstable();
    all.into_iter().map(|(_, id)| id).collect()
}

fn add(sum: &mut UsageFigures, more: UsageFigures) {
    sum.bytes = sum.bytes.saturating_add(more.bytes);
    sum.keys = sum.keys.saturating_add(more.keys);
    sum.reads_per_second = sum.reads_per_second.saturating_add(more.reads_per_second);
    sum.writes_per_second = sum.writes_per_second.saturating_add(more.writes_per_second);
}
