//! Measures this store's part of each prefix and keyspace. The leader of region 1 adds the parts up.
//!
//! * [`sizes`](crate::sizes) estimates the regions that the store leads, without reading all of their data.
//! * `audit` finds out how much of an estimate is garbage, if a quota depends on that. `live_scan` reads for it.
//! * `rates` attributes the sampled reads and writes.

mod audit;
mod live_scan;
mod rates;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use strata_access::listed_scopes;
use strata_proto::stratapb::{MeasureUsageRequest, ScopeReport, StoreUsage, UsageScope};
use strata_txn::{GcOptions, LedRegions};

use crate::calls::CallError;
use crate::host::{Host, compute_blocking, within};
use crate::membership::Cluster;
use crate::sizes::{RegionRanges, Size};

use audit::Audits;
use rates::Rates;

/// Estimates are reused for this many times as long as they took to compute.
const REUSE_FACTOR: u32 = 200;
/// The factor once the led regions or the policy have changed.
const REST_FACTOR: u32 = 10;
/// Estimates are renewed after this time at most, so that a quota takes effect within a minute.
const REUSE_TIME_MAX: Duration = Duration::from_secs(20);
/// Older estimates are not reported, even if the next ones are not ready.
const AGE_MAX: Duration = Duration::from_secs(40);

/// A store that leads more regions does not measure each. The scheduler then shows the sizes in
/// their reports, which omit recent writes.
const MEASURED_REGIONS_MAX: usize = 256;

/// The sizes of some scopes in the regions that the store led.
struct Estimates {
    led: LedRegions,
    runs: RegionRanges,
    sizes: BTreeMap<UsageScope, Size>,
    region_bytes: BTreeMap<u64, u64>,
    at: Duration,
    took: Duration,
}

impl Estimates {
    fn compute(
        host: &dyn Host,
        led: LedRegions,
        scopes: Vec<UsageScope>,
    ) -> Result<Self, CallError> {
        let (begun, mut sizes) = (host.now(), BTreeMap::new());
        let runs = RegionRanges::new(led.iter().map(|(region, _)| &**region));
        // A request for a single scope needs no regions.
        let measured = if scopes.len() > 1 && led.len() <= MEASURED_REGIONS_MAX {
            &led[..]
        } else {
            &[]
        };
        let region_bytes = measured
            .iter()
            .filter_map(|(region, _)| Some((region.id, host.data().region_bytes(region).ok()?)))
            .collect();
        for scope in scopes {
            let size = runs.estimate(host.data(), &scope);
            sizes.insert(scope, size.map_err(CallError::unavailable)?);
        }
        let at = host.now();
        Ok(Estimates {
            led,
            runs,
            sizes,
            region_bytes,
            at,
            took: at - begun,
        })
    }
}

/// A store's measurements of usage.
#[derive(Default)]
pub(crate) struct Meter {
    pub(crate) rates: Mutex<Rates>,
    /// The last estimates of the listed scopes, with the version of the policy that listed them.
    listed: Mutex<Option<(u64, Arc<Estimates>)>>,
    /// Held during an estimate, so that a hung disk occupies only one thread.
    estimating: Arc<futures::lock::Mutex<()>>,
    audits: Arc<Audits>,
}

