//! Findings about TLS certificates.

use super::{Finding, Kind, NodeView, finding};

/// Returns the advice to fix a node's certificate before following `help`.
pub(crate) fn fix_first(store_id: u64, help: &str) -> String {
    format!("fix the certificate of node {store_id}; if the problem persists, {help}")
}

/// Adds the certificate problems that nodes report. Must run last, because it amends the advice of
/// other findings.
pub(super) fn add(nodes: &[NodeView], found: &mut Vec<Finding>) {
    let mut first_defective = None;
    for node in nodes {
        let summary = node.summary.as_ref();
        let Some(report) = summary.and_then(|summary| summary.certificate.as_ref()) else {
            continue;
        };
        let id = node.store_id;
        let mut causes = Vec::new();
        if !report.defect.is_empty() {
            first_defective.get_or_insert(id);
            causes.push(format!("on node {id}, {}", report.defect));
        }
        if !report.rejected_renewal.is_empty() {
            causes.push(format!(
                "node {id} keeps its previous certificate: {}",
                report.rejected_renewal
            ));
        }
        if !causes.is_empty() {
            found.push(finding(
                Kind::CertificateUnusable,
                Some(id),
                causes.join("; "),
            ));
        }
        if !report.expiry_warning.is_empty() {
            let cause = format!("on node {id}, {}", report.expiry_warning);
            found.push(finding(Kind::CertificateExpiring, Some(id), cause));
        }
    }
    // A bad certificate makes running nodes appear to be down, so advise fixing the certificate
    // first.
    if let Some(id) = first_defective {
        for finding in found {
            if matches!(
                finding.kind,
                Kind::NotBootstrapped
                    | Kind::NoMajority
                    | Kind::CutOff
                    | Kind::NodeSilent
                    | Kind::LinkCut
            ) {
                finding.help = fix_first(id, &finding.help);
            }
        }
    }
}
