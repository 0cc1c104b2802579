//! Single-key histories whose verdict is known. `joint` has multi-key histories, and `brute`
//! compares the search with a brute-force implementation.

mod brute;
mod joint;

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::component::{components_of, informative};
use super::*;
use crate::history::{Action, Operation, Outcome, Touch};

fn operation(action: Action, invoked: u64, returned: Option<(u64, Outcome)>) -> Operation {
    let at = (invoked, returned.as_ref().map(|(place, _)| *place));
    let (returned, outcome) = returned.unzip();
    Operation {
        client: 1,
        touches: vec![Touch {
            key: Bytes::from_static(b"k"),
            action,
            outcome,
        }],
        invoked,
        returned,
        at,
    }
}

fn put(value: &'static str, invoked: u64, returned: u64) -> Operation {
    operation(
        Action::Put(value.into()),
        invoked,
        Some((returned, Outcome::Done)),
    )
}

fn open_put(value: &'static str, invoked: u64) -> Operation {
    operation(Action::Put(value.into()), invoked, None)
}

fn append(value: &'static str, invoked: u64, returned: u64) -> Operation {
    operation(
        Action::Append(value.into()),
        invoked,
        Some((returned, Outcome::Done)),
    )
}

fn delete(invoked: u64, returned: u64) -> Operation {
    operation(Action::Delete, invoked, Some((returned, Outcome::Done)))
}

fn get(value: Option<&'static str>, invoked: u64, returned: u64) -> Operation {
    let value = value.map(Bytes::from);
    operation(
        Action::Get,
        invoked,
        Some((returned, Outcome::Value(value))),
    )
}