impl Meter {
    /// Responds to the leader of region 1 within `time`.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        (host, cluster, gc): (&Arc<dyn Host>, &Cluster, GcOptions),
        led: LedRegions,
        request: &MeasureUsageRequest,
        time: Duration,
    ) -> Result<StoreUsage, CallError> {
        cluster.check_recipient(request.cluster_id, request.store_id)?;
        let (policy, deadline) = (cluster.access(), host.now() + time * 3 / 4);
        let scopes = || match &request.scope {
            Some(scope) => vec![scope.clone()],
            None => listed_scopes(&policy).into_keys().collect(),
        };
        let estimates = if led.is_empty() {
            // This needs no disk, which may hang.
            Some(Estimates::compute(&**host, led.clone(), scopes()).map(Arc::new))
        } else if request.scope.is_some() {
            let fresh = self.estimate(host, led.clone(), scopes(), None);
            within(&**host, deadline, fresh).await
        } else if let Some(known) = self.reusable(host.now(), policy.version, &led) {
            Some(Ok(known))
        } else {
            let fresh = self.estimate(host, led.clone(), scopes(), Some(policy.version));
            // A slow estimate continues, and serves a later call.
            within(&**host, deadline, fresh)
                .await
                .or_else(|| self.recent(host.now(), &led).map(Ok))
        };
        let estimates =
            estimates.ok_or_else(|| CallError::unavailable("the estimate is not ready"))??;
        let auditing = self.audits.running();
        if request.scope.is_none() {
            self.audits
                .update(host, &policy, &estimates, &request.audited_quotas);
        }
        let rates = self.rates.lock().sorted();
        let row = |(scope, size): (&UsageScope, &Size)| {
            let mut figures = rates.of_scope(scope);
            figures.bytes = size.bytes.saturating_sub(self.audits.garbage(scope));
            figures.keys = size.keys;
            let old = self.audits.old_versions(scope);
            let age = Duration::from_millis(host.wall_ms().saturating_sub(old.replaced_ms));
            ScopeReport {
                old_bytes: old.bytes.min(figures.bytes),
                // One round announces a safe point, and stores may need until the next one to delete.
                old_for_seconds: (gc.life_time + gc.round_interval() * 2)
                    .saturating_sub(age)
                    .as_secs(),
                scope: Some(scope.clone()),
                figures: Some(figures),
                is_provisional: auditing.contains(scope) || !Arc::ptr_eq(&estimates.led, &led),
                ..ScopeReport::default()
            }
        };
        let mut regions = rates.of_regions();
        for (region_id, bytes) in &estimates.region_bytes {
            regions.entry(*region_id).or_default().bytes = *bytes;
        }
        Ok(StoreUsage {
            scopes: estimates.sizes.iter().map(row).collect(),
            total: Some(rates.total()),
            regions,
        })
    }

    /// Ends the audits, which would keep the data engine open.
    pub(crate) fn stop(&self) {
        self.audits.stop();
    }

    fn recent(&self, now: Duration, led: &LedRegions) -> Option<Arc<Estimates>> {
        let (_, last) = self.listed.lock().clone()?;
        // Regions that another store now leads must not count twice for long enough to decide a quota.
        let limit = if Arc::ptr_eq(&last.led, led) {
            AGE_MAX
        } else {
            REUSE_TIME_MAX
        };
        (now < last.at + limit).then_some(last)
    }

    fn reusable(&self, now: Duration, version: u64, led: &LedRegions) -> Option<Arc<Estimates>> {
        let (listed_version, last) = self.listed.lock().clone()?;
        let is_current = listed_version == version && Arc::ptr_eq(&last.led, led);
        let factor = if is_current {
            REUSE_FACTOR
        } else {
            REST_FACTOR
        };
        (now < last.at + REUSE_TIME_MAX.min(last.took * factor)).then_some(last)
    }

    /// Estimates on a thread that may wait for the disk. With a `version`, keeps the result.
    async fn estimate(
        self: &Arc<Self>,
        host: &Arc<dyn Host>,
        led: LedRegions,
        scopes: Vec<UsageScope>,
        version: Option<u64>,
    ) -> Result<Arc<Estimates>, CallError> {
        let turn = self.estimating.clone().lock_owned().await;
        if let Some(known) = version.and_then(|version| self.reusable(host.now(), version, &led)) {
            return Ok(known);
        }
        let (this, shared) = (self.clone(), host.clone());
        let estimate = move || {
            let _turn = turn;
            let estimates = Arc::new(Estimates::compute(&*shared, led, scopes)?);
            if let Some(version) = version {
                *this.listed.lock() = Some((version, estimates.clone()));
            }
            Ok(estimates)
        };
        let result = compute_blocking(&**host, estimate).await;
        result.ok_or_else(|| CallError::unavailable("the node is stopping"))?
    }
}
