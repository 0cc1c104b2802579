//! The table format of the in-memory engine: a sequence of entries, each with two lengths, a key
//! and a value. Entries have no checksums, because the file's checksum covers them.

use bytes::Buf as _;

use super::error::SnapshotError;
use super::files::FileStore;
use super::mem_files::MemFiles;
use super::table::{SnapshotEngine, TableWriter};
use crate::batch::WriteBatch;
use crate::engine::{Cf, Durability, Engine};
use crate::mem::MemEngine;

/// Size of an entry's header, which holds the key length and the value length. Each is four bytes,
/// big-endian.
const HEADER_BYTES: usize = 8;
/// Bytes buffered before they are appended to the file or written to the engine.
const BUFFER_BYTES: usize = 64 << 10;

/// Writes one table of the in-memory engine.
pub struct MemTableWriter {
    files: MemFiles,
    name: String,
    written: u64,
    buffer: Vec<u8>,
}

impl MemTableWriter {
    fn flush(&mut self) -> Result<(), SnapshotError> {
        self.files.append(&self.name, self.written, &self.buffer)?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

impl TableWriter for MemTableWriter {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), SnapshotError> {
        for part in [key, value] {
            let length = u32::try_from(part.len()).map_err(|_| SnapshotError::Table {
                path: self.files.display(&self.name),
                detail: format!("too long ({} bytes)", part.len()),
            })?;
            self.buffer.extend_from_slice(&length.to_be_bytes());
        }
        self.buffer.extend_from_slice(key);
        self.buffer.extend_from_slice(value);
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), SnapshotError> {
        self.flush()
    }
}

impl SnapshotEngine for MemEngine {
    type Files = MemFiles;
    type Writer = MemTableWriter;

    fn table_writer(files: &MemFiles, name: &str, _: Cf) -> Result<MemTableWriter, SnapshotError> {
        files.create(name)?;
        Ok(MemTableWriter {
            files: files.clone(),
            name: name.to_owned(),
            written: 0,
            buffer: Vec::new(),
        })
    }

    fn ingest_table(&self, files: &MemFiles, name: &str, cf: Cf) -> Result<(), SnapshotError> {
        let length = files.length(name)?.unwrap_or(0);
        let cut = || SnapshotError::Table {
            path: files.display(name),
            detail: format!("an entry extends beyond the end at {length}"),
        };
        let mut batch = WriteBatch::new();
        let mut offset = 0;
        while offset < length {
            // Report corruption only if the file is too short. Return other read errors unchanged,
            // so that the installation can retry.
            let mut header = match files.read(name, offset, HEADER_BYTES) {
                Err(SnapshotError::FileLength { .. }) => return Err(cut()),
                read => read?,
            };
            let key = u64::from(header.get_u32());
            let value = u64::from(header.get_u32());
            offset += HEADER_BYTES as u64;
            if key + value > length - offset {
                return Err(cut());
            }
            let entry = files.read(name, offset, (key + value) as usize)?;
            offset += key + value;
            batch.put(cf, entry.slice(..key as usize), entry.slice(key as usize..));
            if batch.approximate_bytes() >= BUFFER_BYTES {
                self.write(&batch, Durability::Unsynced)?;
                batch.clear();
            }
        }
        self.write(&batch, Durability::Unsynced)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::mem_files::FileFault;
    use super::*;
    use crate::engine::EngineKind;

    #[test]
    fn failed_table_read_is_not_reported_as_corruption() {
        let files = MemFiles::new();
        let mut writer = MemEngine::table_writer(&files, "t", Cf::Raw).unwrap();
        writer.put(b"k", b"v").unwrap();
        writer.finish().unwrap();
        let kv = MemEngine::new(EngineKind::Kv);
        files.fail_next(FileFault::Read);
        let failed = kv.ingest_table(&files, "t", Cf::Raw);
        assert!(
            matches!(failed, Err(SnapshotError::File { .. })),
            "{failed:?}"
        );
        assert_eq!(kv.ingest_table(&files, "t", Cf::Raw), Ok(()));
        files
            .append("t", files.length("t").unwrap().unwrap(), b"\0")
            .unwrap();
        let damaged = kv.ingest_table(&files, "t", Cf::Raw);
        assert!(
            matches!(damaged, Err(SnapshotError::Table { .. })),
            "{damaged:?}"
        );
    }
}
