//! Names timestamps by their cluster and era, so that equal timestamps of different histories
//! differ. See `docs/decisions/histories.md`.

use super::{TxnError, TxnResult};
use crate::Timestamp;
use parking_lot::Mutex;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use strata_proto::stratapb::Era;

/// A timestamp in one history of one cluster. Its text is URL-safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Version {
    timestamp: u64,
    name: u64,
}

impl Version {
    /// Returns the timestamp, which is meaningful only if [`History::contains`] this version.
    pub fn timestamp(self) -> Timestamp {
        Timestamp::from_version(self.timestamp)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.timestamp, self.name)
    }
}

impl FromStr for Version {
    type Err = TxnError;

    fn from_str(text: &str) -> TxnResult<Self> {
        let parsed = text.split_once('-').and_then(|(timestamp, name)| {
            Some(Self {
                timestamp: timestamp.parse().ok()?,
                name: u64::from_str_radix(name, 16).ok()?,
            })
        });
        parsed
            .filter(|version| version.to_string() == text)
            .ok_or_else(|| {
                TxnError::InvalidArgument("invalid version: pass it as it was returned".into())
            })
    }
}

/// Converts between a cluster's timestamps and versions; see [`TxnClient::history`](crate::TxnClient::history).
#[derive(Debug, Clone)]
pub struct History {
    pub(super) cluster_id: u64,
    pub(super) eras: Arc<[Era]>,
    /// The eras of all earlier timestamps are decided.
    pub(super) until_ms: u64,
}

impl History {
    /// Returns the version of a timestamp, which is the same for every client and at every time.
    pub fn version(&self, timestamp: Timestamp) -> Version {
        let begun = self
            .eras
            .partition_point(|era| era.since_ms <= timestamp.physical as u64);
        let era_id = self.eras[..begun].last().map_or(0, |era| era.id);
        Version {
            timestamp: timestamp.version(),
            name: self.cluster_id ^ era_id,
        }
    }

    /// Returns whether a version belongs to this history, rather than to another cluster or to a
    /// history that was abandoned by returning to a copy.
    pub fn contains(&self, version: Version) -> bool {
        self.covers(version.timestamp()) && self.version(version.timestamp()) == version
    }

    pub(super) fn covers(&self, timestamp: Timestamp) -> bool {
        (timestamp.physical as u64) < self.until_ms
    }
}

/// The history that a client and its clones have last read.
#[derive(Default)]
pub(super) struct HistoryCache {
    pub(super) latest: Mutex<Option<History>>,
    /// Held during a request, so that concurrent callers share its response.
    pub(super) turn: tokio::sync::Mutex<()>,
}

impl HistoryCache {
    pub(super) fn get(&self) -> Option<History> {
        self.latest.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(cluster_id: u64, eras: &[(u64, u64)]) -> History {
        let eras = eras.iter().map(|&(id, since_ms)| Era { id, since_ms });
        History {
            cluster_id,
            eras: eras.collect(),
            until_ms: 100,
        }
    }

    #[test]
    fn copies_share_only_the_versions_before_their_fork() {
        let original = history(1, &[(16, 10), (32, 20)]);
        let versions = [9, 19, 20, 100].map(|physical| {
            original.version(Timestamp {
                physical,
                logical: 3,
            })
        });
        let found = |history: &History| versions.map(|version| history.contains(version));
        assert_eq!(found(&original), [true, true, true, false]);
        assert_eq!(
            found(&history(1, &[(16, 10), (48, 20)])),
            [true, true, false, false]
        );
        assert_eq!(found(&history(2, &[])), [false; 4]);
    }

    #[test]
    fn version_has_one_text() {
        let text = "12-00000000000000ab";
        assert_eq!(text.parse::<Version>().unwrap().to_string(), text);
        for text in ["", "12", "-10m", "12-ab", "+12-00000000000000ab"] {
            assert!(text.parse::<Version>().is_err(), "{text}");
        }
    }
}
