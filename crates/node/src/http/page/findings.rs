//! The problems of the cluster or of a node, with their remedies.

use maud::{Html, html};
use strata_diagnosis::findings::{Finding, Kind};
use strata_raftstore::SYSTEM_REGION_ID;

use super::{Sight, lasting, prose, when};

/// Lists all findings, or those of one node. The reader should act on the first, so the others show
/// only their causes until they are opened.
pub(super) fn list(found: &[Finding], store_id: Option<u64>, at_ms: u64, sight: Sight) -> Html {
    let is_outage = found.iter().any(|one| one.kind == Kind::NoMajority);
    let is_shown = |one: &&Finding| store_id.is_none() || one.store_id == store_id;
    html! {
        @for (place, finding) in found.iter().filter(is_shown).enumerate() {
            // The page refreshes itself. A stable HTML ID keeps a finding that the reader has
            // opened expanded, even if its position in the list changes.
            @let id = format!("{}-{}", finding.kind.name(), finding.store_id.unwrap_or(0));
            details.finding.bad[finding.kind.stops_clients()] id=(id) open[place == 0] {
                summary {
                    (sight.other_cause(finding.kind, finding.store_id).as_ref().unwrap_or(&finding.cause))
                }
                (explain(finding, &id, is_outage, at_ms))
            }
        }
    }
}

fn explain(finding: &Finding, id: &str, is_outage: bool, at_ms: u64) -> Html {
    // Region 1 holds no user keys, so it is left out of a finding's affected regions unless it is
    // the only one.
    let regions = match finding.regions.as_slice() {
        [SYSTEM_REGION_ID, others @ ..] if !others.is_empty() => others,
        all => all,
    };
    html! {
        p {
            // The usual impact of a missing node is "fault tolerance is reduced". While the cluster
            // has an outage, that would be an understatement, so it is not shown.
            @if !is_outage || !finding.kind.reduces_tolerance() {
                b { "Impact: " } (finding.notice) ". "
            }
            span.quiet {
                @if let Some(since) = finding.since_ms {
                    "For " (lasting(at_ms.saturating_sub(since))) ", since " (when(since)) ". "
                }
                @if !regions.is_empty() { "Regions include " }
                @for region in regions { a href={ "regions/" (region) } { (region) } " " }
            }
        }
        @if finding.caused_by.is_some() {
            p { "This follows from the problem above." }
        } @else {
            p { b { "Action: " } (prose(&finding.help)) "." }
            @for (place, choice) in finding.remedy.choices().filter(|it| !it.commands.is_empty()).enumerate() {
                details id={ (id) "-" (place) } {
                    summary { "Commands " (choice.purpose()) }
                    pre.command { (choice.commands.join("\n")) }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use strata_diagnosis::findings::{Remedy, RemedyKind};

    use super::*;

    fn finding(kind: Kind, store_id: Option<u64>, regions: &[u64]) -> Finding {
        Finding {
            kind,
            store_id,
            notice: kind.words().0.to_owned(),
            cause: String::new(),
            help: kind.words().1.to_owned(),
            remedy: Remedy {
                kind: RemedyKind::Start,
                store_id,
                commands: Vec::new(),
                bytes: None,
                otherwise: Vec::new(),
                unknown: Default::default(),
            },
            caused_by: None,
            regions: regions.to_vec(),
            since_ms: None,
            unknown: Default::default(),
        }
    }

    #[test]
    fn silent_node_reduces_fault_tolerance_only_without_an_outage() {
        let found = [
            finding(Kind::NoMajority, None, &[]),
            finding(Kind::NodeSilent, Some(2), &[]),
        ];
        for store_id in [None, Some(2)] {
            let says_so = |found| {
                list(found, store_id, 0, Sight::AllKeys)
                    .into_string()
                    .contains("fault tolerance")
            };
            assert!(!says_so(&found) && says_so(&found[1..]));
        }
        let page = list(&found, None, 0, Sight::AllKeys).into_string();
        assert_eq!(page.matches(" open>").count(), 1, "{page}");
        assert!(page.contains("<code>strata store drain</code>"), "{page}");
        assert!(!page.contains('`'), "{page}");
    }

    #[test]
    fn region_1_is_linked_only_if_it_is_counted() {
        let links = |regions| {
            let page = list(
                &[finding(Kind::NoMajority, None, regions)],
                None,
                0,
                Sight::AllKeys,
            )
            .into_string();
            page.matches("\"regions/").count()
        };
        assert_eq!([links(&[1, 2, 3]), links(&[1]), links(&[2, 3])], [2, 1, 2]);
    }
}
