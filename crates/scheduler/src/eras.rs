//! The record of eras, which region 1 replicates. An *era* is the consecutive timestamps that one
//! process has allocated. Copies of a cluster run in different processes, so a timestamp's era
//! identifies its history.
//!
//! Invariant: the era of an allocated timestamp never changes, until it is forgotten.

use prost::Message;
use strata_proto::stratapb::{Era, EraList, ErasRequest, ErasResponse};
use strata_raftstore::{SystemView, SystemViewError, SystemWrites};

use crate::records::{ERAS_KEY, NAMING_ERAS_KEY, TIMESTAMP_KEY, read_number, read_record};

/// Number of eras that are kept. A position from an earlier one counts as part of another history.
const ERAS_MAX: usize = 1024;
/// Number of eras that name versions. A name must never change, so the last of them also names all
/// later timestamps.
const NAMING_ERAS_MAX: usize = 16_384;

fn read_list(view: &dyn SystemView, key: &[u8]) -> Result<Option<EraList>, SystemViewError> {
    read_record(view, key, "the record of eras")
}

fn read(view: &dyn SystemView) -> Result<Vec<Era>, SystemViewError> {
    Ok(read_list(view, ERAS_KEY)?.unwrap_or_default().eras)
}

/// Returns the eras that name versions, unless the caller has them.
///
/// # Errors
/// The view failed, or a record is corrupt.
pub fn list_eras(
    view: &dyn SystemView,
    request: ErasRequest,
) -> Result<ErasResponse, SystemViewError> {
    let list = match read_list(view, NAMING_ERAS_KEY)? {
        Some(list) => list,
        None => EraList { eras: read(view)? },
    };
    Ok(ErasResponse {
        list: (list.eras.last() != request.last.as_ref()).then_some(list),
        until_ms: read_number(view, TIMESTAMP_KEY)?.unwrap_or(0),
        clock: Vec::new(),
    })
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
    keeps_names: bool,
    writes: &mut SystemWrites,
) -> Result<(), SystemViewError> {
    let mut eras = read(view)?;
    if era.id != 0 && eras.last().is_none_or(|last| last.id != era.id) {
        // Entries that earlier releases have written may lack `keeps_names`, and then begin no record.
        let naming = read_list(view, NAMING_ERAS_KEY)?
            .or_else(|| keeps_names.then(|| EraList { eras: eras.clone() }));
        if let Some(mut naming) = naming.filter(|list| list.eras.len() < NAMING_ERAS_MAX) {
            naming.eras.push(era);
            writes.put(NAMING_ERAS_KEY, naming.encode_to_vec());
        }
        eras.push(era);
        eras.drain(..eras.len().saturating_sub(ERAS_MAX));
        writes.put(ERAS_KEY, EraList { eras }.encode_to_vec());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::ReserveTimestamps;
    use strata_proto::stratapb::system_request::Body;

    use super::*;
    use crate::command::request;
    use crate::machine::tests::Replica;

    #[test]
    fn forgotten_era_still_names_its_versions() {
        let mut replica = Replica::new();
        let count = ERAS_MAX as u64 + 2;
        for id in 1..=count {
            let reserve = ReserveTimestamps {
                until_ms: 10 * id,
                era_id: id,
                keeps_names: id == 3,
                reading: None,
            };
            replica
                .run(request(Body::ReserveTimestamps(reserve)))
                .unwrap();
            assert_eq!(replica.records.0.contains_key(NAMING_ERAS_KEY), id >= 3);
        }
        assert_eq!(era_at(&replica.records, 0).unwrap(), 0);
        let list = |last| {
            list_eras(
                &replica.records,
                ErasRequest {
                    last,
                    wants_clock: false,
                },
            )
            .unwrap()
        };
        let eras = list(None).list.unwrap().eras;
        assert!(eras.iter().map(|era| era.id).eq(1..=count));
        let unchanged = list(eras.last().copied());
        assert_eq!((unchanged.list, unchanged.until_ms), (None, 10 * count));
    }
}
