//! Records the incarnation that each other store had at first contact.
//!
//! A store that lost its data directory returns with a new incarnation under its old ID. It may
//! have forgotten votes and acknowledged entries, so it is refused until it starts with its
//! original directory.
//!
//! If a record cannot be written, the handshake is refused. The engine then rejects every write, so
//! the next applied batch terminates the process.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use strata_proto::stratapb::StoreIncarnation;

/// Writes a record durably, so that it survives a power failure.
pub(crate) type Persist = Box<dyn Fn(&StoreIncarnation) -> Result<(), String> + Send + Sync>;

/// Why a store's incarnation was not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum IncarnationError {
    /// A different incarnation is recorded for this store ID.
    #[error(
        "store {store_id} lost its data directory: found incarnation {found:016x}, expected \
         {known:016x}; start it on its original directory, or empty this one and start it with \
         --join and without --id (docs/operating.md)"
    )]
    Differs {
        store_id: u64,
        known: u64,
        found: u64,
    },
    /// The record could not be written.
    #[error("cannot record the incarnation of store {store_id}: {reason}")]
    NotWritten { store_id: u64, reason: String },
}

/// Incarnations of the other stores, recorded once and never changed.
pub(crate) struct Incarnations {
    known: Mutex<BTreeMap<u64, u64>>,
    persist: Persist,
}

impl Incarnations {
    pub(crate) fn new(known: Vec<StoreIncarnation>, persist: Persist) -> Self {
        let known = known
            .into_iter()
            .map(|record| (record.store_id, record.incarnation))
            .collect();
        Incarnations {
            known: Mutex::new(known),
            persist,
        }
    }

    /// Records the incarnation of a new store, or checks that of a known one. Blocks while the
    /// record is synced, so the record is durable on success.
    pub(crate) fn meet(&self, store_id: u64, incarnation: u64) -> Result<(), IncarnationError> {
        // The lock is held during the write, so that two handshakes with the same ID cannot both be
        // recorded as the first.
        let mut known = self.known.lock();
        match known.get(&store_id) {
            Some(known) if *known == incarnation => Ok(()),
            Some(known) => Err(IncarnationError::Differs {
                store_id,
                known: *known,
                found: incarnation,
            }),
            None => {
                let record = StoreIncarnation {
                    store_id,
                    incarnation,
                };
                (self.persist)(&record)
                    .map_err(|reason| IncarnationError::NotWritten { store_id, reason })?;
                known.insert(store_id, incarnation);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn only_the_first_incarnation_of_a_store_is_accepted() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let log = written.clone();
        let persist: Persist = Box::new(move |record| {
            log.lock().push(*record);
            Ok(())
        });
        let known = vec![StoreIncarnation {
            store_id: 2,
            incarnation: 7,
        }];
        let incarnations = Incarnations::new(known, persist);
        incarnations.meet(2, 7).unwrap();
        assert!(written.lock().is_empty());
        incarnations.meet(3, 8).unwrap();
        incarnations.meet(3, 8).unwrap();
        assert_eq!(written.lock().len(), 1);
        for (store, incarnation) in [(2, 8), (3, 7)] {
            let error = incarnations.meet(store, incarnation).unwrap_err();
            assert!(
                error
                    .to_string()
                    .contains("start it on its original directory"),
                "{error}"
            );
        }
    }

    #[test]
    fn incarnation_is_not_remembered_if_persisting_fails() {
        let persist: Persist = Box::new(|_| Err("disk full".to_owned()));
        let incarnations = Incarnations::new(Vec::new(), persist);
        for _ in 0..2 {
            assert!(matches!(
                incarnations.meet(2, 7),
                Err(IncarnationError::NotWritten { store_id: 2, .. })
            ));
        }
    }
}
