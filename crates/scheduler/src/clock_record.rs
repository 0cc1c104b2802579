//! The record of clock readings, with which clients convert dates to timestamps.
//!
//! Invariant: a reading is replicated before any timestamp that the earlier ones do not explain.

use prost::Message;
use strata_proto::stratapb::{ClockReading, ClockRecord};
use strata_raftstore::{SystemView, SystemViewError};

use crate::records::{CLOCK_KEY, read_record};

/// Number of readings that are kept. Earlier timestamps count as equal to the wall clock.
const READINGS_MAX: usize = 1024;

/// Returns the readings, oldest first.
///
/// # Errors
/// The view failed, or the record is corrupt.
pub fn read_clock_record(view: &dyn SystemView) -> Result<Vec<ClockReading>, SystemViewError> {
    let record: Option<ClockRecord> = read_record(view, CLOCK_KEY, "the record of clock readings")?;
    Ok(record.unwrap_or_default().readings)
}

/// Returns the encoded record with one more reading.
pub(crate) fn extended(
    view: &dyn SystemView,
    reading: ClockReading,
) -> Result<Vec<u8>, SystemViewError> {
    let mut readings = read_clock_record(view)?;
    // A deposed leader's reading explains no timestamp.
    if readings.last().is_none_or(|last| last.term <= reading.term) {
        readings.push(reading);
        readings.drain(..readings.len().saturating_sub(READINGS_MAX));
    }
    Ok(ClockRecord { readings }.encode_to_vec())
}
