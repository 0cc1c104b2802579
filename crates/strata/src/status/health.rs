//! Combines a store's verdict with its membership.

use strata_proto::metapb::StoreState;
use strata_proto::stratapb::StoreStatus;
use strata_server::findings::{Condition, VerdictReport};

use super::store_id;
use crate::nodes::Diagnosis;

/// A store without a verdict, or with a hung disk, is shown as silent after two missed reports.
const SILENT_AFTER_MS: u64 = 11_000;

/// The diagnosis whose verdicts are shown. Without one, those of the scheduler's store are.
#[derive(Default)]
pub struct Observed(pub(super) Option<Diagnosis>);

/// Returns the word for a store that is not up. Scripts rely on these words, and on `up` for a
/// store that runs with an impaired disk or link.
pub(super) fn down_word(verdict: &VerdictReport) -> Option<&'static str> {
    use Condition::{CutOff, Reverted, ShardStuck, Silent, Unknown, Unreachable};
    let all = [CutOff, Reverted, ShardStuck, Silent, Unknown, Unreachable];
    Some(
        match all
            .into_iter()
            .find(|one| one.name() == verdict.condition)?
        {
            ShardStuck | Unknown | Unreachable => Silent.name(),
            other => other.name(),
        },
    )
}

impl Observed {
    pub(super) fn verdict(&self, status: &StoreStatus) -> Option<VerdictReport> {
        let diagnosed = self
            .0
            .as_ref()
            .and_then(|all| all.verdict(store_id(status)?));
        let mut verdicts = diagnosed
            .into_iter()
            .chain(status.verdict.clone().map(Into::into));
        verdicts.find(|verdict| verdict.condition != Condition::Unknown.name())
    }

    /// Returns whether a store is up, in a word or two.
    pub(super) fn health(&self, status: &StoreStatus) -> &'static str {
        let ago = status.last_report_ago_ms;
        let down = match self.verdict(status) {
            Some(verdict) if verdict.condition != Condition::DiskHangs.name() => {
                down_word(&verdict)
            }
            _ => ago
                .is_none_or(|ago| ago >= SILENT_AFTER_MS)
                .then_some("silent"),
        };
        match (status.store.as_ref().map(|store| store.state()), down) {
            (Some(StoreState::Tombstone), _) => "removed",
            // A new scheduler leader starts without reports, but it knows a store's level once any
            // report has been recorded.
            (_, None | Some("silent")) if ago.is_none() && status.level == 0 => "never seen",
            (_, Some(word)) => word,
            (Some(StoreState::Offline), _) => "draining",
            _ => "up",
        }
    }
}
