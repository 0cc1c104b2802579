//! Locks for applications, which expire and have a fencing token.
//!
//! Such a lock is a transactional key, and each call changes it in one transaction. Its value is called a
//! *lease* here, to tell it from the locks of the commit protocol. A lease names its owner, its token, and
//! when it expires.
//!
//! The key's record is *marked* as a lock, and the lock is held for as long as the key exists. The region's
//! leader deletes it after its expiry, but does not count outages. A cluster below level 17 stores no
//! marks. An unmarked lock is held until the time in its value, by the cluster's timestamps.
//!
//! A holder can be paused until its lease has expired, and then continue to write as if it still had the
//! lock. Each acquisition therefore gets a *token*, by which others recognize and refuse an earlier holder.
//!
//! Invariant: each token of a key is higher than all earlier ones. A release deletes the key, so a token
//! cannot simply count up. It is normally a timestamp from after the key's last write. But a restore can
//! bring a lease from a cluster whose clock was ahead, with a token above this cluster's timestamps. The
//! next token is then the stored one plus one.
//!
//! A holder can publish a *value*, such as its address. The documented record has no field for it, so it
//! is stored in the owner's field, after [`VALUE_MARK`] and a checksum of the key.

use super::snapshot::Stored;
use super::{Item, Snapshot, TxnError, TxnResult};
use crate::Timestamp;
use std::time::Duration;
use strata_proto::kvrpcpb::StrataMark;

pub(super) const TTL_MAX: Duration = Duration::from_secs(3600);
/// A holder measures its TTL on its own clock, but the lease expires by the cluster's time. This is added
/// to each TTL, for the outages and jumps of that time that are too short for a store to notice.
pub(super) const GRACE: Duration = Duration::from_secs(2);
/// Ten years. A lock's token is a timestamp from its acquisition, and nobody holds a lock for this
/// long. A value that expires more than this after its token is therefore taken for an
/// application's own data, and not for a lock.
const HELD_MS_MAX: i64 = 10 * 365 * 86_400_000;
/// Maximum size of the `owner` field in a lock's record. Older releases would not recognize a
/// record with a longer one as a lock.
pub(super) const OWNER_BYTES_MAX: usize = 256;
/// In the `owner` field of a lock's record, this character separates the owner's name from the
/// value that the holder has published. Unicode reserves the code point for such internal uses.
const VALUE_MARK: char = '\u{fdd0}';
const CHECKSUM_DIGITS: usize = 8;
/// Each waiter for a lock has a key in the lock's queue, called its place. That key consists of the
/// lock's key, this text, and two digits.
pub(super) const PLACE_INFIX: &[u8] = b"\0waiter/";

/// Why a call on a lock failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// Another owner holds the lock.
    #[error("the lock is held by {owner:?}")]
    Held {
        /// The holder.
        owner: String,
    },
    /// The token has expired, or the lock was released or acquired again.
    #[error("the lock is lost: its token has expired or is no longer current")]
    Lost,
    /// The key has a value that is not a lock.
    #[error("the key holds a value that is not a lock: choose another key")]
    NotALock,
    /// An argument is invalid, or the transaction failed.
    #[error(transparent)]
    Txn(#[from] TxnError),
}

/// The result of [`TxnClient::lock_holder`](super::TxnClient::lock_holder).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockHolder {
    /// The owner that has acquired the lock.
    pub owner: String,
    /// The holder's fencing token.
    pub token: u64,
    /// What is left of the TTL. Others can acquire the lock 2 s after it has reached zero, or later
    /// after an outage.
    pub time_left: Duration,
    /// The [value](super::LockOptions::value) that the holder has published.
    pub value: Option<String>,
}

/// Returns a lock's value after its expiry, and the time in milliseconds from which new tokens are higher
/// without it. Until then, a restored cluster needs that value.
#[must_use]
pub fn expired_lock(value: &[u8]) -> Option<(String, u64)> {
    let mut lease = Lease::decode(value, false)?;
    lease.expires_ms = 0;
    Some((lease.encode(), lease.outdated_ms() as u64))
}

/// Returns whether a value that was written up to `written` counts as a lock, although it has no mark. An
/// application's record of the same form rarely has both a recent time as its token, and a near expiry.
#[must_use]
pub fn is_unmarked_lock(value: &[u8], written: Timestamp) -> bool {
    Lease::decode(value, false).is_some_and(|lease| {
        lease.token <= written.version()
            && lease.outdated_ms() > written.physical - HELD_MS_MAX
            && lease.expires_in(written) <= TTL_MAX + GRACE
    })
}

