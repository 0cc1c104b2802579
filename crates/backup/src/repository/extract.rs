//! Writes the archive of one time to a temporary file, which the ordinary restore then reads. So every
//! object is checked before the cluster changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Seek;
use std::path::Path;
use std::time::Duration;

use prost::Message;
use strata_client::internal::moment::{LOCAL_CLOCK, Moment, convert_date};
use strata_client::{RawClient, Timestamp};
use strata_keys::range_contains;
use strata_proto::stratapb::ArchiveHeader;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::format::Base;
use super::history::History;
use super::replay::Target;
use super::status::{View, intervals, note_damage};
use super::{Name, Problem, Repository, Uncertain, between, date, first_date, millis};
use crate::archive::{ArchiveError, Writer};
use crate::cluster::Cluster;
use crate::policy::is_live;
use crate::restore::{
    command_hash, id_of, incomplete_restores, is_being_restored, keyspace_of, target_id,
};
use crate::space::{Scope, SpaceExt};
use crate::{Error, Progress, Result, Selection, Space, Stage, Time};

/// Raw keys that precede the requested time by more than this cause a warning, and are not overwritten.
const RAW_AGE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of entries that are searched for a round in which some keys were not delayed.
const DELAYED_ENTRIES_MAX: usize = 64;

/// Which archive to extract from a repository.
pub struct ExtractOptions<'a> {
    /// The keys to extract.
    pub selection: &'a Selection,
    /// See [`RestoreOptions::new_name`](crate::RestoreOptions::new_name).
    pub new_name: Option<&'a str>,
    /// Accept a time at which an erasure makes some of the keys uncertain.
    pub allow_erased: bool,
    /// Whether the archive is for an overwrite.
    pub overwrites: bool,
    /// The directory for the archive and the sorted changes.
    pub scratch: &'a Path,
    /// Receives progress reports and warnings.
    pub progress: &'a dyn Progress,
}

/// An archive from a repository.
pub struct Extracted {
    /// The temporary file.
    pub file: File,
    /// The keys that an erasure makes uncertain.
    pub uncertain: Vec<Uncertain>,
    /// Whether an overwrite leaves raw keys unchanged, because their round is too old.
    pub spares_raw: bool,
    /// See [`RestoreOptions::command_hash`](crate::RestoreOptions::command_hash).
    pub command_hash: u64,
    header: ArchiveHeader,
}

/// Converts an entry's number to the high half of an archive ID, and back. A restore of the latest
/// time finds that half in its marker, and so resumes with the same entry although the log has grown.
fn masked(view: &View, number: u64) -> u64 {
    number ^ (view.head.manifest.identity.id >> 32)
}

impl Repository {
    /// Refuses a target that has data, before an extraction that may take hours. The restore makes
    /// the complete check.
    ///
    /// # Errors
    /// The target has selected keys and no restore to resume, or it or the repository is unreachable.
    pub async fn check_target(&self, client: &RawClient, selection: &Selection) -> Result<()> {
        let cluster = Cluster::new(client);

        let mut header = self.view().await?.head.manifest.identity;
        // Only a replay yields the archive's keyspaces, but the target's must have the same IDs.
        header.keyspaces = cluster.policy().await?.keyspaces;
        header.keyspaces.retain(is_live);
        let Ok(part) = crate::narrow(&header, selection) else {
            return Ok(());
        };
        if is_being_restored(&cluster, Scope::of(&part)).await? {
            return Ok(());
        }
        cluster.check_empty(Scope::of(&part)).await
    }

