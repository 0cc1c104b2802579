//! The kinds of data in a snapshot, each of which has its own file.

use strata_proto::metapb::Region;

use crate::bootstrap::SYSTEM_REGION_ID;
use crate::engine::Cf;
use crate::keys;

/// The kind of data in one snapshot file. A snapshot's files are in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Content {
    /// Values of API v1 transactions.
    Default,
    /// Locks of API v1 transactions.
    Lock,
    /// Commit records of API v1 transactions.
    Write,
    /// Raw keys of API v1.
    Raw,
    /// Raw keys of API v2.
    Raw2,
    /// Client sessions.
    Session,
    /// The system region's records.
    System,
    /// Values of API v2 transactions.
    Default2,
    /// Locks of API v2 transactions.
    Lock2,
    /// Commit records of API v2 transactions.
    Write2,
    /// The expiring versions of API v1 transactions.
    Expiry,
    /// The expiring versions of API v2 transactions.
    Expiry2,
}

impl Content {
    /// All kinds, in file order.
    pub const ALL: [Self; 12] = [
        Self::Default,
        Self::Lock,
        Self::Write,
        Self::Raw,
        Self::Raw2,
        Self::Session,
        Self::System,
        Self::Default2,
        Self::Lock2,
        Self::Write2,
        Self::Expiry,
        Self::Expiry2,
    ];

    /// Returns the name used in snapshot metadata and file names. User data has the name of its
    /// column family.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Session => "session",
            Self::System => "system",
            _ => self.cf().name(),
        }
    }

    /// Returns the kind with this name, if any.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|content| content.name() == name)
    }

    /// Returns the data engine column family that stores this kind of data.
    #[must_use]
    pub fn cf(self) -> Cf {
        match self {
            Self::Default => Cf::Default,
            Self::Lock => Cf::Lock,
            Self::Write => Cf::Write,
            Self::Raw => Cf::Raw,
            Self::Raw2 => Cf::Raw2,
            Self::Default2 => Cf::Default2,
            Self::Lock2 => Cf::Lock2,
            Self::Write2 => Cf::Write2,
            Self::Expiry => Cf::Expiry,
            Self::Expiry2 => Cf::Expiry2,
            Self::Session | Self::System => Cf::Raft,
        }
    }

    /// Returns the half-open range of engine keys that holds this kind of data for a region.
    /// Returns `None` if the region cannot have such data. In particular, the system region has no
    /// user data, even though its empty start and end keys look like a range of all keys.
    #[must_use]
    pub fn range(self, region: &Region) -> Option<(Vec<u8>, Vec<u8>)> {
        let system = region.id == SYSTEM_REGION_ID;
        match self {
            Self::Session => Some(keys::session_range(region.id)),
            Self::System => system.then(keys::system_range),
            _ => (!system).then(|| keys::data_range(&region.start_key, &region.end_key)),
        }
    }
}
