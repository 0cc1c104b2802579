//! The names and the stored format of a repository's objects. `docs/formats.md` has their layout.

use bytes::Bytes;
use prost::Message;
use strata_proto::kvrpcpb::KeyRange;
use strata_proto::stratapb::{
    ArchiveHeader, ClockReading, FeedCursor, FeedDelay, FeedPage, FeedPosition, FeedRange,
    HistoryMark,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::name::{NUMBER_LIMIT, Name, Problem};
use crate::archive::ArchiveError;
use crate::{Error, Result, Space, policy};

const MAGIC: &[u8; 8] = b"STRATARP";
const VERSION: u32 = 1;
/// The size of an object without its message.
pub(super) const FRAME_BYTES: u64 = 20;
/// Small pages are joined up to this size, so that they compress well.
const PAGE_BYTES: usize = 256 << 10;
/// Maximum size of an object, and of a page before compression. It is twice the largest value.
pub(super) const BYTES_MAX: u64 = 512 << 20;

/// The content of any object.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Object {
    /// Empty, except in a log entry.
    #[prost(message, required, tag = "1")]
    pub manifest: Manifest,
    /// Each is a `FeedPage` in one Zstandard frame. A base has only puts, in archive order.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub pages: Vec<Bytes>,
    #[prost(message, optional, tag = "3")]
    pub hint: Option<Hint>,
}

