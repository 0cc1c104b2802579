//! Records the incarnation that each other store had at first contact.
//!
//! A store that lost its data directory returns with a new incarnation under its old ID. It may
//! have forgotten votes and acknowledged entries, so it is refused until it starts with its
//! original directory.
//!
//! If a record cannot be written, the handshake is refused. The engine then rejects every write, so
//! the next applied batch terminates the process.

use strata_planted_faults::planted;
use strata_proto::stratapb::StoreIncarnation;

use super::{Cluster, records};

/// Part of the refusal of a store that has lost its data. The refused node recognizes this text.
pub(super) const LOST_MARKER: &str = "lost its data directory";

impl Cluster {
    /// Checks a store's incarnation against the store list. A store that is not listed is checked
    /// against the incarnation recorded at first contact. If this is the first contact, records the
    /// incarnation and blocks until the record is synced.
    pub(super) fn check_incarnation(&self, store_id: u64, found: u64) -> Result<(), String> {
        let known = match self.decisions.listed_incarnation(store_id) {
            Some(listed) => listed,
            None => self.first_incarnation(store_id, found)?,
        };
        // The planted fault accepts any data directory.
        if known == found || planted!(IncarnationNotChecked) {
            return Ok(());
        }
        Err(format!(
            "store {store_id} {LOST_MARKER}: found incarnation {found:016x}, expected \
             {known:016x}; start it on its original directory, or empty this one and start it with \
             --join and without --id (docs/operating.md)"
        ))
    }

    /// Returns the recorded incarnation of a store. If there is none, records and returns
    /// `incarnation`.
    fn first_incarnation(&self, store_id: u64, incarnation: u64) -> Result<u64, String> {
        // Hold the lock during the write, so that concurrent handshakes with the same store ID
        // cannot each record their own incarnation.
        let mut known = self.incarnations.lock();
        if let Some(first) = known.get(&store_id) {
            return Ok(*first);
        }
        let record = StoreIncarnation {
            store_id,
            incarnation,
        };
        records::write_incarnation(&*self.records, &record).map_err(|reason| {
            format!("cannot record the incarnation of store {store_id}: {reason}")
        })?;
        known.insert(store_id, incarnation);
        Ok(incarnation)
    }
}