/// Returns whether an item is a lock, with or without a mark.
pub(super) fn is_lock(item: &Item) -> bool {
    item.is_lock || is_unmarked_lock(&item.value, item.committed)
}

/// The value of a lock's key.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Lease {
    /// The name of the lock's owner. If the owner has published a value with the lock, that follows
    /// the name in this field.
    pub(super) owner: String,
    pub(super) token: u64,
    pub(super) expires_ms: i64,
    /// Whether the record was read with the mark of a lock.
    pub(super) is_marked: bool,
}

impl Lease {
    /// Returns JSON. The token is a string, because many parsers round large numbers.
    pub(super) fn encode(&self) -> String {
        let owner = self.owner.replace('\\', r"\\").replace('"', r#"\""#);
        format!(
            r#"{{"owner":"{owner}","token":"{}","expires_ms":{}}}"#,
            self.token, self.expires_ms
        )
    }

    /// Returns the lease in a key's value, or `None` if the value is other data.
    ///
    /// If an application's own JSON were taken for an expired lease, an acquisition of that key would
    /// overwrite it. So this accepts exactly what `encode` returns.
    pub(super) fn decode(value: &[u8], is_marked: bool) -> Option<Self> {
        let fields = value.strip_prefix(br#"{"owner":""#)?;
        let fields = std::str::from_utf8(fields).ok()?.strip_suffix('}')?;
        let (fields, expires_ms) = fields.rsplit_once(r#"","expires_ms":"#)?;
        let (owner, token) = fields.rsplit_once(r#"","token":""#)?;
        let lease = Self {
            owner: owner.replace(r#"\""#, "\"").replace(r"\\", "\\"),
            token: token.parse().ok()?,
            expires_ms: expires_ms.parse().ok()?,
            is_marked,
        };
        // An application's record, such as a login session, can have exactly these fields. But its token
        // is typically a small number, which as a timestamp lies decades before its expiry. The token is compared
        // with the expiry instead of today's date, because a cluster's clock may show any year.
        let is_plausible =
            lease.expires_ms <= Timestamp::from_version(lease.token).physical + HELD_MS_MAX;
        (is_plausible && is_valid_owner(&lease.owner) && lease.encode().as_bytes() == value)
            .then_some(lease)
    }

    /// Returns the lease of a key that is used as a lock.
    pub(super) fn of(stored: Option<Stored>) -> Result<Option<Self>, LockError> {
        let decode = |stored: Stored| Self::decode(&stored.value, stored.mark.is_lock());
        stored
            .map(|stored| decode(stored).ok_or(LockError::NotALock))
            .transpose()
    }

    /// Reads the lease at `key`. The outer error is that of the read.
    pub(super) async fn read(
        snapshot: &Snapshot,
        key: &[u8],
    ) -> TxnResult<Result<Option<Self>, LockError>> {
        Ok(Self::of(
            snapshot.read(&snapshot.client.api.key(key)?).await?,
        ))
    }

    /// Returns the time from which the cluster's timestamps are above the token. The key must stay until
    /// then, or the next token could be lower.
    fn outdated_ms(&self) -> i64 {
        Timestamp::from_version(self.token).physical + 1
    }

    /// Returns whether the lock is held until its key is deleted. That is so unless it is unmarked, or its
    /// key has to outlast it.
    pub(super) fn ends_by_deletion(&self) -> bool {
        self.is_marked && self.outdated_ms() <= self.expires_ms
    }

    pub(super) fn is_live(&self, now: Timestamp) -> bool {
        self.ends_by_deletion() || now.physical < self.expires_ms
    }

    /// Returns the record to write.
    pub(super) fn stored(&self, mark: StrataMark) -> Stored {
        Stored {
            value: self.encode().into(),
            expires_at_ms: self.expires_ms.max(self.outdated_ms()) as u64,
            mark,
        }
    }

    /// Returns the time until the expiry in the value. An outage can postpone the lock's end.
    pub(super) fn expires_in(&self, now: Timestamp) -> Duration {
        Duration::from_millis(self.expires_ms.saturating_sub(now.physical).max(0) as u64)
    }

    /// Splits the lock's `owner` field into the owner's name and the value that it has published.
    pub(super) fn parts(&self) -> (&str, Option<&str>) {
        let parts = self
            .owner
            .split_once(VALUE_MARK)
            .and_then(|(name, rest)| Some((name, Some(rest.get(CHECKSUM_DIGITS..)?))));
        parts.unwrap_or((&self.owner, None))
    }

    pub(super) fn belongs_to(&self, owner: &str) -> bool {
        self.owner == owner || self.parts().0 == owner
    }

    pub(super) fn holder(&self, now: Timestamp) -> LockHolder {
        let (name, published) = self.parts();
        LockHolder {
            owner: name.to_owned(),
            token: self.token,
            time_left: self.expires_in(now).saturating_sub(GRACE),
            value: published.map(str::to_owned),
        }
    }
}

/// Returns the `owner` field for a lock whose holder publishes `value`: the owner's name, a
/// separator, a checksum of the lock's key, and the value.
pub(super) fn owner_with_value(key: &[u8], owner: &str, value: &str) -> TxnResult<String> {
    let checksum = crc32fast::hash(key);
    let field = format!("{owner}{VALUE_MARK}{checksum:0CHECKSUM_DIGITS$x}{value}");
    if owner.contains(VALUE_MARK) || !is_valid_owner(&field) {
        let bytes_max = OWNER_BYTES_MAX - VALUE_MARK.len_utf8() - CHECKSUM_DIGITS;
        return Err(TxnError::InvalidArgument(format!(
            "owner and value must have at most {bytes_max} bytes together, and no control character"
        )));
    }
    Ok(field)
}

pub(super) fn is_valid_owner(owner: &str) -> bool {
    (1..=OWNER_BYTES_MAX).contains(&owner.len()) && !owner.contains(char::is_control)
}

/// How a caller identifies itself: by its name when it acquires a lock, and by its token when it renews or
/// releases one.
#[derive(Clone, Copy)]
pub(super) enum Claim<'a> {
    Owner(&'a str),
    Token(u64),
}

impl Claim<'_> {
    /// Returns the caller's lease, given the stored one: the one that it holds, or a new one if it is
    /// acquiring a free lock. `try_change` then sets its expiry.
    pub(super) fn lease(self, stored: Option<Lease>, now: Timestamp) -> Result<Lease, LockError> {
        let lowest = stored
            .as_ref()
            .map_or(Some(0), |old| old.token.checked_add(1));
        match (self, stored.filter(|lease| lease.is_live(now))) {
            (Self::Owner(owner), None) => Ok(Lease {
                owner: owner.to_owned(),
                token: lowest.ok_or(LockError::NotALock)?.max(now.version()),
                expires_ms: 0,
                is_marked: false,
            }),
            (Self::Owner(owner), Some(lease)) if lease.belongs_to(owner) => Ok(lease),
            (Self::Owner(_), Some(lease)) => Err(LockError::Held {
                owner: lease.holder(now).owner,
            }),
            (Self::Token(token), Some(lease)) if lease.token == token => Ok(lease),
            (Self::Token(_), _) => Err(LockError::Lost),
        }
    }
}

/// Returns whether `key` has the form of a waiter's place.
pub(super) fn is_place(key: &[u8]) -> bool {
    key.split_last_chunk::<2>().is_some_and(|(prefix, number)| {
        prefix.ends_with(PLACE_INFIX) && number.iter().all(u8::is_ascii_digit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(owner: &str) -> Lease {
        Lease {
            owner: owner.into(),
            token: 7,
            expires_ms: 100,
            is_marked: false,
        }
    }

    #[test]
    fn only_encoded_leases_are_decoded() {
        for owner in ["é", r"\", r#"\\"\"#, r#"","token":"1"#] {
            assert_eq!(
                Lease::decode(lease(owner).encode().as_bytes(), false),
                Some(lease(owner))
            );
        }
        let extended = br#"{"owner":"a","x":"b","token":"7","expires_ms":100}"#;
        assert_eq!(Lease::decode(extended, false), None);
    }

    #[test]
    fn value_is_part_of_the_owners_field() {
        let longest = "v".repeat(244);
        for value in ["", "10.0.0.1:80", r#"{"a":"\"}"#, "\u{fdd0}é", &longest] {
            let written = lease(&owner_with_value(b"key", "a", value).unwrap());
            let read = Lease::decode(written.encode().as_bytes(), true).unwrap();
            let holder = read.holder(Timestamp::from_version(0));
            assert_eq!(
                (&*holder.owner, holder.value.as_deref()),
                ("a", Some(value))
            );
            assert!(read.belongs_to("a") && !read.belongs_to("b"));
        }
        for value in ["\n", &format!("{longest}v")] {
            assert!(owner_with_value(b"key", "a", value).is_err());
        }
        // Clusters store these bytes in their locks, so the format must not change.
        assert_eq!(
            owner_with_value(b"123456789", "a", "v").unwrap(),
            "a\u{fdd0}cbf43926v"
        );
    }

    #[test]
    fn owners_that_contain_the_mark_stay_distinct() {
        for stem in ["a\u{fdd0}", "a\u{fdd0}12345678", "a\u{fdd0}1234567é"] {
            let lease = lease(&format!("{stem}1"));
            assert!(lease.belongs_to(&format!("{stem}1")));
            assert!(!lease.belongs_to(&format!("{stem}2")));
        }
    }

    #[test]
    fn token_must_be_a_time_at_which_the_lease_can_have_begun() {
        const NOW_MS: u64 = 1_799_000_000_000;
        const YEAR_MS: u64 = 365 * 86_400_000;
        for (token, expires_ms, is_lock) in [
            (482_913, NOW_MS, false),
            (NOW_MS * 1000, NOW_MS, false),
            (NOW_MS << 18, NOW_MS + 5000, true),
            // These are still locks: one that was renewed for years, one that a restore has written
            // as expired, and one that was restored into a cluster whose clock is behind.
            (NOW_MS << 18, NOW_MS + 5 * YEAR_MS, true),
            (NOW_MS << 18, 0, true),
            (u64::MAX, NOW_MS, true),
            // A lock in a cluster whose clock started at 1970 has a small token, but also an early
            // expiry.
            (60_000 << 18, 65_000, true),
        ] {
            let value = format!(r#"{{"owner":"a","token":"{token}","expires_ms":{expires_ms}}}"#);
            assert_eq!(expired_lock(value.as_bytes()).is_some(), is_lock, "{value}");
        }
    }

    #[test]
    fn unmarked_lock_has_a_recent_token_and_a_near_expiry() {
        const NOW_MS: u64 = 1_799_000_000_000;
        let now = Timestamp::from_version(NOW_MS << 18);
        for (token, expires_ms, is_lock) in [
            (NOW_MS << 18, NOW_MS + 3_602_000, true),
            (NOW_MS << 18, NOW_MS + 3_603_000, false),
            (NOW_MS << 18, 0, true),
            (12_345, 3_600_000, false),
            (8_817_263_549_102_938_475, NOW_MS + 5000, false),
        ] {
            let value = format!(r#"{{"owner":"a","token":"{token}","expires_ms":{expires_ms}}}"#);
            assert_eq!(is_unmarked_lock(value.as_bytes(), now), is_lock, "{value}");
        }
    }

    #[test]
    fn lease_belongs_to_its_owner_until_it_expires_or_with_a_mark_is_deleted() {
        let at = |physical| Timestamp {
            physical,
            logical: 0,
        };
        let token = |claim: Claim<'_>, ms| {
            let lease = claim.lease(Some(lease("a")), at(ms));
            lease.map(|lease| lease.token)
        };
        assert_eq!(token(Claim::Owner("a"), 99), Ok(7));
        assert_eq!(token(Claim::Token(7), 99), Ok(7));
        assert_eq!(
            token(Claim::Owner("b"), 99),
            Err(LockError::Held { owner: "a".into() })
        );
        assert_eq!(token(Claim::Token(6), 99), Err(LockError::Lost));
        assert_eq!(token(Claim::Token(7), 100), Err(LockError::Lost));
        assert_eq!(token(Claim::Owner("a"), 100), Ok(at(100).version()));
        let marked = |token| Lease {
            token,
            is_marked: true,
            ..lease("a")
        };
        assert!(marked(7).is_live(at(5000)));
        // The key of a token that is ahead of the clock outlasts its lock.
        let ahead = marked(at(9000).version());
        assert!(ahead.is_live(at(99)) && !ahead.is_live(at(100)));
        assert_eq!(ahead.stored(StrataMark::Lock).expires_at_ms, 9001);
        let data = Stored::new("data".into(), 0, false);
        assert_eq!(Lease::of(Some(data)), Err(LockError::NotALock));
    }
}
