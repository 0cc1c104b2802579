//! Compares usage with the quotas, and records in the access policy which of them are exceeded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slog::{debug, warn};
use strata_access::{named_scope, scope_name, toggle_quotas};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{MeasureUsageRequest, Quota, UsageReport};

use super::{Leader, WRITE_TIME};
use crate::calls::CallError;
use crate::sizes::scope_boundaries;

/// Pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_secs(3);
/// A quota changes its state after this many rounds in a row have contradicted it. A single round
/// may miss a region whose leader changes, or count it twice.
const ROUNDS: u32 = 3;
/// This many rounds with a provisional size count as one.
const PROVISIONAL_ROUNDS: u32 = 3;

/// What the recent rounds have found, by the ID of the quota.
#[derive(Default)]
pub(super) struct Rounds {
    next_at: Duration,
    /// The quotas that the last round has found to be exceeded.
    over: BTreeSet<u64>,
    contradictions: BTreeMap<u64, u32>,
}

impl Rounds {
    /// Returns the quotas whose state must change. An incomplete measurement can show that a quota
    /// is exceeded, but not the opposite.
    fn judge(
        &mut self,
        quotas: &[Quota],
        usage: &UsageReport,
        is_complete: impl Fn(&Quota) -> bool,
    ) -> Vec<Quota> {
        let rows = BTreeMap::from_iter(usage.scopes.iter().map(|row| (&row.scope, row)));
        let (earlier, mut due) = (std::mem::take(&mut self.contradictions), Vec::new());
        self.over.clear();
        for quota in quotas {
            let Some(row) = rows.get(&quota.scope) else {
                continue;
            };
            let is_over = row.figures.unwrap_or_default().bytes > quota.limit_bytes;
            self.over.extend(is_over.then_some(quota.id));
            let before = earlier.get(&quota.id).copied().unwrap_or(0);
            let count = if !is_over && !is_complete(quota) {
                before
            } else if is_over == quota.is_exceeded {
                0
            } else if row.is_provisional {
                before + 1
            } else {
                before + PROVISIONAL_ROUNDS
            };
            if count < ROUNDS * PROVISIONAL_ROUNDS {
                self.contradictions.insert(quota.id, count);
            } else {
                due.push(quota.clone());
            }
        }
        due
    }
}

impl Leader {
    /// Starts a round if one is due.
    pub(super) fn check_quotas(self: &Arc<Self>) {
        let mut rounds = self.quota_rounds.lock();
        if self.context.now() >= rounds.next_at && !self.access.lock().quotas.is_empty() {
            rounds.next_at = Duration::MAX;
            self.context.host.spawn(Box::pin(self.clone().run_round()));
        }
    }

    async fn run_round(self: Arc<Self>) {
        let policy = self.access.lock().clone();
        let audited_quotas = self.quota_rounds.lock().over.iter().copied().collect();
        let (usage, _) = self
            .measure(MeasureUsageRequest {
                audited_quotas,
                ..Default::default()
            })
            .await;
        let complete = self.measured_quotas(&policy.quotas, &usage);
        let is_complete = |quota: &Quota| complete.contains(&quota.id);
        let due = self
            .quota_rounds
            .lock()
            .judge(&policy.quotas, &usage, is_complete);
        if !due.is_empty()
            && let Err(reason) = self.toggle(&due).await
        {
            debug!(self.context.logger, "the state of a quota was not recorded"; "reason" => %reason);
        }
        self.quota_rounds.lock().next_at = self.context.now() + ROUND_PAUSE;
    }

    /// Returns the IDs of the quotas whose regions all have a leader that has responded.
    fn measured_quotas(&self, quotas: &[Quota], usage: &UsageReport) -> BTreeSet<u64> {
        let (state, now) = (self.state.lock(), self.context.now());
        let is_whole = usage
            .missing_stores
            .keys()
            .all(|id| state.leader_count(*id) == 0)
            && state.region_counts(now).leaderless == 0;
        let has_responded = |region: &Region| {
            state
                .leader(now, region, None)
                .is_some_and(|peer| usage.stores.contains_key(&peer.store_id))
        };
        let is_measured = |quota: &&Quota| {
            let scope = quota.scope.clone().unwrap_or_default();
            scope_boundaries(&scope)
                .iter()
                .all(|(start, end)| state.directory().scan(start, end).all(has_responded))
        };
        quotas
            .iter()
            .filter(|quota| is_whole || is_measured(quota))
            .map(|quota| quota.id)
            .collect()
    }

    async fn toggle(self: &Arc<Self>, due: &[Quota]) -> Result<(), CallError> {
        let _turn = self.changing_access.lock().await;
        let known = self.read_access(self.context.now() + WRITE_TIME).await?;
        let Some(next) = toggle_quotas(&known, due) else {
            return Ok(());
        };
        self.write_access(next).await?;
        for quota in due.iter().filter(|quota| known.quotas.contains(quota)) {
            let name = scope_name(&named_scope(
                &known,
                quota.scope.clone().unwrap_or_default(),
            ));
            let state = if quota.is_exceeded {
                "no longer exceeded"
            } else {
                "exceeded: puts are refused"
            };
            warn!(self.context.logger, "a quota is {}", state; "keys" => name, "limit" => quota.limit_bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::{ScopeReport, UsageFigures};

    use super::*;

    /// Returns the first round that changes a quota. In `rounds`, `o` is over the limit, `u` is
    /// under it, and `P` is provisionally over it. Capitals are complete measurements.
    fn first_change(is_exceeded: bool, rounds: &str) -> Option<usize> {
        let quotas = [Quota {
            is_exceeded,
            ..Quota::default()
        }];
        let mut state = Rounds::default();
        rounds.chars().position(|round| {
            let figures = Some(UsageFigures {
                bytes: "oOP".contains(round).into(),
                ..Default::default()
            });
            let usage = UsageReport {
                scopes: vec![ScopeReport {
                    is_provisional: round == 'P',
                    figures,
                    ..Default::default()
                }],
                ..Default::default()
            };
            !state
                .judge(&quotas, &usage, |_| round.is_uppercase())
                .is_empty()
        })
    }

    #[test]
    fn quota_changes_only_after_consistent_and_conclusive_rounds() {
        assert_eq!(first_change(false, "OOUOOU"), None);
        assert_eq!(first_change(false, "OPPPPPP"), Some(6));
        assert_eq!(first_change(false, "Ououo"), Some(4));
        assert_eq!(first_change(true, "uuuuUUoUU"), None);
        assert_eq!(first_change(true, "OUUuU"), Some(4));
    }
}