    /// Returns an archive of the given time, or else of the latest, to restore through `client`.
    /// The repetition of an interrupted command gets the same time.
    ///
    /// # Errors
    /// The time is not restorable, an object is damaged, or the scratch directory is full.
    pub async fn extract(
        &self,
        client: &RawClient,
        at: Option<Moment>,
        options: &ExtractOptions<'_>,
    ) -> Result<Extracted> {
        let (cluster, view) = (Cluster::new(client), self.view().await?);
        let hash = command_hash(
            view.head.manifest.identity.id,
            options.selection,
            at.map(Moment::literal),
        );
        // A restore into another keyspace must not lend its time to this one.
        let hash = options
            .new_name
            .map_or(hash, |name| xxh3_64_with_seed(name.as_bytes(), hash));
        let (now, restores) = (
            cluster.txn.timestamp().await?,
            incomplete_restores(&cluster).await?,
        );
        // An interrupted restore with `--as` is resumed only in the same keyspace. That may have
        // been deleted since, so that its name now belongs to another ID, and the ID is therefore
        // compared too.
        let new_id = match options.new_name {
            Some(name) => target_id(name, &cluster.policy().await?).filter(|id| *id != 0),
            None => None,
        };
        let own = restores.iter().find(|known| {
            known.command_hash == hash && (new_id.is_none() || keyspace_of(known) == new_id)
        });
        let manifest = &view.head.manifest;
        let is_source = manifest.identity.cluster_id == client.scheduler().cluster_id();
        let time = match (at, own) {
            (None, _) => None,
            (_, Some(own)) => Some(Time::At(own.timestamp)),
            (Some(at), _) if is_source => Some(at.convert_past(&cluster.txn, LOCAL_CLOCK).await?),
            (Some(Moment::Date(ms)), _) => Some(convert_date(&manifest.clock, ms, 0)?),
            (Some(at), _) => Some(at.literal()),
        };
        let timestamp = time.map(|time| time.resolve(now).version());
        let marker_id = own
            .or(restores.iter().find(|known| known.ranges.is_empty()))
            .map(id_of);
        let literal = match at {
            Some(date @ Moment::Date(_)) if own.is_none() => {
                Some(date.literal().resolve(now).version())
            }
            _ => None,
        };
        let mut extracted = self
            .extract_from(view, (timestamp, literal), marker_id, options)
            .await?;
        extracted.command_hash = hash;
        let with_raw = Scope {
            without_raw: false,
            ..Scope::of(&extracted.header)
        };
        for space in [Space::RawV1, Space::RawV2] {
            extracted.spares_raw |=
                extracted.header.without_raw && cluster.has_data((space, with_raw), now).await?;
        }
        let timestamp = extracted.header.timestamp;
        if let Some(note) = at.and_then(|at| at.shift_note(Time::At(timestamp))) {
            options.progress.note(&note);
        }
        if own.is_some() {
            options.progress.note(&format!(
                "resuming the incomplete restore of {}",
                date(timestamp)
            ));
        } else if matches!(at, Some(Moment::Time(Time::Ago(_))))
            && marker_id.is_none()
            && !is_being_restored(&cluster, with_raw).await?
        {
            options.progress.note(&format!(
                "the time is {}: to repeat or resume this restore, use --at {timestamp}",
                date(timestamp)
            ));
        }
        Ok(extracted)
    }

    /// Extracts the time `at`. If the user has named a date, `at` is its conversion to the
    /// cluster's time, and `literal` is the timestamp that the date would be without conversion.
    pub(super) async fn extract_from(
        &self,
        mut view: View,
        (mut at, literal): (Option<u64>, Option<u64>),
        marker_id: Option<u64>,
        options: &ExtractOptions<'_>,
    ) -> Result<Extracted> {
        // Bases that end with the same entry share a feed. A fork or a gap begins another.
        for bases in view
            .head
            .manifest
            .bases
            .chunk_by_mut(|one, next| one.last_number == next.last_number)
            .rev()
        {
            self.pass_other_locks(bases, options).await?;
            if bases[0].is_usable() && at.is_none_or(|at| at >= bases[0].from_ts) {
                break;
            }
        }
        // `backup status` prints the ends of each restorable interval as unconverted dates. If the
        // user pastes one, its conversion can fall just outside the interval, so it is taken to
        // mean that end. Any other date outside is refused, because restoring the end instead would
        // include writes that the user wants to exclude.
        let times = intervals(&view.head.manifest.bases);
        if let (Some(converted), Some(literal)) = (at, literal)
            && !times.iter().any(|times| times.contains(&converted))
        {
            let mut ends = times
                .iter()
                .flat_map(|times| [*times.end(), *times.start()]);
            let is_printed =
                |end: &u64| Timestamp::from_version(end.abs_diff(literal)).physical <= 1;
            at = ends.find(is_printed).or(at);
        }
        let target = match at {
            Some(timestamp) => Target {
                timestamp,
                raw_ts: timestamp,
                last_number: u64::MAX,
            },
            None => self.latest(&view, marker_id, options.selection).await?,
        };
        let covers = |base: &&Base| (base.from_ts..=base.to_ts).contains(&target.timestamp);
        let mut damage: Option<Error> = None;
        for base in view.head.manifest.bases.iter().rev().filter(covers) {
            match self.write_archive(&view, (base, target), options).await {
                // An older base does not need this object, but it needs all entries that this one does.
                Err(error @ Error::Damaged(Name::Part(..), _)) => damage = damage.or(Some(error)),
                Err(Error::Archive(ArchiveError::Write(error))) => {
                    return Err(Error::Scratch(error));
                }
                Err(error) => return Err(error),
                Ok(extracted) => {
                    if let Some(Error::Damaged(name, problem)) = damage {
                        options.progress.warn(&format!(
                            "object {name} {problem}, so an older base is used"
                        ));
                    }
                    return Ok(extracted);
                }
            }
        }
        if target.timestamp > view.head.manifest.position.resolved_ts {
            check_tail(&view)?;
        }
        Err(damage.unwrap_or_else(|| not_restorable(&view, target.timestamp)))
    }

