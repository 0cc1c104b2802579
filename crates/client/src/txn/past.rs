//! Decides whether transactional keys can be read as they were at an earlier time.
//!
//! A time is readable from the latest of these until now: the transaction safe point, the beginning
//! of the record of erasures, the time from which the keyspace has had its name, and the last
//! erasure that overlaps the keys.

use super::continuity::Continuity;
use super::feed::{FeedRange, FeedSpace, await_erasures, list_erasures};
use super::{TxnClient, TxnError, TxnResult};
use crate::{Keyspace, Scan, Timestamp};
use bytes::Bytes;
use std::time::Duration;
use strata_proto::keyspacepb::KeyspaceMeta;
use strata_proto::refusal::{ERASED, UNREADABLE_TIME};
use strata_proto::stratapb::{Erasure, ErasureList};

/// A time in a cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Time {
    /// A timestamp, as [`Timestamp::version`] returns it.
    At(u64),
    /// This long before the present, by the cluster's clock.
    Ago(Duration),
}

impl Time {
    /// Returns the timestamp of this time, given the cluster's current one.
    #[must_use]
    pub fn resolve(self, now: Timestamp) -> Timestamp {
        match self {
            Time::At(version) => Timestamp::from_version(version),
            Time::Ago(ago) => {
                let ago_ms = i64::try_from(ago.as_millis()).unwrap_or(i64::MAX);
                Timestamp {
                    physical: now.physical.saturating_sub(ago_ms).max(0),
                    ..now
                }
            }
        }
    }
}

/// Why keys cannot be read before some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum HistoryLimit {
    /// Garbage collection may have removed earlier versions.
    Collected,
    /// The readable history begins when the cluster was created, or when it was upgraded from a
    /// version that recorded no erasures.
    Created,
    /// The readable history begins when the keyspace was created, or when it took the name of a
    /// deleted one.
    Keyspace,
    /// A range or keyspace deletion has erased versions of some of the keys.
    Erased,
}

impl HistoryLimit {
    /// Returns the name that JSON output uses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Collected => "collected",
            Self::Created => "created",
            Self::Keyspace => "keyspace",
            Self::Erased => "erased",
        }
    }

    /// Returns a phrase for the user that explains why the readable history of some keys begins
    /// where it does.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Collected => "older versions are garbage collected (see gc.life-time)",
            Self::Created => "the cluster was created or upgraded then",
            Self::Keyspace => "the keyspace was created or restored then",
            Self::Erased => {
                "a keyspace or range deletion then erased some or all of these keys, which only a backup brings back"
            }
        }
    }

    /// Returns the part of an error message that explains why a time before the beginning of the
    /// readable history cannot be read.
    fn refusal(self) -> &'static str {
        match self {
            Self::Collected => {
                "is too old, because garbage collection has passed it (see gc.life-time)"
            }
            Self::Created => "is too old, because the cluster was created or upgraded later",
            Self::Keyspace => "precedes the creation of the keyspace",
            Self::Erased => {
                "precedes a range or keyspace deletion that erased history of these keys (a narrower prefix may avoid it, and a backup or a whole undo skips it with --allow-erased)"
            }
        }
    }
}

/// Guards a read of one range at an earlier time. It holds no safe point, so a read grant suffices.
#[must_use = "the result of the read is valid only once it is confirmed"]
pub struct PastRead {
    pub(super) client: TxnClient,
    pub(super) range: FeedRange,
    /// If only certain keys within `range` are read, those keys. `None` means the whole range.
    keys: Option<Vec<Bytes>>,
    timestamp: Timestamp,
    /// The number of the last erasure that is known to be harmless.
    seen: u64,
    /// The first readable timestamp when the read began.
    pub(super) beginning: (Timestamp, HistoryLimit),
}

impl PastRead {
    /// Prepares a read of the client's keys in `range`.
    ///
    /// # Errors
    /// [`TxnError::InvalidArgument`] for a future time, a refusal with
    /// [`Refusal::Gone`](crate::Refusal::Gone) for one that is no longer intact, and
    /// [`TxnError::Unavailable`] if the cluster does not respond.
    pub async fn begin(client: &TxnClient, range: &Scan, time: Time) -> TxnResult<Self> {
        begin_read(client, range, None, time, 0).await
    }

    /// Returns the timestamp at which to read.
    #[must_use]
    pub fn timestamp(&self) -> Timestamp {
        self.timestamp
    }

    /// Checks, after the read, that its snapshot is still intact.
    ///
    /// # Errors
    /// A refusal with [`Refusal::Gone`](crate::Refusal::Gone) if an erasure or garbage collection may
    /// have changed the result, and [`TxnError::Unavailable`] if the cluster does not respond.
    pub async fn confirm(self) -> TxnResult<()> {
        let new = list_erasures(&self.client, self.seen).await?;
        // An erasure may get its timestamp before the requested time, but its record only now.
        let is_torn = new.pruned_number > self.seen
            || new.erasures.iter().any(|erasure| self.overlaps(erasure));
        if !is_torn && new.txn_safe_point <= self.timestamp.version() {
            return Ok(());
        }
        let now = self.client.timestamp().await?;
        self.check(&new, 0, now)?;
        Err(TxnError::Refused(
            ERASED.then(" during the read: repeat the command"),
        ))
    }

    fn check(&self, list: &ErasureList, named_since: u64, now: Timestamp) -> TxnResult<()> {
        let overlaps = |erasure: &Erasure| self.overlaps(erasure);
        check_time(list, overlaps, named_since, self.timestamp, now).map_err(|message| {
            match self.timestamp > now {
                true => TxnError::InvalidArgument(message),
                false => TxnError::Refused(message),
            }
        })
    }

