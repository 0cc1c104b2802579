//! Checks every object, the chain of entries, and that each base follows from the previous one.

use std::collections::BTreeMap;
use std::path::Path;

use futures::{StreamExt, stream};
use strata_proto::stratapb::{ArchiveTotals, StoredPair};

use super::format::{Base, decode_page};
use super::replay::{READS_IN_FLIGHT, Target, pair_of};
use super::status::{View, note_damage};
use super::{Name, Problem, Repository, Status, Uncertain};
use crate::archive::count;
use crate::space::SpaceExt;
use crate::{Error, Progress, Result, Selection, Space, Stage, ranges};

impl Repository {
    /// Returns the status with all damage, and the number of bases that match their predecessors.
    ///
    /// # Errors
    /// The repository does not exist or cannot be read, or the scratch directory is full.
    pub async fn verify(&self, scratch: &Path, progress: &dyn Progress) -> Result<(Status, u64)> {
        let mut view = self.view().await?;
        progress.begin(Stage::Verifying, Some(view.listing.values().sum()));
        let damaged = self.check_objects(&view, progress).await?;
        view.damaged.extend(damaged);
        progress.begin(Stage::Comparing, None);
        let (bases, mut compared) = (&view.head.manifest.bases, 0);
        for (old, new) in bases.iter().zip(bases.iter().skip(1)) {
            if old.to_ts >= new.from_ts && old.last_number > new.number {
                let result = self.compare(old, new, scratch, progress).await;
                compared += u64::from(note_damage(result, &mut view.damaged)?.is_some());
            }
        }
        if !view.damaged.is_empty() {
            // A follower may have deleted expired objects meanwhile.
            let head = self.view().await?.head;
            view.damaged.retain(|name, _| !head.omits(*name));
            view.head
                .manifest
                .bases
                .retain(|base| !head.omits(Name::Part(base.number, 0)));
        }
        Ok((self.status_of(view).await?, compared))
    }

    async fn check_objects(
        &self,
        view: &View,
        progress: &dyn Progress,
    ) -> Result<BTreeMap<Name, Problem>> {
        let bases = &view.head.manifest.bases;
        let seed_of = |number| {
            bases
                .iter()
                .find(|base| base.number == number)
                .map(|base| base.entry_checksum)
        };
        let needed = view.listing.keys().filter_map(|&name| match name {
            Name::Entry(number) => bases
                .iter()
                .any(|base| view.head.log_of(base).contains(&number))
                .then_some((name, 0)),
            Name::Part(number, _) => Some((name, seed_of(number)?)),
            Name::Cursors => None,
        });
        let reads = stream::iter(needed).map(async |(name, seed)| {
            let (object, checksum) = self.read(name, seed).await?;
            object
                .pages
                .iter()
                .try_for_each(|frame| decode_page(name, frame).map(drop))?;
            progress.advance(view.listing[&name]);
            Ok((name, object.manifest.previous_checksum, checksum))
        });
        let mut reads = reads.buffered(READS_IN_FLIGHT);
        let (mut damaged, mut last) = (BTreeMap::new(), None);
        while let Some(result) = reads.next().await {
            if let Some((name @ Name::Entry(number), previous, checksum)) =
                note_damage(result, &mut damaged)?
            {
                let chained =
                    last.and_then(|(last, checksum)| (last == number - 1).then_some(checksum));
                if seed_of(number - 1)
                    .or(chained)
                    .is_some_and(|expected| expected != previous)
                {
                    damaged.insert(name, Problem::Unchained);
                } else {
                    last = Some((number, checksum));
                }
            }
        }
        Ok(damaged)
    }

    /// Compares the transactional keys of `new` with those of `old` plus the log, outside erasures.
    async fn compare(
        &self,
        old: &Base,
        new: &Base,
        scratch: &Path,
        progress: &dyn Progress,
    ) -> Result<()> {
        // Any erasure that has torn `new` is reported by the time it is usable.
        let target = Target {
            timestamp: new.timestamp,
            raw_ts: new.from_ts,
            last_number: u64::MAX,
        };
        let began_ts = self
            .read_entry(new.number)
            .await?
            .manifest
            .position
            .resolved_ts;
        let mut erased = Vec::new();
        let all = Selection::default();
        let replay = self.replay((old, target), &all, scratch, progress, |round| {
            erased.extend(
                round
                    .erasures
                    .into_iter()
                    .filter(|one| one.after_ts >= began_ts),
            );
        });
        let replayed = replay.await?;
        let erased = [Space::TxnV1, Space::TxnV2].map(|space| Uncertain::ranges(&erased, space));
        let add = |totals: &mut [ArchiveTotals; 2], space: Space, pair: StoredPair| {
            if let Some(erased) = erased.get(space as usize)
                && !ranges::contains(erased, &space.compared(&pair.key))
            {
                count(&mut totals[space as usize], &pair);
            }
            Ok(())
        };
        let [mut expected, mut found] = [[ArchiveTotals::default(); 2]; 2];
        replayed
            .merge(self, progress, |space, pair| {
                add(&mut expected, space, pair)
            })
            .await?;
        let visit = async |change| {
            pair_of(change).map_or(Ok(()), |(space, pair)| add(&mut found, space, pair))
        };
        self.read_base(new, progress, visit).await?;
        if expected != found {
            return Err(Error::Damaged(
                Name::Part(new.number, 0),
                Problem::Inconsistent,
            ));
        }
        Ok(())
    }
}
