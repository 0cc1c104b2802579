//! The input of an import: a file, a pipe or stdin, converted to UTF-8. The first bytes of the
//! input are called the head, and can be inspected before any rows are read. A later run can resume
//! from a saved position.

use crate::exit::{Failure, Outcome};
use crate::progress;
use encoding_rs::{Decoder, DecoderResult, Encoding};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};

/// Number of bytes at the start of the input that can be inspected before rows are read.
const HEAD_BYTES: u64 = 64 << 10;
/// Size of the read buffer.
const READ_BYTES: usize = 1 << 20;

/// A position in the input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Number of lines before this position, including empty ones.
    pub lines: u64,
    /// CRC-32 (IEEE) of everything before this position.
    pub crc32: u32,
    /// Byte offset. It is `None` in checkpoints written by version 0.1.0. That version only saved
    /// positions at the end of a line, so `lines` is enough to locate them.
    pub bytes: Option<u64>,
}

/// A source of rows.
pub struct Input {
    name: String,
    from: Box<dyn BufRead>,
    head: Vec<u8>,
    /// Whether `head` holds the whole input.
    is_short: bool,
    bar: ProgressBar,
    lines: u64,
    bytes: u64,
    crc32: crc32fast::Hasher,
}

impl Input {
    /// Opens a file, or stdin for `-`. If `is_text` is set and no encoding is given, an input that
    /// starts with a UTF-16 byte-order mark is decoded as UTF-16.
    pub fn open(
        name: &str,
        encoding: Option<&'static Encoding>,
        is_text: bool,
    ) -> Result<Self, Failure> {
        if name == "-" {
            return Self::new(name, Box::new(io::stdin()), None, encoding, is_text);
        }
        let cannot = |error: io::Error| Failure::error(format!("cannot read {name}: {error}"));
        let file = File::open(name).map_err(cannot)?;
        let metadata = file.metadata().map_err(cannot)?;
        let total = metadata.is_file().then_some(metadata.len());
        Self::new(name, Box::new(file), total, encoding, is_text)
    }

    pub(super) fn new(
        name: &str,
        from: Box<dyn Read>,
        bytes_total: Option<u64>,
        encoding: Option<&'static Encoding>,
        is_text: bool,
    ) -> Result<Self, Failure> {
        let cannot = |error: io::Error| Failure::error(format!("cannot read {name}: {error}"));
        let mut from: Box<dyn Read> = Box::new(RetryInterrupted(from));
        let mut head = read_head(&mut from).map_err(cannot)?;
        if head.starts_with(GZIP_MAGIC) {
            return Err(Failure::error(format!(
                "{name}: it is compressed with gzip; decompress it, as in `zcat FILE | strata kv import -`"
            )));
        }
        let marked = Encoding::for_bom(&head).map(|(encoding, _)| encoding);
        let marked = marked.filter(|marked| is_text && *marked != encoding_rs::UTF_8);
        if let Some(encoding) = encoding.or(marked) {
            from = Box::new(Decoded::new(Cursor::new(head).chain(from), encoding));
            head = read_head(&mut from).map_err(cannot)?;
        }
        let rest = BufReader::with_capacity(READ_BYTES, from);
        Ok(Input {
            name: name.to_owned(),
            from: Box::new(Cursor::new(head.clone()).chain(rest)),
            is_short: (head.len() as u64) < HEAD_BYTES,
            head,
            bar: progress::bar(bytes_total),
            lines: 0,
            bytes: 0,
            crc32: crc32fast::Hasher::new(),
        })
    }

    /// Returns the first 64 KiB without any byte-order mark, and whether that is the whole input.
    pub fn head(&self) -> (&[u8], bool) {
        let head = self.head.trim_prefix(BOM);
        (head, self.is_short)
    }

    /// Returns whether the input starts with a byte-order mark.
    pub fn has_bom(&self) -> bool {
        self.head.starts_with(BOM)
    }

    /// Skips the byte-order mark, if any. Must be called before anything else is consumed.
    pub fn skip_bom(&mut self) -> Outcome {
        if self.has_bom() {
            self.fill()?;
            self.take(BOM.len())?;
        }
        Ok(())
    }

    /// Returns the progress bar, which counts the bytes consumed.
    pub fn bar(&self) -> ProgressBar {
        self.bar.clone()
    }

    /// Returns the current position.
    pub fn position(&self) -> Position {
        Position {
            lines: self.lines,
            crc32: self.crc32.clone().finalize(),
            bytes: Some(self.bytes),
        }
    }