    fn overlaps(&self, erasure: &Erasure) -> bool {
        let start = std::cmp::max(&self.range.start, &erasure.start_key);
        let is_erased =
            |key: &Bytes| strata_keys::range_contains(&erasure.start_key, &erasure.end_key, key);
        erasure.is_api_v2 == (self.range.space() == FeedSpace::TxnV2)
            && [&self.range.end, &erasure.end_key]
                .into_iter()
                .all(|end| strata_keys::is_before(start, end))
            && self
                .keys
                .as_ref()
                .is_none_or(|keys| keys.iter().any(is_erased))
    }
}

/// Like [`PastRead::begin`], but also refuses the times before the keyspace was created, at
/// `named_since`, instead of finding no keys. If only some `keys` of the range are read, ignores the
/// erasures between them.
///
/// # Errors
/// Same as [`PastRead::begin`].
pub async fn begin_read(
    client: &TxnClient,
    range: &Scan,
    keys: Option<&[Bytes]>,
    time: Time,
    mut named_since: u64,
) -> TxnResult<PastRead> {
    let range = client.api.feed_range(range)?;
    let find_creation = async {
        if client.api.keyspace().unwrap_or(Keyspace::DEFAULT) != Keyspace::DEFAULT {
            let history = Continuity::new(client).check(client, true).await?;
            named_since = named_since.max(history.keyspace_since_ts);
        }
        TxnResult::Ok(())
    };
    let (found, list) = futures::future::join(find_creation, list_erasures(client, 0)).await;
    let list = found.and(list)?;
    let now = client.timestamp().await?;
    let mut read = PastRead {
        client: client.clone(),
        range,
        keys: keys.map(|keys| client.api.keys(keys)).transpose()?,
        timestamp: time.resolve(now),
        seen: list.last_number,
        beginning: (now, HistoryLimit::Created),
    };
    read.beginning = first_readable(&list, |erasure| read.overlaps(erasure), named_since);
    // The wait takes latches, which a refused time must not cost.
    read.check(&list, named_since, now)?;
    if list.erasures.iter().any(|erasure| read.overlaps(erasure)) {
        await_erasures(client, &read.range).await?;
    }
    Ok(read)
}

/// Returns the first timestamp of the second in which a keyspace was created.
pub fn created(keyspace: &KeyspaceMeta) -> u64 {
    let physical = keyspace.created_at.saturating_mul(1000);
    Timestamp {
        physical,
        logical: 0,
    }
    .version()
}

/// Checks that keys are readable at `timestamp`. `overlaps` selects the erasures that affect them.
///
/// # Errors
/// A message that names the readable times.
pub fn check_time(
    list: &ErasureList,
    overlaps: impl Fn(&Erasure) -> bool,
    named_since: u64,
    timestamp: Timestamp,
    now: Timestamp,
) -> Result<(), String> {
    let (first, limit) = first_readable(list, overlaps, named_since);
    if (first..=now).contains(&timestamp) {
        return Ok(());
    }
    let reason = if timestamp > now {
        "is in the future"
    } else {
        limit.refusal()
    };
    // Round inwards, so that the dates in the message work too while the clocks agree.
    let first_ms = first.physical + i64::from(first.logical > 0);
    let times = format!(
        "{} to {} (timestamps {} to {})",
        date(first_ms),
        date(now.physical),
        first.version(),
        now.version()
    );
    Err(UNREADABLE_TIME.about(format_args!("{} {reason}", date(timestamp.physical)), times))
}

/// Returns the first readable timestamp, and why no earlier one is.
fn first_readable(
    list: &ErasureList,
    overlaps: impl Fn(&Erasure) -> bool,
    named_since: u64,
) -> (Timestamp, HistoryLimit) {
    let collected = (list.txn_safe_point, HistoryLimit::Collected);
    let unrecorded = (list.recorded_since, HistoryLimit::Created);
    let unnamed = (named_since, HistoryLimit::Keyspace);
    let (version, limit) = list
        .erasures
        .iter()
        .filter(|erasure| overlaps(erasure))
        .map(|erasure| (erasure.last_ts, HistoryLimit::Erased))
        .fold(collected.max(unrecorded).max(unnamed), Ord::max);
    (Timestamp::from_version(version), limit)
}

/// Formats Unix milliseconds as in RFC 3339, or as a number if the year has more than four digits.
pub fn date(ms: i64) -> String {
    match jiff::Timestamp::from_millisecond(ms) {
        Ok(date) => format!("{date:.3}"),
        Err(_) => format!("{ms} ms after 1970"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Refusal;

    #[test]
    fn dates_follow_the_calendar() {
        assert_eq!(date(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(date(951_868_799_999), "2000-02-29T23:59:59.999Z");
        assert_eq!(date(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
        assert_eq!(date(-1), "1969-12-31T23:59:59.999Z");
        assert_eq!(date(i64::MAX), "9223372036854775807 ms after 1970");
    }

    #[test]
    fn time_before_an_overlapping_erasure_is_gone() {
        let mut list = ErasureList::default();
        list.erasures.push(Erasure {
            last_ts: 20,
            ..Erasure::default()
        });
        let at = Timestamp::from_version;
        let check = |overlaps: bool, time| check_time(&list, |_| overlaps, 0, at(time), at(30));
        assert_eq!(check(true, 20), Ok(()));
        assert_eq!(check(false, 19), Ok(()));
        let error = TxnError::Refused(check(true, 19).unwrap_err());
        assert_eq!(error.refusal(), Some(Refusal::Gone));
    }
}
