//! Checks that counters are exact: each acknowledged add counts once, one with an unknown outcome
//! counts at most once, and a refused one never counts.
//!
//! Clients add only positive amounts to a counter, and never write it otherwise. The returned sums
//! therefore show in which order the adds took effect:
//! * That order must agree with real time.
//! * The gap between two adds must consist of adds with an unknown outcome that had begun by then.
//!
//! Each amount that a workload adds is [`UNIT`] plus a small random *tag*. A gap between two sums
//! therefore shows how many adds it contains, and if it contains one, the tag shows which.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::checks::violation::Violation;

/// Each amount that a client adds to a counter is this number plus a small random tag. It is far
/// more than all tags of a run together, so dividing a counter's value by it gives the number of
/// adds.
pub(crate) const UNIT: i64 = 1 << 40;
/// Each amount that a client adds to a counter includes a random tag, by which the checker
/// recognizes that add. Tags are below this number.
pub(crate) const TAGS: i64 = 1 << 16;

/// All adds of a run that may have taken effect, in the order in which they were invoked.
#[derive(Debug, Default)]
pub struct Sums {
    adds: BTreeMap<u64, Add>,
    /// The keys of all adds, also of those that were refused.
    pub(crate) keys: BTreeSet<Bytes>,
    last_position: u64,
}

#[derive(Debug)]
struct Add {
    key: Bytes,
    amount: i64,
    /// The sum that the add returned, and the position of that response in the order of all
    /// invocations and responses.
    response: Option<(i64, u64)>,
}

impl Sums {
    /// Records an add before its request is sent, and returns its ID.
    pub(crate) fn invoke(&mut self, key: Bytes, amount: i64) -> u64 {
        self.last_position += 1;
        self.keys.insert(key.clone());
        let add = Add {
            key,
            amount,
            response: None,
        };
        self.adds.insert(self.last_position, add);
        self.last_position
    }

    pub(crate) fn complete(&mut self, id: u64, sum: i64) {
        self.last_position += 1;
        let add = self.adds.get_mut(&id).expect("an add in progress");
        add.response = Some((sum, self.last_position));
    }

    /// Removes an add that will never take effect.
    pub(crate) fn retract(&mut self, id: u64) {
        self.adds.remove(&id);
    }

    /// Returns the number of acknowledged adds.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.adds
            .values()
            .filter(|add| add.response.is_some())
            .count()
    }

    /// Checks a counter, whose `value` was read after all clients had finished.
    pub(crate) fn check(&self, key: &Bytes, value: Option<&Bytes>) -> Option<Violation> {
        let detail = self.error(key, value).err()?;
        let key = key.clone();
        Some(Violation::WrongSum { key, detail })
    }

    fn error(&self, key: &Bytes, value: Option<&Bytes>) -> Result<(), String> {
        let last = value.map_or(Ok(0), |value| String::from_utf8_lossy(value).parse());
        let last = last.map_err(|_| format!("its value is {value:?}"))?;
        let (mut acknowledged, mut unknown) = (Vec::new(), Vec::new());
        for (&invoked, add) in self.adds.iter().filter(|(_, add)| add.key == key) {
            match add.response {
                Some((sum, returned)) => acknowledged.push((sum, add.amount, invoked, returned)),
                None => unknown.push((invoked, add.amount)),
            }
        }
        acknowledged.sort_unstable();
        acknowledged.push((last, 0, u64::MAX, u64::MAX));

        let (mut before, mut latest_invoked, mut counted) = (0, 0, 0);
        for (sum, amount, invoked, returned) in acknowledged {
            if returned < latest_invoked {
                return Err(format!(
                    "{sum} was returned before the add of a lower sum began"
                ));
            }
            let gap = sum - amount - before;
            let begun = unknown
                .iter()
                .take_while(|(invoked, _)| *invoked < returned);
            counted += gap / UNIT;
            let is_explained = match gap / UNIT {
                ..=0 => gap == 0,
                1 => begun.clone().any(|(_, amount)| *amount == gap),
                _ => true,
            };
            if !is_explained || counted > begun.count() as i64 {
                return Err(format!("{before} plus {amount} became {sum}"));
            }
            (before, latest_invoked) = (sum, latest_invoked.max(invoked));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a sequence of adds that do not overlap in time. Each is given as its tag, and the sum
    /// that it returned, if any.
    fn is_exact(adds: &[(i64, Option<i64>)], last: i64) -> bool {
        let (mut sums, key) = (Sums::default(), Bytes::from("k"));
        for &(tag, sum) in adds {
            let id = sums.invoke(key.clone(), UNIT + tag);
            if let Some(sum) = sum {
                sums.complete(id, sum);
            }
        }
        sums.check(&key, Some(&last.to_string().into())).is_none()
    }

    #[test]
    fn lost_repeated_and_reordered_adds_are_detected() {
        let (a, b) = (UNIT + 1, UNIT + 2);
        assert!(is_exact(&[(1, Some(a)), (2, Some(a + b))], a + b));
        assert!(!is_exact(&[(1, Some(a)), (2, Some(b))], b));
        assert!(!is_exact(&[(1, Some(a)), (2, Some(a + b))], a));
        assert!(!is_exact(&[(1, Some(a)), (2, Some(a + b))], a + b + b));
        assert!(!is_exact(&[(1, Some(a + b)), (2, Some(b))], a + b));
    }

    #[test]
    fn add_with_an_unknown_outcome_counts_at_most_once_and_only_after_it_began() {
        let (a, b) = (UNIT + 1, UNIT + 2);
        assert!(is_exact(&[(1, None), (2, Some(b))], b));
        assert!(is_exact(&[(1, None), (2, Some(b))], b + a));
        assert!(is_exact(&[(1, None), (2, Some(a + b))], a + b));
        assert!(!is_exact(&[(1, None), (2, Some(a + b))], a + b + a));
        assert!(!is_exact(&[(1, None), (2, Some(b + b))], b + b));
        assert!(!is_exact(&[(2, Some(a + b)), (1, None)], a + b));
    }
}