    /// Returns the line number of the next byte, starting at 1.
    pub fn line(&self) -> u64 {
        self.lines + 1
    }

    /// Returns the next bytes without consuming them. The result is empty at the end of the input.
    pub fn fill(&mut self) -> Result<&[u8], Failure> {
        let (name, line) = (&self.name, self.lines + 1);
        let cannot = |error| Failure::error(format!("cannot read {name} at line {line}: {error}"));
        self.from.fill_buf().map_err(cannot)
    }

    /// Consumes `count` bytes, which must not exceed what [`Input::fill`] returned.
    pub fn take(&mut self, count: usize) -> Outcome {
        if count == 0 {
            return Ok(());
        }
        self.fill()?;
        let taken = &self.from.fill_buf().expect("the buffer is not empty")[..count];
        self.crc32.update(taken);
        self.lines += taken.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.bytes += count as u64;
        self.from.consume(count);
        self.bar.inc(count as u64);
        Ok(())
    }

    /// Skips to the position that an earlier run saved.
    ///
    /// # Errors
    /// If the checksum shows that the content before that position has changed.
    pub fn skip_to(&mut self, position: &Position) -> Outcome {
        loop {
            let left = match position.bytes {
                Some(bytes) => bytes.saturating_sub(self.bytes),
                None if self.lines < position.lines => u64::MAX,
                None => 0,
            };
            let buffered = self.fill()?;
            if left == 0 || buffered.is_empty() {
                break;
            }
            let line = buffered.iter().position(|byte| *byte == b'\n');
            let line = line.map_or(buffered.len(), |index| index + 1);
            self.take(usize::try_from(left).unwrap_or(usize::MAX).min(line))?;
        }
        // Compare byte offsets rather than line counts, because the last line may have no newline.
        if position.bytes.is_some_and(|bytes| bytes != self.bytes)
            || self.position().crc32 != position.crc32
        {
            return Err(Failure::error(format!(
                "{}: the first {} lines have changed since they were imported; import it without --resume",
                self.name, position.lines
            )));
        }
        Ok(())
    }
}

/// The first bytes of a gzip file (RFC 1952). An exported file cannot be mistaken for gzip, because
/// `export` escapes these bytes.
const GZIP_MAGIC: &[u8] = b"\x1f\x8b\x08";
/// The byte-order mark in UTF-8.
const BOM: &[u8] = b"\xef\xbb\xbf";

fn read_head(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    from.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// Retries reads that were interrupted by a signal.
struct RetryInterrupted(Box<dyn Read>);

impl Read for RetryInterrupted {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(out) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

/// Converts text from another encoding to UTF-8. Malformed text causes an error instead of
/// producing replacement characters.
struct Decoded<R> {
    from: R,
    encoding: &'static Encoding,
    /// `None` after the end of the input.
    decoder: Option<Decoder>,
    raw: Vec<u8>,
    text: Vec<u8>,
    /// Number of bytes of `text` that have already been returned.
    read: usize,
}

impl<R: Read> Decoded<R> {
    const RAW_BYTES: usize = 64 << 10;

    fn new(from: R, encoding: &'static Encoding) -> Self {
        Decoded {
            from,
            encoding,
            decoder: Some(encoding.new_decoder()),
            raw: vec![0; Self::RAW_BYTES],
            text: Vec::new(),
            read: 0,
        }
    }

    /// Reads and decodes the next part of the source. Returns false at the end.
    fn decode(&mut self) -> io::Result<bool> {
        let Some(decoder) = &mut self.decoder else {
            return Ok(false);
        };
        let raw = self.from.read(&mut self.raw)?;
        self.read = 0;
        let capacity = decoder.max_utf8_buffer_length_without_replacement(raw);
        self.text.resize(capacity.unwrap_or(usize::MAX), 0);
        let (result, _, written) =
            decoder.decode_to_utf8_without_replacement(&self.raw[..raw], &mut self.text, raw == 0);
        self.text.truncate(written);
        if let DecoderResult::Malformed(..) = result {
            let reason = format!("it is not valid {} text", self.encoding.name());
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        if raw == 0 {
            self.decoder = None;
        }
        Ok(true)
    }
}

impl<R: Read> Read for Decoded<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.read == self.text.len() {
            if !self.decode()? {
                return Ok(0);
            }
        }
        let count = out.len().min(self.text.len() - self.read);
        out[..count].copy_from_slice(&self.text[self.read..][..count]);
        self.read += count;
        Ok(count)
    }
}
