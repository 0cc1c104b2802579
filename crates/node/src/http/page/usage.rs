//! The sections of the cluster page that show size and load, by application and by region.

use std::cmp::Reverse;

use maud::{Html, html};
use strata_access::scope_name;
use strata_gateway::browser_link;
use strata_proto::stratapb::{ScopeReport, UsageFigures, UsageReport};

use strata_diagnosis::findings::size;
use strata_diagnosis::key_names::KeyNames;

use super::Sight;
use super::bounds::describe;

/// Number of rows of a table that are visible without scrolling.
const ROWS_VISIBLE: usize = 12;

fn figures(used: &ScopeReport) -> UsageFigures {
    used.figures.unwrap_or_default()
}

fn load(used: &ScopeReport) -> u64 {
    let figures = figures(used);
    figures
        .reads_per_second
        .saturating_add(figures.writes_per_second)
}

/// Returns whether this is the total of API v1, which includes the prefixes.
fn is_total(used: &ScopeReport) -> bool {
    (used.scope.as_ref()).is_none_or(|scope| scope.keyspace_id.is_none() && scope.prefix.is_empty())
}

/// Returns the scope with the highest figure. The total of API v1 competes only with the part that
/// no prefix explains, so that it wins if the application has no grant.
fn highest(usage: &UsageReport, figure: fn(&ScopeReport) -> u64) -> Option<&ScopeReport> {
    let is_prefix = |used: &&ScopeReport| {
        (used.scope.as_ref()).is_some_and(|scope| scope.keyspace_id.is_none() && !is_total(used))
    };
    let prefixes = usage.scopes.iter().filter(is_prefix);
    let explained = prefixes.map(figure).fold(0, u64::saturating_add);
    let candidates = usage.scopes.iter().filter(|used| figure(used) > 0);
    candidates
        .max_by_key(|used| figure(used).saturating_sub(if is_total(used) { explained } else { 0 }))
}

/// Lists the keyspaces and granted prefixes, with the busiest first.
pub(super) fn scopes(usage: &UsageReport, sight: Sight) -> Html {
    let usage = &mut usage.clone();
    usage.scopes.retain(|used| {
        sight.has_keys() || (used.scope.iter()).all(|scope| scope.prefix.is_empty())
    });
    html! {
        p {
            @if let Some(used) = highest(usage, load) {
                "Busiest: " b { bdi { (scope_name(used)) } } ", with " (load(used)) " keys/s. "
            }
            @if let Some(used) = highest(usage, |used| figures(used).bytes) {
                "Largest: " b { bdi { (scope_name(used)) } } ", with " (size(figures(used).bytes)) "."
            }
        }
        @for (id, reason) in &usage.missing_stores {
            p.state-bad { "The figures omit node " (id) ": " (reason) }
        }
        (scope_table(usage))
        p.range {
            "Estimates for one copy, including old versions. A prefix is listed if it has a grant or a quota."
            @if usage.omitted_scopes > 0 {
                " " code { "strata usage" } " lists " (usage.omitted_scopes) " more."
            }
        }
    }
}

fn scope_table(usage: &UsageReport) -> Html {
    let mut scopes = Vec::from_iter(&usage.scopes);
    scopes.sort_by_key(|used| (is_total(used), Reverse((load(used), figures(used).bytes))));
    html! {
        div.rows .long[scopes.len() > ROWS_VISIBLE] {
            table {
                thead {
                    tr {
                        @for name in ["Keyspace or prefix", "Users"] { th.text scope="col" { (name) } }
                        @for name in ["Size", "Keys", "Reads/s", "Writes/s", "Quota"] { th scope="col" { (name) } }
                    }
                }
                tbody { @for used in &scopes { (scope_row(used)) } }
            }
        }
    }
}

fn scope_row(used: &ScopeReport) -> Html {
    let figures = figures(used);
    let prefix = used.scope.clone().unwrap_or_default().prefix;
    let keys = browser_link(&[("keyspace", used.keyspace.as_bytes()), ("prefix", &prefix)]);
    html! {
        tr {
            td { a href=(keys) { bdi { (scope_name(used)) } } }
            td.key data-name="Users" { bdi { (used.users.join(", ")) } }
            td data-name="Size" { (size(figures.bytes)) }
            td data-name="Keys" { (figures.keys) }
            td data-name="Reads/s" { (figures.reads_per_second) }
            td data-name="Writes/s" { (figures.writes_per_second) }
            td .state-bad[used.is_over_quota] data-name="Quota" {
                (used.quota_bytes.map_or("none".to_owned(), size))
                @if used.is_over_quota { ", exceeded" }
            }
        }
    }
}

