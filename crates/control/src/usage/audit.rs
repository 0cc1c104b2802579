//! Finds garbage in the estimate of a scope that seems to exceed its quota.
//!
//! Deleted, overwritten and expired values take space until a compaction, which may never come
//! while puts are refused. An *audit* therefore reads the scope's live data. Whatever the estimate
//! has beyond that is garbage, and does not count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use strata_proto::stratapb::{AccessPolicy, UsageScope};

use super::Estimates;
use super::live_scan::{LiveScan, OldVersions};
use crate::host::{Host, compute_blocking};

/// A difference of up to `1 / ERROR_PART` may be no garbage at all, so it causes no further audit.
const ERROR_PART: u64 = 20;
/// After a step, all audits pause for this many times as long as it took.
const PAUSE_FACTOR: u32 = 9;
/// A scope is not audited again for this many times as long as the steps took, within a limit.
const REST_FACTOR: u32 = 100;
const REST_MAX: Duration = Duration::from_secs(60);

/// What is known about the scopes that have a quota.
#[derive(Default)]
pub(super) struct Audits {
    scopes: Mutex<BTreeMap<UsageScope, Audited>>,
    /// Held during a step and its pause.
    turn: futures::lock::Mutex<()>,
}

#[derive(Default)]
struct Audited {
    /// The latest estimate, in bytes.
    estimate: u64,
    garbage: u64,
    old: OldVersions,
    is_running: bool,
    rests_until: Duration,
}

impl Audits {
    /// Returns the bytes to subtract from a scope's estimate.
    pub(super) fn garbage(&self, scope: &UsageScope) -> u64 {
        self.scopes
            .lock()
            .get(scope)
            .map_or(0, |known| known.garbage)
    }

    /// Returns the old versions that a scope's last audit has found.
    pub(super) fn old_versions(&self, scope: &UsageScope) -> OldVersions {
        self.scopes
            .lock()
            .get(scope)
            .map(|known| known.old)
            .unwrap_or_default()
    }

    /// Returns the scopes that are being audited.
    pub(super) fn running(&self) -> BTreeSet<UsageScope> {
        let scopes = self.scopes.lock();
        scopes
            .iter()
            .filter(|(_, known)| known.is_running)
            .map(|(scope, _)| scope.clone())
            .collect()
    }

    /// Ends each audit after its current step.
    pub(super) fn stop(&self) {
        self.scopes.lock().clear();
    }

    /// Records the latest estimates. Audits the quotas with the IDs `wanted`, and those with
    /// garbage, which live data may have replaced.
    pub(super) fn update(
        self: &Arc<Self>,
        host: &Arc<dyn Host>,
        policy: &AccessPolicy,
        estimates: &Estimates,
        wanted: &[u64],
    ) {
        let mut scopes = self.scopes.lock();
        let mut earlier = std::mem::take(&mut *scopes);
        for quota in &policy.quotas {
            let scope = quota.scope.clone().unwrap_or_default();
            let mut known = earlier.remove(&scope).unwrap_or_default();
            let estimate = estimates.sizes.get(&scope).map_or(0, |size| size.bytes);
            // Assume that a compaction has removed garbage.
            known.garbage = known
                .garbage
                .saturating_sub(known.estimate.saturating_sub(estimate));
            known.estimate = estimate;
            let is_due = wanted.contains(&quota.id) || known.garbage > estimate / ERROR_PART;
            if estimate == 0 || !(is_due || quota.is_exceeded) {
                known.old = OldVersions::default();
            } else if is_due && !known.is_running && host.now() >= known.rests_until {
                known.is_running = true;
                let scan = LiveScan::new(estimates.runs.of(&scope));
                host.spawn(Box::pin(self.clone().audit(
                    host.clone(),
                    scope.clone(),
                    estimate,
                    scan,
                )));
            }
            scopes.insert(scope, known);
        }
    }

    async fn audit(
        self: Arc<Self>,
        host: Arc<dyn Host>,
        scope: UsageScope,
        estimate: u64,
        mut scan: LiveScan,
    ) {
        let mut busy = Duration::ZERO;
        let (live, old) = loop {
            // The limit ends a scan that writes keep extending.
            if scan.is_done()
                || scan.bytes() / 2 >= estimate
                || !self.scopes.lock().contains_key(&scope)
            {
                break (scan.bytes(), scan.old_versions());
            }
            let _turn = self.turn.lock().await;
            let (shared, at) = (host.clone(), host.now());
            let step = move || scan.step(shared.data().data(), shared.wall_ms());
            // The engine itself reports damage.
            let Some(Ok(next)) = compute_blocking(&*host, step).await else {
                break (estimate, OldVersions::default());
            };
            scan = next;
            let took = host.now() - at;
            busy += took;
            host.sleep(REST_MAX.min(took * PAUSE_FACTOR)).await;
        };
        if let Some(known) = self.scopes.lock().get_mut(&scope) {
            known.garbage = estimate.min(known.estimate).saturating_sub(live);
            known.rests_until = host.now() + REST_MAX.min(busy * REST_FACTOR);
            known.old = old;
            known.is_running = false;
        }
    }
}