/// The state of the repository as of one log entry. The newest suffices for a status or a restart.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Manifest {
    /// The repository's `id`, the `cluster_id`, and the scope: `prefix`, and the only keyspace, if any.
    #[prost(message, required, tag = "1")]
    pub identity: ArchiveHeader,
    /// A random number, so that the entries of two followers always differ.
    #[prost(fixed64, tag = "2")]
    pub run_id: u64,
    #[prost(fixed64, tag = "3")]
    pub previous_checksum: u64,
    /// The position after the last round, without cursors. It is empty before a feed begins.
    #[prost(message, required, tag = "4")]
    pub position: FeedPosition,
    /// The highest commit timestamp in the log.
    #[prost(uint64, tag = "5")]
    pub highest_ts: u64,
    /// Oldest first.
    #[prost(message, repeated, tag = "6")]
    pub bases: Vec<Base>,
    /// Entries with a lower number have expired.
    #[prost(uint64, tag = "7")]
    pub first_number: u64,
    /// The cost of replaying the entries since the last base.
    #[prost(uint64, tag = "8")]
    pub replay_bytes: u64,
    /// A summary of the latest erasures, only for display.
    #[prost(message, repeated, tag = "9")]
    pub recent_erasures: Vec<Uncertain>,
    #[prost(string, tag = "10")]
    pub blocker: String,
    /// Set if this entry ends a complete round.
    #[prost(message, optional, tag = "11")]
    pub round: Option<RoundEnd>,
    /// The history from which the position and all changes so far were read. This field and the
    /// following ones are absent before version 0.6.0.
    #[prost(message, optional, tag = "12")]
    pub mark: Option<HistoryMark>,
    /// The last `--retain` and `--hold`.
    #[prost(uint64, tag = "13")]
    pub retain_ms: u64,
    #[prost(uint64, tag = "14")]
    pub hold_ms: u64,
    /// The total size of all earlier entries, and in an [`Entry`] also of that one.
    #[prost(uint64, tag = "15")]
    pub log_bytes: u64,
    /// The base that is being taken, with the parts that are known to be stored.
    #[prost(message, optional, tag = "16")]
    pub partial: Option<Base>,
    /// The latest readings, which convert dates once the cluster is gone. Absent before version 0.7.0.
    #[prost(message, repeated, tag = "17")]
    pub clock: Vec<ClockReading>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct RoundEnd {
    /// A timestamp from after the round's reads.
    #[prost(uint64, tag = "1")]
    pub ended_ts: u64,
    #[prost(message, repeated, tag = "2")]
    pub erasures: Vec<Uncertain>,
    /// The scope, keyspaces, users and API v1 mode, if they have changed, the entry adds a base, or
    /// the round has a delay.
    #[prost(message, optional, tag = "3")]
    pub policy: Option<ArchiveHeader>,
    /// The keys whose locks hold the position back. All others are restorable to a later time.
    #[prost(message, optional, tag = "4")]
    pub delay: Option<FeedDelay>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Base {
    /// The last entry before the base began. The later entries are replayed over it.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The checksum of that entry. It seeds those of the parts.
    #[prost(fixed64, tag = "2")]
    pub entry_checksum: u64,
    /// The snapshot of the transactional keys.
    #[prost(uint64, tag = "3")]
    pub timestamp: u64,
    #[prost(uint64, tag = "4")]
    pub parts: u64,
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// The first restorable time: the end of the first complete round that began after the base.
    #[prost(uint64, tag = "6")]
    pub from_ts: u64,
    /// The last restorable time. At first, it is below `from_ts`.
    #[prost(uint64, tag = "7")]
    pub to_ts: u64,
    /// The entry that ends the last complete round.
    #[prost(uint64, tag = "8")]
    pub last_number: u64,
    /// Changes after that entry were lost, so later entries do not apply to this base.
    #[prost(bool, tag = "9")]
    pub is_closed: bool,
    /// The size of the log up to the entry `number`, or 0 if it is unknown.
    #[prost(uint64, tag = "10")]
    pub log_from_bytes: u64,
    /// The same for the entry `last_number`.
    #[prost(uint64, tag = "11")]
    pub log_to_bytes: u64,
}

impl Base {
    pub(super) fn is_usable(&self) -> bool {
        self.from_ts <= self.to_ts
    }
}

/// Transactional keys that an erasure makes uncertain for a time.
#[derive(Clone, PartialEq, Message)]
pub struct Uncertain {
    /// Whether the keys belong to API v2.
    #[prost(bool, tag = "1")]
    pub is_api_v2: bool,
    /// The first key, as clients send it.
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    /// The end of the range, which is unbounded if empty.
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
    /// The last timestamp that the erasure does not affect.
    #[prost(uint64, tag = "4")]
    pub after_ts: u64,
    /// The last uncertain timestamp.
    #[prost(uint64, tag = "5")]
    pub to_ts: u64,
}

impl Uncertain {
    /// Returns the merged ranges of one key space, in region boundary format.
    pub(crate) fn ranges(all: &[Uncertain], space: Space) -> Vec<KeyRange> {
        let ranges = all.iter().filter(|one| one.space() == space).map(|one| {
            crate::ranges::boundaries(&FeedRange {
                space: space as i32,
                start: one.start.clone(),
                end: one.end.clone(),
            })
        });
        crate::ranges::merged(ranges.collect())
    }

    pub(super) fn space(&self) -> Space {
        Space::ALL[usize::from(self.is_api_v2)]
    }
}

/// The cursors as of a log entry. A hint also reveals that the end of the log is missing.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Hint {
    #[prost(fixed64, tag = "1")]
    pub repository_id: u64,
    #[prost(uint64, tag = "2")]
    pub number: u64,
    #[prost(fixed64, tag = "3")]
    pub entry_checksum: u64,
    #[prost(message, repeated, tag = "4")]
    pub cursors: Vec<FeedCursor>,
}

/// A log entry that has been read or written.
#[derive(Clone, Default)]
pub(super) struct Entry {
    pub number: u64,
    pub checksum: u64,
    pub manifest: Manifest,
    pub pages: Vec<Bytes>,
}

impl Entry {
    /// Completes an entry with its own size, which its stored manifest cannot include.
    pub(super) fn new(number: u64, checksum: u64, bytes: usize, object: Object) -> Self {
        let Object {
            mut manifest,
            pages,
            ..
        } = object;
        manifest.log_bytes = manifest.log_bytes.saturating_add(bytes as u64);
        for base in manifest
            .bases
            .iter_mut()
            .filter(|base| base.last_number == number)
        {
            base.log_to_bytes = manifest.log_bytes;
        }
        Entry {
            number,
            checksum,
            manifest,
            pages,
        }
    }
}

fn checksum(name: Name, seed: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, xxh3_64_with_seed(name.to_string().as_bytes(), seed))
}

