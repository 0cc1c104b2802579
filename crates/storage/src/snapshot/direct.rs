//! Reads of snapshot files that bypass the page cache.
//!
//! A file that is sent or verified is read once, sequentially. Caching it would only evict pages
//! that the engines need, and cost a copy and a page allocation for every 4 KiB. Before a direct
//! read, the kernel writes back any dirty pages in the range, so direct and cached reads see the
//! same bytes. If a file system refuses direct I/O, the caller falls back to cached reads.

use std::fs::{File, OpenOptions};
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use bytes::Bytes;
use nix::fcntl::OFlag;
use rustix::io::{Errno, pread};

/// Alignment of offsets, lengths and buffers. No common disk has larger blocks.
const BLOCK_BYTES: usize = 4096;

/// Reads exactly `length` bytes at `offset`. Returns `None` if the file is too short or the file
/// system refuses direct reads.
pub(super) fn read(path: &Path, offset: u64, length: usize) -> io::Result<Option<Bytes>> {
    let in_block = (offset % BLOCK_BYTES as u64) as usize;
    let needed = in_block + length;
    let capacity = needed.next_multiple_of(BLOCK_BYTES);
    // Do not ask the allocator for a zeroed buffer. It zeroes a large reused block by returning the
    // block's pages to the kernel. The read would then cause a page fault for each page.
    let mut memory: Vec<u8> = Vec::with_capacity(capacity + BLOCK_BYTES);
    let start = memory.as_ptr().align_offset(BLOCK_BYTES);
    memory.resize(start, 0);
    let filled = open(OpenOptions::new().read(true), path).and_then(|file| {
        let block = offset - in_block as u64;
        fill(&file, &mut memory.spare_capacity_mut()[..capacity], block)
    });
    match filled {
        Ok(filled) if filled >= needed => {
            // SAFETY: the `filled` bytes after `start` were initialised by the read.
            unsafe { memory.set_len(start + filled) };
            let read = Bytes::from(memory);
            Ok(Some(read.slice(start + in_block..start + needed)))
        }
        Ok(_) => Ok(None),
        Err(error) if is_refused(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads until the buffer is full or the file ends. Returns the number of bytes read.
fn fill(file: &File, buffer: &mut [MaybeUninit<u8>], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match pread(file, &mut buffer[filled..], offset + filled as u64) {
            Ok(([], _)) => break,
            Ok((read, _)) => filled += read.len(),
            Err(Errno::INTR) => {}
            // The previous read reached the end of the file in the middle of a block. This read
            // failed only because its offset is unaligned.
            Err(Errno::INVAL) if filled % BLOCK_BYTES != 0 => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(filled)
}

fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    options.custom_flags(OFlag::O_DIRECT.bits()).open(path)
}

/// Returns whether `error` means that the file system refuses the direct read.
fn is_refused(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::INVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `bytes` bytes of a non-repeating pattern, so that a read at a wrong offset is
    /// detected.
    fn pattern(bytes: usize) -> Vec<u8> {
        (0..bytes as u32)
            .flat_map(|i| i.to_le_bytes())
            .take(bytes)
            .collect()
    }

    #[test]
    fn direct_read_returns_the_exact_bytes_of_any_range() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let all = pattern(5 * BLOCK_BYTES + 77);
        std::fs::write(&path, &all).unwrap();
        let supports_direct_io = open(OpenOptions::new().read(true), &path).is_ok();
        let offsets = [
            0,
            1,
            BLOCK_BYTES - 1,
            BLOCK_BYTES,
            3 * BLOCK_BYTES + 5,
            all.len() - 1,
        ];
        for offset in offsets {
            for length in [1, 77, BLOCK_BYTES, 2 * BLOCK_BYTES + 1, all.len() - offset] {
                let end = offset + length;
                let found = read(&path, offset as u64, length).unwrap();
                if end > all.len() {
                    assert_eq!(found, None, "{offset} + {length}: beyond the end");
                } else if let Some(found) = found {
                    assert!(found == all[offset..end], "{offset} + {length}");
                } else {
                    assert!(!supports_direct_io, "{offset} + {length} was not read");
                }
            }
        }
    }

    #[test]
    fn reading_a_missing_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("none");
        let kind = |error: io::Error| error.kind();
        assert_eq!(
            read(&path, 0, 9).map_err(kind),
            Err(io::ErrorKind::NotFound)
        );
    }
}
