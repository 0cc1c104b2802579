//! Compares an open file with the file at its path, and with its own earlier contents.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

/// Number of bytes at the end of a file that the next check compares.
const TAIL_BYTES: u64 = 32;

/// Returns whether `path` is known not to lead to `file`. An open file's inode cannot be reused.
pub(crate) fn is_displaced(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::metadata(path)) {
        (Ok(open), Ok(found)) => (open.dev(), open.ino()) != (found.dev(), found.ino()),
        (_, Err(error)) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
        (Err(_), Ok(_)) => false,
    }
}

/// The last bytes of an append-only file at the previous check. The length alone would not reveal a
/// truncation, because the engine's next write restores it, and leaves a hole.
#[derive(Debug, Default)]
pub(crate) struct Tail {
    offset: u64,
    bytes: Vec<u8>,
}

impl Tail {
    /// Returns whether these bytes have changed. If not, remembers those before `end` instead.
    pub fn is_overwritten(&mut self, file: &File, end: u64) -> bool {
        let read = |offset, length| {
            let mut bytes = vec![0; length];
            let read = file.read_exact_at(&mut bytes, offset);
            read.map(|()| Tail { offset, bytes })
        };
        // Read the next tail first, so that no truncation can fall between two comparisons.
        let length = end.min(TAIL_BYTES);
        let next = read(end - length, length as usize);
        match read(self.offset, self.bytes.len()) {
            Ok(found) if found.bytes == self.bytes => {}
            Ok(_) => return true,
            Err(error) => return error.kind() == ErrorKind::UnexpectedEof,
        }
        // Zeros would look the same after a truncation.
        if let Ok(next) = next
            && next.bytes.iter().any(|byte| *byte != 0)
        {
            *self = next;
        }
        false
    }
}
