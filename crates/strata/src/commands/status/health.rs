//! Combines a store's verdict with its membership.

use strata_diagnosis::findings::{Condition, Finding, VerdictReport};
use strata_diagnosis::pages::why::AnyKind;
use strata_diagnosis::survey::Diagnosis;
use strata_proto::metapb::StoreState;
use strata_proto::stratapb::StoreStatus;

use super::store_id;

/// A store on which no node has a verdict yet is silent after two missed reports.
const SILENT_AFTER_MS: u64 = 11_000;

/// The diagnosis whose verdicts are shown. Without one, those of the scheduler's store are.
#[derive(Default)]
pub struct Observed(pub(super) Option<Diagnosis>);

/// Returns the word for a store that is not up. Scripts rely on these words, and on `up` for a
/// store that runs with a slow or full disk, or a cut link.
pub(super) fn down_word(verdict: &VerdictReport) -> Option<&'static str> {
    use Condition::{CutOff, DiskHangs, Reverted, ShardStuck, Silent, Unknown, Unreachable};
    let is = |condition: &Condition| condition.name() == verdict.condition;
    // A store whose disk hangs stops reporting, so the scheduler treats it as silent too.
    if [DiskHangs, ShardStuck, Silent, Unknown, Unreachable]
        .iter()
        .any(is)
    {
        return Some(Silent.name());
    }
    [CutOff, Reverted].into_iter().find(is).map(Condition::name)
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

    /// Returns the serious problems in the scheduler's verdicts, if no node has sent a diagnosis.
    pub(super) fn undiagnosed(&self, stores: &[StoreStatus]) -> Vec<Finding> {
        if self.0.is_some() {
            return Vec::new();
        }
        let found = stores
            .iter()
            .filter_map(|store| self.verdict(store)?.impairment(store_id(store)?));
        found
            .filter(|finding| !finding.kind.is_tolerable())
            .collect()
    }

    /// Returns the kind and cause of each finding that only a newer version knows, unless that version
    /// calls the cluster healthy.
    pub(super) fn unknown_problems(&self) -> Vec<(&str, &str)> {
        let unhealthy = self.0.iter().filter(|all| !all.page.healthy);
        unhealthy
            .flat_map(Diagnosis::findings)
            .filter_map(|finding| match &finding.kind {
                AnyKind::Unknown(kind) => Some((kind.as_str(), finding.cause.as_str())),
                AnyKind::Known(_) => None,
            })
            .collect()
    }

    /// Returns whether a store is reporting to the scheduler. If it is not, its figures are
    /// outdated or missing.
    pub(super) fn is_reporting(&self, status: &StoreStatus) -> bool {
        status.last_report_ago_ms.is_some() && matches!(self.health(status), "up" | "draining")
    }

    /// Returns whether a store is up, in a word or two.
    pub(super) fn health(&self, status: &StoreStatus) -> &'static str {
        let ago = status.last_report_ago_ms;
        let down = match self.verdict(status) {
            Some(verdict) => down_word(&verdict),
            None => ago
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

#[cfg(test)]
mod tests {
    use serde_json::json;
    use strata_proto::metapb::Store;
    use strata_proto::stratapb::StoreVerdict;

    use super::*;

    #[test]
    fn verdicts_of_the_scheduler_count_when_no_node_gives_a_diagnosis() {
        let stores = [
            "up",
            "disk slow",
            "apply stuck",
            "blocked",
            "damaged",
            "disk full",
        ]
        .map(|condition| StoreStatus {
            store: Some(Store::default()),
            verdict: Some(StoreVerdict {
                condition: condition.to_owned(),
                ..StoreVerdict::default()
            }),
            ..StoreStatus::default()
        });
        let found = Observed(None).undiagnosed(&stores);
        assert_eq!(
            Vec::from_iter(found.iter().map(|finding| finding.kind.name())),
            ["node-stuck", "region-blocked", "data-damaged", "disk-full"]
        );
    }

    #[test]
    fn age_of_the_last_report_counts_only_without_a_verdict() {
        for (condition, expected) in [
            ("up", ["up", "up"]),
            ("disk hangs", ["silent", "silent"]),
            ("unknown", ["up", "silent"]),
        ] {
            let shown = [0, SILENT_AFTER_MS].map(|ago| {
                Observed(None).health(&StoreStatus {
                    last_report_ago_ms: Some(ago),
                    verdict: Some(StoreVerdict {
                        condition: condition.to_owned(),
                        ..StoreVerdict::default()
                    }),
                    ..StoreStatus::default()
                })
            });
            assert_eq!(shown, expected, "{condition}");
        }
    }

    #[test]
    fn hung_disk_is_silent_without_the_scheduler_too() {
        let words = ["disk slow", "disk hangs", "cut off"].map(|condition| {
            let verdict = StoreVerdict {
                condition: condition.to_owned(),
                ..StoreVerdict::default()
            };
            down_word(&verdict.into())
        });
        assert_eq!(words, [None, Some("silent"), Some("cut off")]);
    }

    #[test]
    fn finding_of_a_newer_version_is_shown_if_it_is_serious() {
        for (healthy, expected) in [(true, vec![]), (false, vec![("later", "new")])] {
            let findings =
                json!([{"kind": "later", "cause": "new"}, {"kind": "disk-slow", "cause": "old"}]);
            let mut diagnosis = Diagnosis::default();
            diagnosis.page =
                serde_json::from_value(json!({"healthy": healthy, "findings": findings})).unwrap();
            assert_eq!(Observed(Some(diagnosis)).unknown_problems(), expected);
        }
    }
}