fn cas(
    expected: Option<&'static str>,
    new: &'static str,
    (succeeded, previous): (bool, Option<&'static str>),
    (invoked, returned): (u64, u64),
) -> Operation {
    let action = Action::CompareAndSwap {
        expected: expected.map(Bytes::from),
        new: Some(new.into()),
    };
    let previous = Some(previous.map(Bytes::from));
    operation(
        action,
        invoked,
        Some((
            returned,
            Outcome::Swapped {
                succeeded,
                previous,
            },
        )),
    )
}

/// Returns the worst verdict over all components. The operations must be in invocation order.
fn verdict(operations: &[Operation]) -> SearchResult {
    let components = components_of(operations.iter().filter_map(informative).collect());
    let verdicts: Vec<SearchResult> = components
        .iter()
        .map(|component| Search::new(component, 100_000).run().0)
        .collect();
    let worst_first = [SearchResult::Violated, SearchResult::Undecided];
    let worst = worst_first.into_iter().find(|one| verdicts.contains(one));
    worst.unwrap_or(SearchResult::Linearizable)
}

fn assert_good(operations: &[Operation]) {
    assert_eq!(
        verdict(operations),
        SearchResult::Linearizable,
        "{operations:#?}"
    );
}

fn assert_bad(operations: &[Operation]) {
    assert_eq!(
        verdict(operations),
        SearchResult::Violated,
        "{operations:#?}"
    );
}

#[test]
fn empty_and_sequential_histories_are_linearizable() {
    assert_good(&[]);
    assert_good(&[
        get(None, 1, 2),
        put("a", 3, 4),
        get(Some("a"), 5, 6),
        delete(7, 8),
        get(None, 9, 10),
    ]);
}

#[test]
fn concurrent_writes_may_take_effect_in_either_order() {
    assert_good(&[put("a", 1, 4), put("b", 2, 3), get(Some("a"), 5, 6)]);
    assert_good(&[put("a", 1, 4), put("b", 2, 3), get(Some("b"), 5, 6)]);
    assert_good(&[put("a", 1, 10), get(None, 2, 3), get(Some("a"), 4, 5)]);
}

#[test]
fn valid_order_is_found_behind_a_dead_end_with_many_unknown_appends() {
    let decide = |read| {
        let append = |n| operation(Action::Append(vec![n as u8].into()), n, None);
        // A failure without the previous value disables the pruning by needed values.
        let mut failed = cas(Some("x"), "y", (false, None), (30, 31));
        failed.touches[0].outcome = Some(Outcome::Swapped {
            succeeded: false,
            previous: None,
        });
        let known = [
            put("a", 20, 23),
            put("b", 21, 22),
            get(Some(read), 24, 25),
            failed,
        ];
        let component = &components_of((1..12).map(append).chain(known).collect())[0];
        assert_eq!(
            Search::new(component, 10_000).run().0,
            SearchResult::Undecided
        );
        check_component(component, 10_000).0
    };
    assert_eq!(decide("a"), Ok(SearchResult::Linearizable));
    assert_eq!(decide("never written"), Ok(SearchResult::Undecided));
}

#[test]
fn stale_read_is_detected() {
    assert_bad(&[put("a", 1, 2), put("b", 3, 4), get(Some("a"), 5, 6)]);
    assert_bad(&[put("a", 1, 2), get(None, 3, 4)]);
}

#[test]
fn readers_that_disagree_on_the_write_order_are_detected() {
    assert_bad(&[
        put("a", 1, 20),
        put("b", 2, 21),
        get(Some("a"), 3, 4),
        get(Some("b"), 5, 6),
        get(Some("a"), 7, 8),
    ]);
    // Once a read has seen the new value, no later read may see the old value.
    assert_bad(&[put("a", 1, 20), get(Some("a"), 2, 3), get(None, 4, 5)]);
}

#[test]
fn lost_acknowledged_write_is_detected() {
    assert_bad(&[append("x", 1, 2), append("y", 3, 4), get(Some("y"), 5, 6)]);
    assert_bad(&[put("a", 1, 2), delete(3, 4), get(Some("a"), 5, 6)]);
}

#[test]
fn append_that_ran_twice_is_detected() {
    assert_bad(&[append("x", 1, 2), get(Some("xx"), 3, 4)]);
    assert_good(&[append("x", 1, 2), append("x", 3, 4), get(Some("xx"), 5, 6)]);
}

#[test]
fn write_with_unknown_outcome_may_take_effect_late_or_never() {
    assert_good(&[open_put("a", 1), get(None, 2, 3)]);
    assert_good(&[open_put("a", 1), get(None, 2, 3), get(Some("a"), 4, 5)]);
    assert_good(&[
        open_put("a", 1),
        put("b", 2, 3),
        get(Some("b"), 4, 5),
        get(Some("a"), 6, 7),
    ]);
    assert_bad(&[open_put("a", 3), get(Some("a"), 1, 2)]);
    // A write with an unknown outcome takes effect at most once.
    assert_bad(&[
        open_put("a", 1),
        get(Some("a"), 2, 3),
        put("b", 4, 5),
        get(Some("a"), 6, 7),
    ]);
    assert_good(&[
        open_put("a", 1),
        open_put("a", 2),
        get(Some("a"), 3, 4),
        put("b", 5, 6),
        get(Some("a"), 7, 8),
    ]);
}

#[test]
fn compare_and_swap_results_must_match_the_stored_value() {
    assert_good(&[
        cas(None, "a", (true, None), (1, 2)),
        cas(Some("x"), "b", (false, Some("a")), (3, 4)),
        cas(Some("a"), "c", (true, Some("a")), (5, 6)),
        get(Some("c"), 7, 8),
    ]);
    // Two swaps cannot both succeed from the same value.
    assert_bad(&[
        cas(None, "a", (true, None), (1, 5)),
        cas(None, "b", (true, None), (2, 6)),
    ]);
    assert_bad(&[
        put("a", 1, 2),
        cas(Some("a"), "b", (false, Some("c")), (3, 4)),
    ]);
    assert_bad(&[
        put("a", 1, 2),
        cas(Some("a"), "b", (false, Some("a")), (3, 4)),
    ]);
}

#[test]
fn violation_report_ends_with_the_unexplained_operation() {
    let mut history = History::new();
    for value in ["a", "b", "c"] {
        let id = history.invoke(1, "k".into(), Action::Put(value.into()), 0);
        history.complete(id, Outcome::Done, 1);
    }
    let stale = history.invoke(2, "k".into(), Action::Get, 2);
    history.complete(stale, Outcome::Value(Some("b".into())), 3);
    let later = history.invoke(2, "k".into(), Action::Put("d".into()), 4);
    history.complete(later, Outcome::Done, 5);
    let Err(Fault::NotLinearizable(violation)) = check(&history) else {
        panic!("the stale read was not found");
    };
    // The report keeps only the puts of "b" and "c" and the read. It omits "a", which no read saw,
    // and "d", which was written after the violation.
    assert_eq!(violation.operations.len(), 3);
    assert_eq!(violation.omitted, 1);
    assert_eq!(
        violation.unexplained.as_ref().map(|o| &o.first().action),
        Some(&Action::Get)
    );
    assert!(
        violation
            .to_string()
            .contains("not explained: client 2 get -> \"b\"")
    );
}

#[test]
fn keys_are_checked_independently() {
    let mut history = History::new();
    for key in ["a", "b"] {
        let id = history.invoke(1, key.into(), Action::Put("1".into()), 0);
        history.complete(id, Outcome::Done, 1);
    }
    let id = history.invoke(1, "a".into(), Action::Get, 2);
    history.complete(id, Outcome::Value(Some("1".into())), 3);
    let refused = history.invoke(1, "b".into(), Action::Delete, 4);
    history.retract(refused);
    let checked = check(&history).expect("both keys are good");
    assert_eq!((checked.keys, checked.operations), (2, 3));
}

#[test]
fn appends_with_unknown_outcomes_are_resolved_by_the_final_read() {
    let mut history = History::new();
    let mut value = String::new();
    for round in 0..400u64 {
        let piece = format!("{round};");
        let id = history.invoke(
            round % 8,
            "k".into(),
            Action::Append(piece.clone().into()),
            0,
        );
        if round % 5 != 0 {
            history.complete(id, Outcome::Done, 0);
        }
        if round % 10 != 0 {
            value.push_str(&piece);
        }
    }
    let id = history.invoke(9, "k".into(), Action::Get, 0);
    let mut bad = history.clone();
    history.complete(id, Outcome::Value(Some(value.clone().into())), 0);
    check(&history).expect("the final value determines a valid order");
    let torn = value.replacen("7;", "", 1);
    bad.complete(id, Outcome::Value(Some(torn.into())), 0);
    assert!(matches!(check(&bad), Err(Fault::NotLinearizable(_))));
}

#[test]
fn search_finishes_with_many_clients_and_unknown_outcomes() {
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    let mut history = History::new();
    let mut value: Option<Bytes> = None;
    let mut open = Vec::new();
    for round in 0..3_000u64 {
        let client = round % 16;
        let action = match rng.random_range(0..3) {
            0 => Action::Get,
            1 => Action::Put(format!("v{round}").into()),
            _ => Action::CompareAndSwap {
                expected: value.clone(),
                new: Some(format!("c{round}").into()),
            },
        };
        let id = history.invoke(client, "k".into(), action.clone(), round);
        if rng.random_bool(0.03) {
            // Record no response, so that the outcome stays unknown. Half of the puts without a
            // response take effect.
            if rng.random()
                && let Action::Put(new) = action
            {
                value = Some(new);
            }
            continue;
        }
        let outcome = match action {
            Action::Get => Outcome::Value(value.clone()),
            Action::Put(new) => {
                value = Some(new);
                Outcome::Done
            }
            Action::CompareAndSwap { new, .. } => {
                let previous = Some(std::mem::replace(&mut value, new));
                Outcome::Swapped {
                    succeeded: true,
                    previous,
                }
            }
            Action::Delete | Action::Append(_) => unreachable!("not drawn"),
        };
        open.push((id, outcome));
        if open.len() > 12 {
            let (id, outcome) = open.swap_remove(rng.random_range(0..open.len()));
            history.complete(id, outcome, round);
        }
    }
    for (id, outcome) in open {
        history.complete(id, outcome, 3_000);
    }
    check(&history).expect("the history comes from a real register");
}
