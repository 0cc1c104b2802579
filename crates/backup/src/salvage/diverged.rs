//! Finds the directories that have run in different copies of a cluster.
//!
//! A store numbers the steps of its runs consecutively (`control/src/membership/witness.rs`). If two
//! runs have both worked through the same step, its directory was copied, and both copies were used.
//! A directory that is merely older lacks steps, but has no others in their place.

use strata_proto::stratapb::{RunRecord, StoreRun};

/// What one directory knows about the runs of all stores.
pub(super) struct Runs {
    pub store_id: u64,
    pub record: RunRecord,
}

impl Runs {
    /// Returns the known runs in which a store has worked with others.
    fn of(&self, store_id: u64) -> Vec<StoreRun> {
        let RunRecord {
            runs,
            lineages,
            witnessed,
            ..
        } = &self.record;
        let own = runs.iter().filter(|_| store_id == self.store_id);
        let earlier = lineages
            .get(&store_id)
            .into_iter()
            .flat_map(|lineage| &lineage.runs);
        let latest = witnessed.get(&store_id).and_then(|seen| seen.run.as_ref());
        own.chain(earlier)
            .chain(latest)
            .filter(|run| run.last_step > run.first_step)
            .copied()
            .collect()
    }

    fn has_diverged_from(&self, other: &Runs) -> bool {
        let conflict = |one: &StoreRun, two: &StoreRun| {
            one.boot != two.boot
                && one.first_step <= two.last_step
                && two.first_step <= one.last_step
        };
        let mut stores = vec![self.store_id, other.store_id];
        // Stores that have met may disagree about a third one merely because it was reverted.
        if !self.record.witnessed.contains_key(&other.store_id)
            || !other.record.witnessed.contains_key(&self.store_id)
        {
            stores.extend(self.record.witnessed.keys());
        }
        stores.into_iter().any(|id| {
            let theirs = other.of(id);
            self.of(id)
                .iter()
                .any(|one| theirs.iter().any(|two| conflict(one, two)))
        })
    }
}

/// Divides directories into groups without a divergence, and returns their positions.
pub(super) fn groups(all: &[Runs]) -> Vec<Vec<usize>> {
    let mut groups = Vec::<Vec<usize>>::new();
    for (position, runs) in all.iter().enumerate() {
        let fits = |group: &&mut Vec<usize>| {
            !group
                .iter()
                .any(|other| runs.has_diverged_from(&all[*other]))
        };
        match groups.iter_mut().find(fits) {
            Some(group) => group.push(position),
            None => groups.push(vec![position]),
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::Lineage;

    use super::*;

    /// Returns a directory that knows these runs of store 1, as boot number, first and last step.
    fn knowing(store_id: u64, runs: &[(u64, u64, u64)]) -> Runs {
        let runs = runs.iter().map(|&(boot, first_step, last_step)| StoreRun {
            boot,
            first_step,
            last_step,
        });
        let (mut runs, mut record) = (Vec::from_iter(runs), RunRecord::default());
        if store_id == 1 {
            record.runs = runs;
        } else {
            record.witnessed.entry(1).or_default().run = runs.pop();
            record.lineages.insert(1, Lineage { runs });
        }
        Runs { store_id, record }
    }

    #[test]
    fn only_copies_that_have_both_worked_have_diverged() {
        for (store_id, runs, count) in [
            (1, &[(7, 1, 5)][..], 1),
            (1, &[(7, 1, 9), (3, 10, 10)], 1),
            (1, &[(7, 1, 9), (8, 10, 20), (9, 21, 40), (3, 41, 50)], 1),
            (1, &[(7, 1, 9), (3, 10, 11)], 2),
            (4, &[(7, 1, 9), (3, 10, 11)], 2),
        ] {
            let witness = knowing(2, &[(7, 1, 9), (8, 10, 20), (9, 21, 30)]);
            assert_eq!(
                groups(&[witness, knowing(store_id, runs)]).len(),
                count,
                "{runs:?}"
            );
        }
    }
}