/// Lists the busiest and largest regions. `page.js` sorts them by the cells' `data-value`.
pub(super) fn regions(usage: &UsageReport, names: &KeyNames, sight: Sight) -> Html {
    let mut starts = Vec::from_iter(usage.regions.iter().map(|region| &region.start_key));
    starts.sort_unstable();
    html! {
        div.rows .long[usage.regions.len() > ROWS_VISIBLE] {
            table.sortable {
                thead {
                    tr {
                        @for (id, name) in [("id", "Region"), ("start", "Keys"), ("leader", "Leader")] {
                            th.text scope="col" data-order="ascending" { a href=(format!("#by-{id}")) { (name) } }
                        }
                        @for (id, name) in [("size", "Size"), ("reads", "Reads/s"), ("writes", "Writes/s")] {
                            th scope="col" data-order="descending" { a href=(format!("#by-{id}")) { (name) } }
                        }
                    }
                }
                tbody {
                    @for region in &usage.regions {
                        @let (id, leader) = (region.region_id, region.leader_store_id);
                        @let figures = region.figures.unwrap_or_default();
                        @let rank = starts.partition_point(|start| **start < region.start_key);
                        tr {
                            td.text data-name="Region" data-value=(id) { a href=(format!("regions/{id}")) { (id) } }
                            td.key data-name="Keys" data-value=(rank) { (describe(&region.start_key, &region.end_key, names, sight)) }
                            td.text data-name="Leader" data-value=(leader) {
                                @if leader == 0 { "unknown" } @else { "node " (leader) }
                            }
                            td data-name="Size" data-value=(figures.bytes) {
                                @if figures.bytes == 0 && !usage.stores.contains_key(&leader) { "unknown" } @else { (size(figures.bytes)) }
                            }
                            @for (name, rate) in [("Reads/s", figures.reads_per_second), ("Writes/s", figures.writes_per_second)] {
                                td data-name=(name) data-value=(rate) { (rate) }
                            }
                        }
                    }
                }
            }
        }
        p.range { "A region's size can omit its recent writes." }
    }
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::{RegionUsage, UsageScope};

    use super::*;

    fn usage(total_reads: u64) -> UsageReport {
        let scope = |prefix: &'static str, bytes, reads_per_second| ScopeReport {
            scope: Some(UsageScope {
                keyspace_id: None,
                prefix: prefix.into(),
            }),
            users: vec!["<i>ann".into()],
            figures: Some(UsageFigures {
                bytes,
                reads_per_second,
                ..UsageFigures::default()
            }),
            quota_bytes: Some(500),
            is_over_quota: bytes > 500,
            ..ScopeReport::default()
        };
        UsageReport {
            scopes: vec![
                scope("", 1000, total_reads),
                scope("<i>/", 900, 10),
                scope("shop/", 100, 90),
            ],
            regions: vec![RegionUsage {
                start_key: "<i>m".into(),
                ..RegionUsage::default()
            }],
            ..UsageReport::default()
        }
    }

    #[test]
    fn busiest_and_largest_prefixes_are_named_as_text() {
        let usage = usage(100);
        let page = html! { (scopes(&usage, Sight::AllKeys)) (regions(&usage, &KeyNames::new(None), Sight::AllKeys)) }.into_string();
        for text in [
            "Busiest: <b><bdi>prefix &quot;shop/",
            "Largest: <b><bdi>prefix &quot;&lt;i&gt;/",
            "500 B, exceeded",
            "&lt;i&gt;ann",
            "&lt;i&gt;m",
        ] {
            assert!(page.contains(text), "{text}: {page}");
        }
        assert!(!page.contains("<i>"), "{page}");
    }

    #[test]
    fn prefix_is_not_blamed_for_the_load_of_keys_without_a_grant() {
        assert!(is_total(highest(&usage(u64::MAX), load).unwrap()));
    }
}
