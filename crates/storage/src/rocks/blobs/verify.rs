//! Verifies the checksums of a blob file, for which RocksDB has no call.
//!
//! The format is defined in RocksDB's `db/blob/blob_log_format.h`. Integers are little-endian.
//!
//! | part | fields and their sizes |
//! |---|---|
//! | header | magic 4, version 4, column family 4, flags 1, compression 1, unused 16 |
//! | each record | key length 8, value length 8, unused 8, their checksum 4, data checksum 4, key, value |
//! | footer | magic 4, count 8, unused 16, their checksum 4 |

use std::fs::File;
use std::io::{self, BufReader, Read};

use rocksdb::{AsColumnFamilyRef as _, DBCompressionType};

use super::FAMILIES;
use crate::rocks::engine::Inner;
use crate::rocks::verify::{READAHEAD_BYTES, Table, VerifyError};
use crate::wal::masked_checksum;

const MAGIC: u32 = 0x0024_8f37;
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 30;
/// The size of the footer, and of a record's fixed fields.
const FIELDS_BYTES: usize = 32;

/// Reads a whole blob file, whose size has been checked. Accepts a file that is no longer in use.
pub(crate) fn verify_file(engine: &Inner, file: &Table) -> Result<(), VerifyError> {
    let number = file
        .path
        .file_stem()
        .and_then(|stem| stem.to_str()?.parse().ok());
    let owns = |cf| {
        engine
            .layout(cf)
            .files
            .binary_search_by_key(&number, |own| Some(own.number))
            .is_ok()
    };
    let owner = FAMILIES.into_iter().find(|cf| owns(*cf));
    let Some(family) = owner.and_then(|cf| engine.families.get(cf)) else {
        return Ok(());
    };
    // SAFETY: the family belongs to the open database.
    let family_id = unsafe { librocksdb_sys::rocksdb_column_family_handle_get_id(family.inner()) };
    let found = File::open(&file.path).and_then(|opened| {
        first_corrupt(
            BufReader::with_capacity(READAHEAD_BYTES, opened),
            file.bytes,
            family_id,
        )
    });
    let name = file.path.display();
    match found {
        Ok(None) => Ok(()),
        Ok(Some(offset)) => Err(VerifyError::Damaged(format!(
            "{name} is corrupt at offset {offset}"
        ))),
        Err(error) if error.raw_os_error() == Some(libc::EIO) => {
            Err(VerifyError::Damaged(format!("cannot read {name}: {error}")))
        }
        Err(error) => Err(VerifyError::Failed(format!("cannot read {name}: {error}"))),
    }
}

/// Returns the offset of the first corrupt part of a file of `bytes` bytes.
fn first_corrupt(mut file: impl Read, bytes: u64, family_id: u32) -> io::Result<Option<u64>> {
    // The header has no checksum, but all its fields are known.
    let mut expected = [MAGIC, VERSION, family_id].map(u32::to_le_bytes).concat();
    expected.extend([0, DBCompressionType::Lz4 as u8]);
    expected.resize(HEADER_BYTES, 0);
    let mut data = vec![0; HEADER_BYTES];
    file.read_exact(&mut data)?;
    if data != expected {
        return Ok(Some(0));
    }
    let mut offset = HEADER_BYTES as u64;
    loop {
        let mut fields = [0; FIELDS_BYTES];
        file.read_exact(&mut fields)?;
        let rest = bytes.saturating_sub(offset + FIELDS_BYTES as u64);
        if rest == 0 {
            return Ok((masked_checksum(&[&fields[..28]]) != fields[28..]).then_some(offset));
        }
        let number = |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| fields[at + byte]));
        let length = number(0).saturating_add(number(8));
        if masked_checksum(&[&fields[..24]]) != fields[24..28] || length > rest {
            return Ok(Some(offset));
        }
        data.resize(length as usize, 0);
        file.read_exact(&mut data)?;
        if masked_checksum(&[&data]) != fields[28..] {
            return Ok(Some(offset));
        }
        offset += FIELDS_BYTES as u64 + length;
    }
}