    /// Extends the restorable times for keys that no old lock delays, and otherwise warns of the lock.
    async fn pass_other_locks(
        &self,
        bases: &mut [Base],
        options: &ExtractOptions<'_>,
    ) -> Result<()> {
        let Some(last) = bases.last().copied() else {
            return Ok(());
        };
        // The keys may have had a brief delay of their own in the last rounds.
        let (mut best, mut is_delayed) = ((last.to_ts, last.last_number), false);
        for number in (last.number + 1..=last.last_number)
            .rev()
            .take(DELAYED_ENTRIES_MAX)
        {
            let entry = note_damage(self.read_entry(number).await, &mut BTreeMap::new())?;
            let Some(manifest) = entry
                .map(|entry| entry.manifest)
                .filter(|manifest| manifest.round.is_some())
            else {
                continue;
            };
            best = best.max((manifest.resolved_for(options.selection), number));
            if best.0 > last.to_ts || manifest.round.is_some_and(|round| round.delay.is_none()) {
                break;
            }
            is_delayed = true;
        }
        let resolved_ts = best.0;
        if is_delayed {
            options.progress.warn(&format!("an old lock among these keys leaves them restorable only up to {}: other keyspaces and prefixes can be restored to a later time", date(resolved_ts)));
        }
        for base in bases {
            (base.to_ts, base.last_number) = best;
        }
        Ok(())
    }

    async fn latest(
        &self,
        view: &View,
        marker_id: Option<u64>,
        selection: &Selection,
    ) -> Result<Target> {
        let bases = &view.head.manifest.bases;
        let is_retained = |number: &u64| {
            bases
                .iter()
                .any(|base| (base.number..=base.last_number).contains(number))
        };
        let (timestamp, last_number) = match marker_id
            .map(|id| masked(view, id >> 32))
            .filter(is_retained)
        {
            Some(number) => (
                self.read_entry(number)
                    .await?
                    .manifest
                    .resolved_for(selection),
                number,
            ),
            None => {
                check_tail(view)?;
                let base = bases
                    .iter()
                    .rfind(|base| base.is_usable())
                    .ok_or_else(|| not_restorable(view, 0))?;
                (base.to_ts, base.last_number)
            }
        };
        Ok(Target {
            timestamp,
            raw_ts: u64::MAX,
            last_number,
        })
    }

