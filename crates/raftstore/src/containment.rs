//! How a store behaves after its data engine has found a corrupt or missing file.

use crate::error::Error;

/// How a damaged store should behave, as decided by the control plane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Containment {
    /// No damage is known, or the control plane has not decided yet.
    #[default]
    Undecided,
    /// Other stores serve the regions. This store's peers still vote and replicate. They do not
    /// campaign, and they do not serve follower reads.
    Withdrawn,
    /// At least one region depends on this store, so the store keeps serving the data that it can
    /// still read.
    Serving,
}

impl Containment {
    /// Returns the error for a request that needs damaged data.
    pub(crate) fn error(self, damage: &str) -> Error {
        match self {
            Containment::Undecided | Containment::Withdrawn => Error::Damaged(damage.to_owned()),
            Containment::Serving => Error::Unreadable(damage.to_owned()),
        }
    }
}
