//! Histories in which operations touch several keys in one step.

use super::*;

/// Builds a history of multi-key operations.
struct HistoryBuilder(Vec<Operation>);

impl HistoryBuilder {
    fn new() -> Self {
        HistoryBuilder(Vec::new())
    }

    /// Adds an operation that got a response.
    fn completed(
        mut self,
        invoked: u64,
        returned: u64,
        touches: &[(&str, Action, Outcome)],
    ) -> Self {
        let touches = touches.iter().map(|(key, action, outcome)| Touch {
            key: Bytes::copy_from_slice(key.as_bytes()),
            action: action.clone(),
            outcome: Some(outcome.clone()),
        });
        self.0.push(Operation {
            client: 1,
            touches: touches.collect(),
            invoked,
            returned: Some(returned),
            at: (invoked, Some(returned)),
        });
        self
    }

    fn puts(self, invoked: u64, returned: u64, pairs: &[(&str, &'static str)]) -> Self {
        let touches: Vec<_> = pairs
            .iter()
            .map(|(key, value)| (*key, Action::Put((*value).into()), Outcome::Done))
            .collect();
        self.completed(invoked, returned, &touches)
    }

    fn deletes(self, invoked: u64, returned: u64, keys: &[&str]) -> Self {
        let touches: Vec<_> = keys
            .iter()
            .map(|key| (*key, Action::Delete, Outcome::Done))
            .collect();
        self.completed(invoked, returned, &touches)
    }

    fn scan(self, invoked: u64, returned: u64, pairs: &[(&str, Option<&'static str>)]) -> Self {
        let touches: Vec<_> = pairs
            .iter()
            .map(|(key, value)| (*key, Action::Get, Outcome::Value(value.map(Bytes::from))))
            .collect();
        self.completed(invoked, returned, &touches)
    }

    /// Marks the last operation as never having received a response.
    fn open(mut self) -> Self {
        let last = self.0.last_mut().expect("an operation was added");
        last.returned = None;
        for touch in &mut last.touches {
            touch.outcome = None;
        }
        self
    }

    fn finds_valid_order(mut self) -> bool {
        self.0.sort_by_key(|operation| operation.invoked);
        match verdict(&self.0) {
            SearchResult::Linearizable => true,
            SearchResult::Violated => false,
            SearchResult::Undecided => panic!("undecided: {:#?}", self.0),
        }
    }
}

#[test]
fn scan_that_sees_half_a_batch_is_detected() {
    let batch = || HistoryBuilder::new().puts(1, 10, &[("a", "1"), ("b", "1")]);
    assert!(
        batch()
            .scan(2, 3, &[("a", None), ("b", None)])
            .finds_valid_order()
    );
    assert!(
        batch()
            .scan(2, 3, &[("a", Some("1")), ("b", Some("1"))])
            .finds_valid_order()
    );
    assert!(
        !batch()
            .scan(2, 3, &[("a", Some("1")), ("b", None)])
            .finds_valid_order()
    );
    assert!(
        !batch()
            .scan(2, 3, &[("a", None), ("b", Some("1"))])
            .finds_valid_order()
    );
    // Checking each key separately would miss the violation, because each key alone is
    // linearizable.
    for key in ["a", "b"] {
        let seen = if key == "a" { Some("1") } else { None };
        let alone = HistoryBuilder::new()
            .puts(1, 10, &[(key, "1")])
            .scan(2, 3, &[(key, seen)]);
        assert!(alone.finds_valid_order());
    }
}

#[test]
fn batch_across_two_regions_is_atomic_only_per_region() {
    // A batch that spans two regions is recorded as one operation per region.
    let call = || {
        HistoryBuilder::new()
            .puts(1, 10, &[("a", "1"), ("b", "1")])
            .puts(2, 9, &[("x", "1"), ("y", "1")])
    };
    let one = [("a", Some("1")), ("b", Some("1"))];
    assert!(
        call()
            .scan(3, 5, &one)
            .scan(4, 6, &[("x", None), ("y", None)])
            .finds_valid_order()
    );
    let torn = [("x", None), ("y", Some("1"))];
    assert!(
        !call()
            .scan(3, 5, &one)
            .scan(4, 6, &torn)
            .finds_valid_order()
    );
}

#[test]
fn completed_batch_must_be_fully_visible() {
    let batch = || HistoryBuilder::new().puts(1, 2, &[("a", "1"), ("b", "1")]);
    assert!(
        !batch()
            .scan(3, 4, &[("a", None), ("b", None)])
            .finds_valid_order()
    );
    assert!(
        batch()
            .scan(3, 4, &[("a", Some("1")), ("b", Some("1"))])
            .finds_valid_order()
    );
}

#[test]
fn batch_with_unknown_outcome_takes_effect_fully_or_not_at_all() {
    let batch = || {
        HistoryBuilder::new()
            .puts(1, 2, &[("a", "1"), ("b", "1")])
            .open()
    };
    assert!(
        batch()
            .scan(3, 4, &[("a", None), ("b", None)])
            .finds_valid_order()
    );
    assert!(
        batch()
            .scan(3, 4, &[("a", Some("1")), ("b", Some("1"))])
            .finds_valid_order()
    );
    assert!(
        !batch()
            .scan(3, 4, &[("a", Some("1")), ("b", None)])
            .finds_valid_order()
    );
    // The batch may take effect late.
    let late = batch()
        .scan(3, 4, &[("a", None), ("b", None)])
        .scan(5, 6, &[("b", Some("1"))])
        .scan(7, 8, &[("a", Some("1"))]);
    assert!(late.finds_valid_order());
    // Once the batch is visible on one key, it must be visible on the other.
    let torn = batch()
        .scan(3, 4, &[("b", Some("1"))])
        .scan(5, 6, &[("a", None)]);
    assert!(!torn.finds_valid_order());
    // A later write may overwrite one of the batch's two keys before any scan reads that key.
    let covered =
        batch()
            .puts(3, 4, &[("a", "2")])
            .scan(5, 6, &[("a", Some("2")), ("b", Some("1"))]);
    assert!(covered.finds_valid_order());
    let under = batch()
        .puts(3, 4, &[("a", "2")])
        .scan(5, 6, &[("a", Some("2")), ("b", None)])
        .scan(7, 8, &[("a", Some("2")), ("b", Some("1"))]);
    assert!(!under.finds_valid_order());
}

#[test]
fn range_delete_must_be_atomic() {
    let both = || {
        HistoryBuilder::new()
            .puts(1, 2, &[("a", "1"), ("b", "1")])
            .deletes(3, 10, &["a", "b"])
    };
    assert!(
        both()
            .scan(4, 5, &[("a", None), ("b", None)])
            .finds_valid_order()
    );
    assert!(
        !both()
            .scan(4, 5, &[("a", None), ("b", Some("1"))])
            .finds_valid_order()
    );
    let between = both()
        .puts(4, 5, &[("a", "2")])
        .scan(11, 12, &[("a", Some("2")), ("b", None)]);
    assert!(between.finds_valid_order());
}

#[test]
fn scans_must_see_writes_to_different_keys_in_a_consistent_order() {
    // x is written after the write of y has returned, so a scan that sees x must see y.
    let writes = || {
        HistoryBuilder::new()
            .puts(1, 2, &[("y", "1")])
            .puts(3, 4, &[("x", "1")])
    };
    assert!(
        !writes()
            .scan(5, 6, &[("x", Some("1")), ("y", None)])
            .finds_valid_order()
    );
    // Two scans may not disagree on the order of two writes.
    let racing = || {
        HistoryBuilder::new()
            .puts(1, 20, &[("x", "1")])
            .puts(2, 21, &[("y", "1")])
    };
    let one = [("x", Some("1")), ("y", None)];
    let other = [("x", None), ("y", Some("1"))];
    assert!(racing().scan(3, 4, &one).finds_valid_order());
    assert!(racing().scan(3, 4, &other).finds_valid_order());
    assert!(
        !racing()
            .scan(3, 10, &one)
            .scan(4, 11, &other)
            .finds_valid_order()
    );
}

#[test]
fn scans_must_reflect_earlier_swaps_and_appends() {
    let swap = Action::CompareAndSwap {
        expected: Some("1".into()),
        new: Some("2".into()),
    };
    let won = Outcome::Swapped {
        succeeded: true,
        previous: Some(Some("1".into())),
    };
    let history = || {
        HistoryBuilder::new()
            .puts(1, 2, &[("a", "1"), ("b", "1")])
            .completed(3, 4, &[("a", swap.clone(), won.clone())])
            .completed(5, 6, &[("b", Action::Append("+".into()), Outcome::Done)])
    };
    assert!(
        history()
            .scan(7, 8, &[("a", Some("2")), ("b", Some("1+"))])
            .finds_valid_order()
    );
    assert!(
        !history()
            .scan(7, 8, &[("a", Some("1")), ("b", Some("1+"))])
            .finds_valid_order()
    );
    // A retried append in a session must take effect only once.
    assert!(
        !history()
            .scan(7, 8, &[("a", Some("2")), ("b", Some("1++"))])
            .finds_valid_order()
    );
}

#[test]
fn multi_key_violation_report_omits_irrelevant_keys_and_reads() {
    let mut history = History::new();
    let done = |history: &mut History, actions: Vec<(&str, Action)>, seen: Vec<Option<&str>>| {
        let actions = actions
            .into_iter()
            .map(|(key, action)| (Bytes::copy_from_slice(key.as_bytes()), action))
            .collect::<Vec<_>>();
        let reads = actions[0].1 == Action::Get;
        let id = history.invoke_all(1, actions, 0);
        let outcomes = seen.into_iter().map(|value| {
            let value = value.map(|value| Bytes::copy_from_slice(value.as_bytes()));
            Some(if reads {
                Outcome::Value(value)
            } else {
                Outcome::Done
            })
        });
        history.complete_all(id, outcomes.collect(), 1);
    };
    for round in 0..20 {
        let value = Bytes::from(format!("v{round}"));
        let put = || Action::Put(value.clone());
        done(
            &mut history,
            vec![("a", put()), ("b", put()), ("c", put())],
            vec![None; 3],
        );
        let seen = String::from_utf8_lossy(&value).into_owned();
        done(
            &mut history,
            vec![("a", Action::Get), ("c", Action::Get)],
            vec![Some(&seen); 2],
        );
    }
    let batch = history.invoke_all(
        2,
        vec![
            ("a".into(), Action::Put("half".into())),
            ("b".into(), Action::Put("half".into())),
        ],
        0,
    );
    done(
        &mut history,
        vec![("a", Action::Get), ("b", Action::Get), ("c", Action::Get)],
        vec![Some("half"), Some("v19"), Some("v19")],
    );
    history.complete_all(batch, vec![Some(Outcome::Done); 2], 2);
    let Err(Fault::NotLinearizable(violation)) = check(&history) else {
        panic!("half a batch was not found");
    };
    assert_eq!(violation.keys, [Bytes::from("a"), Bytes::from("b")]);
    // The report holds three operations: the previous batch, the partially visible batch, and the
    // scan.
    assert_eq!(violation.operations.len(), 3, "{violation}");
    let shown = violation.to_string();
    for part in [
        "keys \"a\", \"b\" are not linearizable",
        "(\"a\" put \"half\", \"b\" put \"half\") -> not known",
        "not explained: client 1 (\"a\" get -> \"half\", \"b\" get -> \"v19\")",
    ] {
        assert!(shown.contains(part), "{part}:\n{shown}");
    }
}

#[test]
fn scan_does_not_constrain_keys_beyond_its_limit() {
    let mut history = History::new();
    let put = history.invoke(1, "c".into(), Action::Put("1".into()), 0);
    history.complete(put, Outcome::Done, 0);
    let reads = ["a", "b", "c"].map(|key| (Bytes::from(key), Action::Get));
    let scan = history.invoke_all(1, reads.to_vec(), 0);
    let absent = Some(Outcome::Value(None));
    history.complete_all(scan, vec![absent.clone(), absent, None], 0);
    let last = history.operations().last().expect("the scan");
    assert_eq!(last.touches.len(), 2);
    let checked = check(&history).expect("the scan did not cover c");
    assert_eq!((checked.keys, checked.components), (3, 2));
}
