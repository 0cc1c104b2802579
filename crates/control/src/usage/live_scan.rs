//! Reads a scope in steps, to estimate its size after a compaction, and that of its old versions.

use std::ops::ControlFlow;

use strata_keys::successor;
use strata_storage::{Cf, EngineError, EngineRange, ReadView, StoredSize, raw_value};
use strata_txn::{Timestamp, leaves_value, long_value_ts};

/// How much one step reads.
const STEP_BYTES: usize = 4 << 20;
/// A step counts this much for each range, besides its data.
const RANGE_BYTES: usize = 16 << 10;

/// The versions of transactional keys that have been deleted or overwritten.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OldVersions {
    pub(super) bytes: u64,
    /// When the last of them was replaced, in milliseconds since 1970.
    pub(super) replaced_ms: u64,
}

#[derive(Default)]
pub(super) struct LiveScan {
    /// The ranges to read, last first. A marked one is the value of an old version.
    rest: Vec<(Cf, EngineRange, bool)>,
    /// The records that have not expired, including old versions.
    live: StoredSize,
    old: StoredSize,
    replaced_ms: u64,
    /// The last key that had a put or a deletion, and the time of its newest one.
    newest: (Vec<u8>, u64),
}

impl LiveScan {
    pub(super) fn new(families: [(Cf, Vec<EngineRange>); 3]) -> Self {
        let rest = families
            .into_iter()
            .flat_map(|(cf, ranges)| ranges.into_iter().map(move |range| (cf, range, false)));
        LiveScan {
            rest: rest.collect(),
            ..Self::default()
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.live.total()
    }

    pub(super) fn old_versions(&self) -> OldVersions {
        OldVersions {
            bytes: self.old.total(),
            replaced_ms: self.replaced_ms,
        }
    }

    pub(super) fn step(mut self, view: &dyn ReadView, now_ms: u64) -> Result<Self, EngineError> {
        let mut read = 0;
        while read < STEP_BYTES
            && let Some((cf, EngineRange { start, end }, is_old)) = self.rest.pop()
        {
            let place = self.rest.len();
            view.scan_once(cf, &start, Some(&end), &mut |key, value| {
                if read >= STEP_BYTES {
                    // Continue after the values that this step has listed, so that they do not pile up.
                    self.rest.insert(
                        place,
                        (
                            cf,
                            EngineRange {
                                start: key.to_vec(),
                                end: end.clone(),
                            },
                            is_old,
                        ),
                    );
                    return ControlFlow::Break(());
                }
                read += key.len() + value.len();
                match cf {
                    _ if is_old => self.old.add(key, value),
                    Cf::Write => self.add_version(Cf::Default, key, value),
                    Cf::Write2 => self.add_version(Cf::Default2, key, value),
                    Cf::Raw | Cf::Raw2
                        if raw_value::decode(value).is_ok_and(|raw| raw.is_expired(now_ms)) => {}
                    _ => self.live.add(key, value),
                }
                ControlFlow::Continue(())
            })?;
            read += RANGE_BYTES;
        }
        Ok(self)
    }

    /// Counts a write record. The versions of a key arrive newest first.
    fn add_version(&mut self, values: Cf, key: &[u8], record: &[u8]) {
        self.live.add(key, record);
        let Some(((name, inverted_ts), is_put)) = key.split_last_chunk().zip(leaves_value(record))
        else {
            return;
        };
        if name != self.newest.0 {
            self.newest = (
                name.to_vec(),
                Timestamp(!u64::from_be_bytes(*inverted_ts)).physical_ms(),
            );
            if is_put {
                return;
            }
        }
        self.old.add(key, record);
        self.replaced_ms = self.replaced_ms.max(self.newest.1);
        if let Some(Timestamp(start_ts)) = long_value_ts(record) {
            let start = [name, &(!start_ts).to_be_bytes()].concat();
            let end = successor(&start);
            self.rest.push((values, EngineRange { start, end }, true));
        }
    }
}