    async fn write_archive(
        &self,
        view: &View,
        (base, target): (&Base, Target),
        options: &ExtractOptions<'_>,
    ) -> Result<Extracted> {
        let (progress, mut history) = (options.progress, History::default());
        progress.begin(Stage::Reading, None);
        let on_round = |round| history.add(round, target);
        let replayed = self
            .replay(
                (base, target),
                options.selection,
                options.scratch,
                progress,
                on_round,
            )
            .await?;
        let unlisted = Error::Damaged(Name::Entry(view.head.number), Problem::Unchained);
        let policy = history.take_policy(&replayed.written_keyspaces);
        let mut header = crate::narrow(&policy.ok_or(unlisted)?, options.selection)?;
        header.cluster_id = view.head.manifest.identity.cluster_id;
        (header.timestamp, header.created_ms) = (target.timestamp, millis(target.timestamp));
        let raw_ts = history.ended_ts;
        let (uncertain, exact_ts) = history.into_uncertain(&header);
        if !uncertain.is_empty() {
            report_erasure(view, target, exact_ts, options)?;
        }
        if between(raw_ts, target.timestamp) > RAW_AGE_MAX {
            // An overwrite would undo good writes from long before the requested time.
            header.without_raw = options.overwrites;
            let effect = if options.overwrites {
                "stay unchanged"
            } else {
                "are as they were then"
            };
            progress.warn(&format!(
                "the last round before that time ended at {} (--at {raw_ts}), so raw keys {effect}",
                date(raw_ts)
            ));
        }
        // The same request yields the same ID and blocks, so that its restore can be resumed.
        header.id = xxh3_64_with_seed(&header.encode_to_vec(), base.entry_checksum);
        if target.raw_ts == u64::MAX {
            header.id = (masked(view, target.last_number) << 32) | (header.id >> 32);
        }

        let ranges = Space::ALL.map(|space| {
            space.range(Scope {
                without_raw: false,
                ..Scope::of(&header)
            })
        });
        let deleted =
            BTreeSet::from_iter(header.deleted_keyspaces.iter().map(|keyspace| keyspace.id));
        let mut file = tempfile::tempfile_in(options.scratch).map_err(Error::Scratch)?;
        let (mut writer, mut spares_raw) = (Writer::new(&file, header.clone())?, false);
        let merge = replayed.merge(self, progress, |space, pair| {
            if let Some((start, end)) = &ranges[space as usize]
                && range_contains(start, end, &pair.key)
                && space
                    .keyspace_id(&pair.key)
                    .is_none_or(|id| !deleted.contains(&id))
            {
                if header.without_raw && space >= Space::RawV1 {
                    spares_raw = true;
                } else {
                    writer.push(space, &pair)?;
                }
            }
            Ok(())
        });
        merge.await?;
        writer.finish()?;
        file.rewind().map_err(Error::Scratch)?;
        Ok(Extracted {
            file,
            uncertain,
            spares_raw,
            command_hash: 0,
            header,
        })
    }
}

/// Fails if the newest entries are damaged, so that an earlier time never passes for the latest.
fn check_tail(view: &View) -> Result<()> {
    let name = Name::Entry(view.head.number + 1);
    view.damaged
        .get(&name)
        .map_or(Ok(()), |problem| Err(Error::Damaged(name, *problem)))
}

fn not_restorable(view: &View, timestamp: u64) -> Error {
    let times = Vec::from_iter(
        intervals(&view.head.manifest.bases)
            .into_iter()
            .map(|interval| {
                let (from, to) = interval.into_inner();
                format!(
                    "from {} to {} (timestamps {from} to {to})",
                    first_date(from),
                    date(to)
                )
            }),
    );
    Error::Time(if times.is_empty() {
        "no time is restorable yet, because the first base is incomplete: see `strata backup status`".into()
    } else {
        format!(
            "{} is not restorable: choose a time {}",
            date(timestamp),
            times.join(", or ")
        )
    })
}

/// Refuses a time with uncertain keys, or warns about it.
fn report_erasure(
    view: &View,
    target: Target,
    exact_ts: u64,
    options: &ExtractOptions<'_>,
) -> Result<()> {
    let mut reason = format!(
        "a range or keyspace was deleted around {}, so its keys may be incomplete",
        date(target.timestamp)
    );
    if intervals(&view.head.manifest.bases)
        .iter()
        .any(|times| times.contains(&exact_ts))
    {
        reason += &format!(
            "; the last exact time before that is {} (--at {exact_ts})",
            date(exact_ts)
        );
    }
    if target.raw_ts != u64::MAX && !options.allow_erased {
        return Err(Error::Time(format!(
            "{reason}: choose another time, or add --allow-erased"
        )));
    }
    options.progress.warn(&reason);
    Ok(())
}
