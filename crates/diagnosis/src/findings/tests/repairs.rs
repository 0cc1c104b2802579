//! Tests of the remedies for damaged nodes.

use strata_proto::stratapb::RepairRemedy;

use super::*;

fn damaged(store_id: u64, repair: &str, remedy: RepairRemedy) -> NodeView {
    let mut node = node(store_id, Some(1));
    node.verdict = verdict(Condition::Damaged);
    let summary = node.summary.as_mut().unwrap();
    node.groups = summary.groups.clone();
    (summary.repair, summary.repair_remedy) = (repair.to_owned(), remedy.into());
    node
}

fn first_remedy(nodes: &[NodeView]) -> RemedyKind {
    findings(nodes, &[])[0].remedy.kind.clone()
}

#[test]
fn words_of_a_repair_count_only_if_it_states_no_remedy() {
    let drain = "run `strata store drain 2`";
    for (repair, stated, expected) in [
        ("", RepairRemedy::Replace, RemedyKind::Replace),
        (drain, RepairRemedy::Wait, RemedyKind::Wait),
        (drain, RepairRemedy::Unstated, RemedyKind::Replace),
    ] {
        let nodes = [
            node(1, Some(1)),
            damaged(2, repair, stated),
            node(3, Some(1)),
        ];
        assert_eq!(first_remedy(&nodes), expected, "{stated:?}");
    }
}

#[test]
fn damaged_majority_needs_a_new_node_only_without_a_spare_one() {
    let [two, three] = [2, 3].map(|id| damaged(id, "", RepairRemedy::Wait));
    let nodes = [node(1, Some(1)), two, three, node(4, Some(1))];
    assert_eq!(first_remedy(&nodes[..3]), RemedyKind::AddNode);
    assert_eq!(first_remedy(&nodes), RemedyKind::Wait);
}
