//! Checks that no acknowledged write is lost.
//!
//! This simple check complements the linearizability check by naming the missing write directly. It
//! uses the final value of each key, read after all clients have finished:
//! * If all writes were appends, the value contains every acknowledged append.
//! * If no write was an append, the final value must come from a write that may have been the last.
//!   A write cannot have been the last if an acknowledged write began after it returned.
//!
//! The check is weaker than linearizability, so it accepts every linearizable history.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::checks::violation::Violation;
use strata_checker::history::{Action, History, Operation, Outcome};

/// Checks the final value of each key.
#[must_use]
pub fn check_acknowledged(
    history: &History,
    values: &BTreeMap<Bytes, Option<Bytes>>,
) -> Vec<Violation> {
    let by_key = history.by_key();
    values
        .iter()
        .filter_map(|(key, value)| {
            let operations = by_key.get(key)?;
            let detail = missing(operations, value.as_ref())?;
            Some(Violation::AcknowledgedWriteLost {
                key: key.clone(),
                detail,
            })
        })
        .collect()
}

fn missing(operations: &[Operation], value: Option<&Bytes>) -> Option<String> {
    let appends_only = operations
        .iter()
        .all(|o| matches!(o.first().action, Action::Append(_) | Action::Get));
    if appends_only {
        return missing_piece(operations, value);
    }
    let mixed = operations
        .iter()
        .any(|o| matches!(o.first().action, Action::Append(_)));
    if mixed {
        // The result of an append depends on the previous value, so only the linearizability search
        // can check it.
        return None;
    }
    missing_value(operations, value)
}

fn missing_piece(operations: &[Operation], value: Option<&Bytes>) -> Option<String> {
    let held: &[u8] = value.map_or(&[], |value| value);
    let lost = operations
        .iter()
        .find(|operation| match &operation.first().action {
            Action::Append(piece) if operation.returned.is_some() => !held
                .windows(piece.len().max(1))
                .any(|window| window == &piece[..]),
            _ => false,
        })?;
    Some(format!(
        "{lost}; the value has {} bytes without it",
        held.len()
    ))
}

fn missing_value(operations: &[Operation], value: Option<&Bytes>) -> Option<String> {
    let last_begun = operations
        .iter()
        .filter(|operation| operation.returned.is_some() && written_value(operation).is_some())
        .max_by_key(|operation| operation.invoked)?;
    let explained = operations.iter().any(|operation| {
        let returned_at = operation.returned.unwrap_or(u64::MAX);
        written_value(operation) == Some(value) && returned_at >= last_begun.invoked
    });
    (!explained).then(|| {
        format!(
            "{last_begun}; the value is {value:?}, which neither this write nor a later one wrote"
        )
    })
}

/// Returns the value that an operation wrote or may have written. Returns `Some(None)` for a
/// deletion, and `None` for a get, an append or a failed compare-and-swap.
fn written_value(operation: &Operation) -> Option<Option<&Bytes>> {
    match &operation.first().action {
        Action::Get | Action::Append(_) => None,
        Action::Put(value) => Some(Some(value)),
        Action::Delete => Some(None),
        Action::CompareAndSwap { new, .. } => match &operation.first().outcome {
            Some(Outcome::Swapped {
                succeeded: false, ..
            }) => None,
            _ => Some(new.as_ref()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(history: &History, value: Option<&'static str>) -> usize {
        let values = BTreeMap::from([(Bytes::from("k"), value.map(Bytes::from))]);
        check_acknowledged(history, &values).len()
    }

    fn record(history: &mut History, action: Action) {
        let id = history.invoke(1, "k".into(), action, 0);
        history.complete(id, Outcome::Done, 0);
    }

    #[test]
    fn lost_appends_and_puts_are_detected() {
        let mut appended = History::new();
        record(&mut appended, Action::Append("a;".into()));
        record(&mut appended, Action::Append("b;".into()));
        assert_eq!(run(&appended, Some("a;b;")), 0);
        assert_eq!(run(&appended, Some("a;")), 1);
        assert_eq!(run(&appended, None), 1);

        let mut written = History::new();
        record(&mut written, Action::Put("a".into()));
        record(&mut written, Action::Put("b".into()));
        assert_eq!(run(&written, Some("b")), 0);
        assert_eq!(run(&written, Some("a")), 1);
        assert_eq!(run(&written, None), 1);
    }

    #[test]
    fn write_with_unknown_outcome_may_or_may_not_take_effect() {
        let mut history = History::new();
        history.invoke(1, "k".into(), Action::Put("late".into()), 0);
        record(&mut history, Action::Put("a".into()));
        assert_eq!(run(&history, Some("late")), 0);
        assert_eq!(run(&history, Some("a")), 0);
        record(&mut history, Action::Delete);
        assert_eq!(run(&history, None), 0);
        assert_eq!(run(&history, Some("a")), 1);
    }
}
