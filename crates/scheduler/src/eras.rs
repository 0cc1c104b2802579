//! The record of eras, which region 1 replicates. An *era* is the consecutive timestamps that one
//! process has allocated. Copies of a cluster run in different processes, so a timestamp's era
//! identifies its history.
//!
//! Invariant: the era of an allocated timestamp never changes, until it is forgotten.

use prost::Message;
use strata_proto::stratapb::{Era, EraList};
use strata_raftstore::{SystemView, SystemViewError, SystemWrites};

use crate::records::ERAS_KEY;

/// Number of eras that are kept. A position from an earlier one counts as part of another history.
const ERAS_MAX: usize = 1024;

fn read(view: &dyn SystemView) -> Result<Vec<Era>, SystemViewError> {
    let list = EraList::decode(view.get(ERAS_KEY)?.unwrap_or_default());
    Ok(list
        .map_err(|error| SystemViewError(format!("the record of eras: {error}")))?
        .eras)
}

/// Returns the ID of a timestamp's era, given its physical part, or 0 if none is recorded.
///
/// # Errors
/// The view failed, or the record is corrupt.
pub fn era_at(view: &dyn SystemView, physical_ms: u64) -> Result<u64, SystemViewError> {
    Ok(read(view)?
        .iter()
        .rfind(|era| era.since_ms <= physical_ms)
        .map_or(0, |era| era.id))
}

/// Assigns the timestamps from the previous high-water mark on to an era.
pub(crate) fn extend(
    view: &dyn SystemView,
    era: Era,
    writes: &mut SystemWrites,
) -> Result<(), SystemViewError> {
    let mut eras = read(view)?;
    if era.id != 0 && eras.last().is_none_or(|last| last.id != era.id) {
        eras.push(era);
        eras.drain(..eras.len().saturating_sub(ERAS_MAX));
        writes.put(ERAS_KEY, EraList { eras }.encode_to_vec());
    }
    Ok(())
}
