//! A union of key ranges. Keys are encoded like region boundaries, and an empty end is unbounded.

use std::collections::BTreeMap;

use bytes::Bytes;
use strata_keys::{ends_before, is_before};
use strata_proto::kvrpcpb::KeyRange;

/// Ranges that neither overlap nor touch, as a map from start key to end key.
#[derive(Debug, Default)]
pub(crate) struct Coverage(BTreeMap<Bytes, Bytes>);

fn reaches(end: &Bytes, key: &Bytes) -> bool {
    end.is_empty() || end >= key
}

impl Coverage {
    pub(crate) fn add(&mut self, mut start: Bytes, mut end: Bytes) {
        if !is_before(&start, &end) {
            return;
        }
        loop {
            let last = match end.is_empty() {
                true => self.0.last_key_value(),
                false => self.0.range(..=end.clone()).next_back(),
            };
            let Some((from, to)) = last
                .filter(|(_, to)| reaches(to, &start))
                .map(|(from, to)| (from.clone(), to.clone()))
            else {
                break;
            };
            self.0.remove(&from);
            start = start.min(from);
            if !end.is_empty() && reaches(&to, &end) {
                end = to;
            }
        }
        let before = self.0.range::<Bytes, _>(..&start).next_back();
        let after = self.0.range::<Bytes, _>(&start..).next();
        assert!(
            before.is_none_or(|(_, to)| !reaches(to, &start))
                && after.is_none_or(|(from, _)| !reaches(&end, from)),
            "{start:?}..{end:?} touches {before:?} or {after:?}"
        );
        self.0.insert(start, end);
    }

    pub(crate) fn covers(&self, start: &Bytes, end: &Bytes) -> bool {
        let around = self.0.range(..=start.clone()).next_back();
        around.is_some_and(|(_, to)| !ends_before(to, end))
    }

    /// Returns the first key that is not covered.
    pub(crate) fn first_gap(&self) -> Option<Bytes> {
        match self.0.get(&Bytes::new()) {
            None => Some(Bytes::new()),
            Some(end) => (!end.is_empty()).then(|| end.clone()),
        }
    }

    pub(crate) fn ranges(&self) -> Vec<KeyRange> {
        self.0
            .iter()
            .map(|(start, end)| KeyRange {
                start_key: start.clone(),
                end_key: end.clone(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CELLS: usize = 8;

    /// Returns the key of boundary `n`. Cell `n` of the model holds the keys from boundary `n` to
    /// boundary `n + 1`.
    fn boundary(n: usize) -> Bytes {
        match n {
            0 | CELLS => Bytes::new(),
            _ => vec![n as u8].into(),
        }
    }

    #[test]
    fn coverage_agrees_with_a_bitmap_model() {
        let ranges: Vec<_> = (0..CELLS)
            .flat_map(|start| (1..=CELLS).map(move |end| (start, end)))
            .collect();
        strata_mutator::run("coverage", 500, |random| {
            let (mut coverage, mut cells) = (Coverage::default(), [false; CELLS]);
            for _ in 0..8 {
                let (start, end) = *random.pick(&ranges);
                coverage.add(boundary(start), boundary(end));
                (start..end).for_each(|cell| cells[cell] = true);
                for (start, end) in ranges.iter().copied().filter(|(start, end)| start < end) {
                    assert_eq!(
                        coverage.covers(&boundary(start), &boundary(end)),
                        !cells[start..end].contains(&false),
                        "{coverage:?}"
                    );
                }
                assert_eq!(
                    coverage.first_gap(),
                    cells.iter().position(|cell| !cell).map(boundary)
                );
                let runs = cells.split(|cell| !cell).filter(|run| !run.is_empty());
                assert_eq!(coverage.ranges().len(), runs.count());
            }
        });
    }
}
