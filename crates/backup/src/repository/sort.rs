//! Sorts records that exceed the memory: writes sorted runs to a file, and merges them.
//!
//! The file has no name, so a killed command leaves nothing behind.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;

/// Memory for one run, and later for the buffers of all runs.
const MEMORY_BYTES: usize = if cfg!(test) { 2 << 10 } else { 16 << 20 };
/// Memory that a record needs in addition to its key and payload.
const RECORD_OVERHEAD_BYTES: usize = 128;
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// A key, a rank among equal keys, and a payload.
pub(super) type Record = (Vec<u8>, u64, Vec<u8>);

pub(super) struct Sorter {
    file: File,
    /// The offset and the number of records of each run.
    runs: Vec<(u64, usize)>,
    records: Vec<Record>,
    bytes: usize,
}

impl Sorter {
    pub(super) fn new(dir: &Path) -> io::Result<Self> {
        Ok(Sorter {
            file: tempfile::tempfile_in(dir)?,
            runs: Vec::new(),
            records: Vec::new(),
            bytes: 0,
        })
    }

    pub(super) fn push(&mut self, record: Record) -> io::Result<()> {
        self.bytes += record.0.len() + record.2.len() + RECORD_OVERHEAD_BYTES;
        self.records.push(record);
        if self.bytes >= MEMORY_BYTES {
            self.write_run()?;
        }
        Ok(())
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.runs
            .push((self.file.stream_position()?, self.records.len()));
        self.records.sort_unstable();
        self.bytes = 0;
        let mut output = BufWriter::with_capacity(BUFFER_BYTES_MAX, &self.file);
        for (key, rank, payload) in self.records.drain(..) {
            output.write_all(&rank.to_ne_bytes())?;
            for field in [key, payload] {
                output.write_all(&(field.len() as u64).to_ne_bytes())?;
                output.write_all(&field)?;
            }
        }
        output.flush()
    }

    pub(super) fn finish(mut self) -> io::Result<Sorted> {
        self.write_run()?;
        let capacity = (MEMORY_BYTES / self.runs.len()).min(BUFFER_BYTES_MAX);
        let (file, mut sorted) = (Rc::new(self.file), Sorted::default());
        for (index, (offset, left)) in self.runs.into_iter().enumerate() {
            let input = BufReader::with_capacity(capacity, ReadAt(file.clone(), offset));
            sorted.runs.push(Run { input, left });
            sorted.read_head(index)?;
        }
        Ok(sorted)
    }
}

/// A reader with its own offset.
struct ReadAt(Rc<File>, u64);

impl Read for ReadAt {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read_at(buffer, self.1)?;
        self.1 += count as u64;
        Ok(count)
    }
}

struct Run {
    input: BufReader<ReadAt>,
    /// Number of unread records.
    left: usize,
}

impl Run {
    fn number(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.input.read_exact(&mut bytes)?;
        Ok(u64::from_ne_bytes(bytes))
    }

    fn field(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.number()? as usize];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// Yields records in the order of their keys and ranks.
#[derive(Default)]
pub(super) struct Sorted {
    runs: Vec<Run>,
    /// The next key and rank of each run, with its index. The payloads stay unread, as they may be large.
    heads: BinaryHeap<Reverse<(Vec<u8>, u64, usize)>>,
}

impl Sorted {
    fn read_head(&mut self, index: usize) -> io::Result<()> {
        let run = &mut self.runs[index];
        if run.left > 0 {
            run.left -= 1;
            let rank = run.number()?;
            self.heads.push(Reverse((run.field()?, rank, index)));
        }
        Ok(())
    }

    pub(super) fn next_key(&self) -> Option<&[u8]> {
        self.heads.peek().map(|Reverse((key, ..))| &key[..])
    }

    pub(super) fn pop(&mut self) -> io::Result<Option<Record>> {
        let Some(Reverse((key, rank, index))) = self.heads.pop() else {
            return Ok(None);
        };
        let payload = self.runs[index].field()?;
        self.read_head(index)?;
        Ok(Some((key, rank, payload)))
    }
}