impl Object {
    /// Returns the bytes to store, and their checksum.
    pub(super) fn seal(&self, name: Name, seed: u64) -> (Bytes, u64) {
        let mut bytes = [
            &MAGIC[..],
            &VERSION.to_be_bytes(),
            &self.encode_to_vec(),
            &[0; 8],
        ]
        .concat();
        let end = bytes.len() - 8;
        let sum = checksum(name, seed, &bytes[..end]);
        bytes[end..].copy_from_slice(&sum.to_be_bytes());
        (bytes.into(), sum)
    }

    /// Checks and decodes stored bytes. Also returns their checksum.
    pub(super) fn open(name: Name, seed: u64, bytes: Bytes) -> Result<(Object, u64)> {
        let altered = || Error::Damaged(name, Problem::Altered);
        let (body, sum) = bytes.split_last_chunk().ok_or_else(altered)?;
        let sum = u64::from_be_bytes(*sum);
        let rest = body
            .strip_prefix(MAGIC)
            .filter(|_| sum == checksum(name, seed, body));
        let (version, message) = rest
            .and_then(<[u8]>::split_first_chunk)
            .ok_or_else(altered)?;
        let version = u32::from_be_bytes(*version);
        if version != VERSION {
            return Err(Error::Repository(format!(
                "object {name} has format {version}, but this version reads only format {VERSION}: use a newer version"
            )));
        }
        let object = Object::decode(bytes.slice_ref(message)).ok();
        Ok((
            object
                .filter(|object| object.is_well_formed(name))
                .ok_or_else(altered)?,
            sum,
        ))
    }

    fn is_well_formed(&self, name: Name) -> bool {
        let Manifest { bases, round, .. } = &self.manifest;
        let precedes =
            |base: &Base| base.number < base.last_number && Name::Entry(base.last_number) <= name;
        bases.iter().all(precedes)
            && round
                .iter()
                .flat_map(|round| &round.policy)
                .all(policy::is_well_formed)
            && self.hint.iter().all(|hint| hint.number < NUMBER_LIMIT)
    }
}

/// Decodes a page of the object `name`. The key spaces in the result are valid.
pub(super) fn decode_page(name: Name, frame: &[u8]) -> Result<FeedPage> {
    let decode = || {
        let length = zstd::zstd_safe::get_frame_content_size(frame).ok()?;
        let length = length.filter(|length| *length <= BYTES_MAX)?;
        let bytes = zstd::bulk::decompress(frame, length as usize).ok()?;
        let page = FeedPage::decode(Bytes::from(bytes)).ok()?;
        let is_space = |space: i32| (space as usize) < Space::ALL.len();
        let is_valid = page.cleared.iter().all(|range| is_space(range.space))
            && page.changes.iter().all(|change| is_space(change.space));
        is_valid.then_some(page)
    };
    decode().ok_or(Error::Damaged(name, Problem::Altered))
}

/// Collects the pages of the next object.
#[derive(Default)]
pub(super) struct Pages {
    frames: Vec<Bytes>,
    frame_bytes: usize,
    /// Concatenated pages, which decode as one.
    joined: Vec<u8>,
}

impl Pages {
    /// Adds a page, and returns the size so far.
    pub(super) fn push(&mut self, page: &FeedPage) -> Result<usize> {
        // Within a page, ranges are cleared first, so they must not join earlier changes.
        if !page.cleared.is_empty() || self.joined.len() >= PAGE_BYTES {
            self.compress()?;
        }
        self.joined.extend_from_slice(&page.encode_to_vec());
        Ok(self.frame_bytes + self.joined.len())
    }

    fn compress(&mut self) -> Result<()> {
        if !self.joined.is_empty() {
            let frame = zstd::bulk::compress(&self.joined, 1).map_err(ArchiveError::Write)?;
            self.joined.clear();
            self.frame_bytes += frame.len();
            // The vector's capacity is that of the uncompressed page.
            self.frames.push(Bytes::copy_from_slice(&frame));
        }
        Ok(())
    }

    pub(super) fn take(&mut self) -> Result<Vec<Bytes>> {
        self.compress()?;
        Ok(std::mem::take(self).frames)
    }
}
