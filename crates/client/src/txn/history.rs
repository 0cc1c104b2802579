//! Names timestamps by their cluster and era, so that equal timestamps of different histories
//! differ. See `docs/decisions/histories.md`.

use super::attempts::Attempts;
use super::{TxnClient, TxnError, TxnResult};
use crate::Timestamp;
use parking_lot::Mutex;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use strata_proto::stratapb::{Era, ErasRequest, ErasResponse};

/// How far a commit timestamp can exceed the reserved ones, with a margin. Stores accept reads up
/// to a second in the future, and later commits follow those.
const AHEAD_MS_MAX: u64 = 2000;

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

/// Converts between a cluster's timestamps and versions; see [`TxnClient::history`].
#[derive(Debug, Clone)]
pub struct History {
    cluster_id: u64,
    eras: Arc<[Era]>,
    /// The eras of all earlier timestamps are decided.
    until_ms: u64,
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

    fn covers(&self, timestamp: Timestamp) -> bool {
        (timestamp.physical as u64) < self.until_ms
    }
}

/// The history that a client and its clones have last read.
#[derive(Default)]
pub(super) struct HistoryCache {
    latest: Mutex<Option<History>>,
    /// Held during a request, so that concurrent callers share its response.
    turn: tokio::sync::Mutex<()>,
}

impl HistoryCache {
    fn get(&self) -> Option<History> {
        self.latest.lock().clone()
    }
}

impl TxnClient {
    /// Returns a history that is valid for the cluster's timestamps up to `through`. If `through` is
    /// too far in the future to be one of them, the history contains no version of it.
    ///
    /// A response covers all timestamps that the scheduler has reserved, so most calls send nothing.
    ///
    /// # Errors
    /// Same as [`Self::timestamp`].
    pub async fn history(&self, through: Timestamp) -> TxnResult<History> {
        match self.history_cache().get() {
            Some(history) if history.covers(through) => Ok(history),
            _ => Box::pin(self.await_history(through)).await,
        }
    }

    async fn await_history(&self, through: Timestamp) -> TxnResult<History> {
        let mut attempts = Attempts::new(self);
        loop {
            let history = self.refresh_history(through, &mut attempts).await?;
            let ahead_ms = (through.physical as u64).checked_sub(history.until_ms);
            if ahead_ms.is_none_or(|ahead_ms| ahead_ms > AHEAD_MS_MAX) {
                return Ok(history);
            }
            let early = TxnError::Unavailable("the timestamp is in the future".into());
            attempts.back_off(early).await?;
        }
    }

    pub(super) async fn eras(
        &self,
        request: ErasRequest,
        attempts: &mut Attempts<'_>,
    ) -> TxnResult<ErasResponse> {
        loop {
            match self.backend().eras(request, attempts.left()).await {
                Ok(response) => return Ok(response),
                Err(failure) => attempts.on_failure(failure).await?,
            }
        }
    }

    async fn refresh_history(
        &self,
        through: Timestamp,
        attempts: &mut Attempts<'_>,
    ) -> TxnResult<History> {
        let cache = self.history_cache();
        let _turn = cache.turn.lock().await;
        let known: Arc<[Era]> = match cache.get() {
            Some(history) if history.covers(through) => return Ok(history),
            Some(history) => history.eras,
            None => Arc::default(),
        };
        let request = ErasRequest {
            last: known.last().copied(),
            wants_clock: false,
        };
        let response = self.eras(request, attempts).await?;
        let history = History {
            cluster_id: self.backend().cluster_id(),
            eras: response.list.map_or(known, |list| list.eras.into()),
            until_ms: response.until_ms,
        };
        *cache.latest.lock() = Some(history.clone());
        Ok(history)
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
