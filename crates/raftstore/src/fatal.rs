//! Errors that occur while reading data or applying entries. Such an error stops the process,
//! unless a damaged file caused it.

use strata_storage::raw_value;

/// The engine failed, or data on disk is corrupt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The engine failed or a record is corrupt.
    #[error(transparent)]
    Storage(#[from] strata_storage::Error),
    /// A raw value is corrupt.
    #[error("region {region_id}: raw value is corrupt: {cause}")]
    RawValue {
        /// The region.
        region_id: u64,
        /// The decoding error.
        cause: raw_value::RawValueError,
    },
}

impl ReadError {
    /// If a damaged file caused the error, returns a description of the damage. The store keeps
    /// running after such an error.
    pub(crate) fn damage(&self) -> Option<&str> {
        match self {
            ReadError::Storage(error) => error.damage(),
            ReadError::RawValue { .. } => None,
        }
    }

    /// Returns whether the read failed only because it was restricted to cached data, and the data
    /// was not cached.
    pub(crate) fn is_cache_miss(&self) -> bool {
        *self == strata_storage::EngineError::NotCached.into()
    }
}

impl From<strata_storage::EngineError> for ReadError {
    fn from(error: strata_storage::EngineError) -> Self {
        ReadError::Storage(error.into())
    }
}

/// An error that prevents entries from being applied: the data is corrupt, or a newer version wrote
/// it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// An engine failed, or data on disk is corrupt.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The system region's records cannot be read.
    #[error(transparent)]
    System(#[from] crate::system::SystemViewError),
    /// A session record is missing or has a format that this version does not write.
    #[error("region {region_id}: the record of a client session is damaged: {detail}")]
    CorruptSession {
        /// The region.
        region_id: u64,
        /// Description of the problem.
        detail: &'static str,
    },
    /// An entry cannot be decoded.
    #[error("region {region_id}: entry {index} cannot be decoded")]
    CorruptEntry {
        /// The region.
        region_id: u64,
        /// Index of the entry.
        index: u64,
    },
    /// An `Absorb` entry cannot be applied, because this store has no frozen replica of the merge
    /// source.
    #[error("region {region_id}: cannot absorb region {source_id}, which is not frozen here")]
    SourceMissing {
        /// The region.
        region_id: u64,
        /// The region to absorb.
        source_id: u64,
    },
    /// An entry contains an unknown command, so a newer version must have written it.
    #[error("region {region_id}: entry {index} needs a newer version of StrataKV")]
    UnknownEntry {
        /// The region.
        region_id: u64,
        /// Index of the entry.
        index: u64,
    },
}

impl ApplyError {
    /// See [`ReadError::damage`].
    pub(crate) fn damage(&self) -> Option<&str> {
        match self {
            ApplyError::Read(cause) => cause.damage(),
            _ => None,
        }
    }
}
