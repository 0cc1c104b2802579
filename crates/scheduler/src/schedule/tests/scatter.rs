//! Tests of scattering. All stores start with equal leader counts, so balancing has nothing to do.
//! However, store 1 leads all of the adjacent regions 2 to 301.

use super::*;

fn model() -> Model {
    let mut model = Model::new(3, 900, |id| {
        (0..3)
            .map(|n| (id.saturating_sub(2) / 300 + n) % 3 + 1)
            .collect()
    });
    model.settings.balance_delay = 3600 * SECOND;
    model.run(5);
    model
}

#[test]
fn scatter_completes_even_if_regions_outnumber_the_transfer_limit() {
    let mut model = model();
    assert!((2..302).all(|id| model.leader_state.scatter(model.now, id)));
    assert_eq!(
        model.leader_state.operator_reason(301),
        Some("scatter-region")
    );
    model.run(30);
    assert_eq!(model.leaders(), [100, 400, 400]);
    assert!((2..302).all(|id| model.leader_state.operator_reason(id).is_none()));
}

#[test]
fn scatter_skips_unfit_stores_and_manually_placed_leaders() {
    let mut model = model();
    model.stores.get_mut(&3).unwrap().1.disk_slow = true;
    for region_id in 2..12 {
        model.leader_state.schedule.pin(
            model.now,
            PinnedLeader {
                store_id: 0,
                region_id,
                remaining_ms: 600_000,
            },
        );
    }
    assert!((2..22).all(|id| model.leader_state.scatter(model.now, id)));
    model.run(30);
    assert_eq!(model.leaders(), [295, 305, 300]);
}

#[test]
fn scatter_request_is_refused_or_expires_if_it_cannot_run() {
    let mut model = model();
    assert!(
        !model.leader_state.scatter(model.now, 1) && !model.leader_state.scatter(model.now, 999)
    );
    assert!(model.leader_state.scatter(model.now, 2));
    model.change(Change::Paused(true)).unwrap();
    assert!(!model.leader_state.scatter(model.now, 3));
    model.run(61);
    assert_eq!(model.leader_state.operator_reason(2), None);
}

#[test]
fn balancing_does_not_undo_a_scatter() {
    let mut model = model();
    model.settings.balance_delay = SECOND;
    assert!((2..302).all(|id| model.leader_state.scatter(model.now, id)));
    model.run(120);
    let stayed = (2..302).filter(|id| model.regions[id].leader.unwrap().store_id == 1);
    assert_eq!(stayed.count(), 100);
    assert!(model.leaders()[0] >= 280, "{:?}", model.leaders());
}
