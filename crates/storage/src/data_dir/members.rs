//! What a data directory says about its cluster without its engines.
//!
//! The file `MEMBERS` holds the members' last known addresses, so that a store whose engines cannot
//! be opened can still request its repair. Nothing else depends on the file.

use std::collections::BTreeMap;
use std::path::Path;

use strata_proto::stratapb::{MemberAddresses, StoreIdent};

use super::{DataDirError, files};
use crate::record::{self, RecordKind};

pub(super) const MEMBERS_FILE: &str = "MEMBERS";
const RECORD_BYTES_MAX: u64 = 1 << 20;

/// Returns the recorded addresses by store ID. A missing or damaged file counts as empty.
#[must_use]
pub fn read_addresses(path: &Path) -> BTreeMap<u64, String> {
    let stored = files::read_small(&path.join(MEMBERS_FILE), RECORD_BYTES_MAX);
    let stored = stored.ok().flatten().unwrap_or_default().into();
    let found = record::decode(RecordKind::StoreIdent, MEMBERS_FILE.as_bytes(), &stored);
    found.map_or_else(
        |_| BTreeMap::new(),
        |found: MemberAddresses| found.addresses,
    )
}

/// Records the addresses, unless they are unchanged. The caller must hold the directory's lock.
///
/// # Errors
/// If the file cannot be written.
pub fn write_addresses(path: &Path, addresses: BTreeMap<u64, String>) -> Result<(), DataDirError> {
    if read_addresses(path) == addresses {
        return Ok(());
    }
    let stored = record::encode(MEMBERS_FILE.as_bytes(), &MemberAddresses { addresses });
    files::write_small(path, MEMBERS_FILE, &stored)
}

/// Returns the identity of the directory's store, if it is readable.
#[must_use]
pub fn read_ident(path: &Path) -> Option<StoreIdent> {
    files::read_ident(path).ok().flatten()
}

/// Returns whether no node has started on the directory since it was created or emptied.
#[must_use]
pub fn is_unused(path: &Path) -> bool {
    matches!(files::read_format(path), Ok(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_input_damaged_address_file_counts_as_empty_and_is_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let (path, file) = (dir.path(), dir.path().join(MEMBERS_FILE));
        let addresses = BTreeMap::from([(1, "a:1".to_owned()), (101, "b:1".to_owned())]);
        assert!(read_addresses(path).is_empty());
        for at in 0..20 {
            write_addresses(path, addresses.clone()).unwrap();
            assert_eq!(read_addresses(path), addresses);
            let mut stored = std::fs::read(&file).unwrap();
            stored[at] ^= 1;
            std::fs::write(&file, stored).unwrap();
            assert!(read_addresses(path).is_empty());
        }
    }
}
