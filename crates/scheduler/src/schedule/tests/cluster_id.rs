//! The cluster ID that clients see.

use super::*;

const HASHED: u64 = 9;

fn new_cluster() -> Model {
    Model::new(3, 2, |_| vec![1, 2, 3])
}

/// Returns the cluster ID that a store shows to clients once it has received the scheduler's
/// decisions.
fn shown(model: &Model) -> Option<u64> {
    let ident = strata_proto::stratapb::StoreIdent {
        cluster_id: HASHED,
        ..Default::default()
    };
    client_cluster_id(&model.leader_state.decisions([], &model.known()), &ident)
}

#[test]
fn new_cluster_generates_its_id_once() {
    let mut model = new_cluster();
    model.level = 0;
    model.run(2);
    assert_eq!(shown(&model), None);
    model.level = KNOWN_LEVEL;
    model.run(1);
    assert_eq!(shown(&model), Some(4711));
    model.settings.random_cluster_id = 5;
    model.new_term();
    model.run(1);
    model.join(4);
    model.run(2);
    assert_eq!(shown(&model), Some(4711));
}

#[test]
fn first_replicated_cluster_id_wins_after_a_leader_change() {
    for (is_late, expected) in [(false, 4711), (true, 5)] {
        let mut model = new_cluster();
        model.level = 0;
        model.run(1);
        model.level = KNOWN_LEVEL;
        let (system, known) = (model.layout[0].clone(), model.known());
        let updates = model
            .leader_state
            .tick(model.now, &model.settings, system, &known);
        assert!(matches!(updates[..], [Update::Stores(_)]), "{updates:?}");
        assert_eq!(shown(&model), None, "it is not replicated yet");
        model.settings.random_cluster_id = 5;
        model.new_term();
        model.run(u64::from(is_late));
        model.apply(&updates[0]);
        model.run(1);
        assert_eq!(shown(&model), Some(expected));
    }
}

#[test]
fn cluster_with_a_legacy_store_keeps_the_hashed_id() {
    for old in [1, 3] {
        let mut model = new_cluster();
        model.old.insert(old);
        // Until a level is in use, there is no store list. The scheduler can recognise an existing
        // cluster only by the `is_new_cluster` flags that the stores report.
        model.level = 2;
        model.run(1);
        assert_eq!(shown(&model), Some(HASHED));
        model.level = KNOWN_LEVEL;
        model.run(2);
        assert!(model.leader_state.cluster.stores.has_list());
        assert_eq!(shown(&model), Some(HASHED));
    }
}

#[test]
fn hashed_cluster_id_is_kept_if_the_store_list_predates_random_ids() {
    let mut model = new_cluster();
    model.old.insert(1);
    model.run(2);
    model.old.clear();
    model.new_term();
    model.run(2);
    assert_eq!(shown(&model), Some(HASHED));
}
