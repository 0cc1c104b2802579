//! The input of an import: a file, a pipe or stdin, converted to UTF-8. The first bytes of the
//! input are called the head, and can be inspected before any rows are read. A later run can resume
//! from a saved position.

use crate::exit::{Context, Failure, Outcome};
use crate::progress;
use encoding_rs::{Decoder, DecoderResult, Encoding};
use indicatif::ProgressBar;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Read};

/// Number of bytes that are read at a time. The first of these parts is the head.
const PART_BYTES: usize = 64 << 10;
/// [`Input::fill`] returns at least this many bytes, except at the end of the input.
const LOOKAHEAD_BYTES: usize = 8;
/// Maximum size of a row in the file. It fits the largest allowed value, even with every byte
/// escaped.
pub const ROW_BYTES_MAX: usize = 64 << 20;
/// The byte-order mark in UTF-8.
pub const BOM: &[u8] = b"\xef\xbb\xbf";
/// Files that are often mistaken for rows: the offset of a signature, its bytes, and what the file
/// is. No export can match, because each signature has a byte that `export` escapes.
const SIGNATURES: [(usize, &[u8], &str); 4] = [
    (
        0,
        b"\x1f\x8b\x08",
        "compressed with gzip; decompress it, as in `zcat FILE | strata kv import -`",
    ),
    (
        0,
        b"PK\x03\x04",
        "a binary workbook or ZIP archive; save it as CSV, or unpack it",
    ),
    (
        9,
        b"\xfa\x09redis-ver",
        "a binary Redis dump; export its keys as JSON rows, and import them with --dialect redis",
    ),
    (
        16,
        b"\xed\xda\x0c\xed",
        "a binary etcd snapshot or other Bolt database; import the output of `etcdctl get -w json` with --dialect etcd",
    ),
];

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
    /// `None` after the end of the input.
    from: Option<Box<dyn Read>>,
    /// `None` if the input is read as it is.
    decoder: Option<Decoder>,
    buffer: Vec<u8>,
    /// Number of bytes in `buffer` that have been consumed.
    taken: usize,
    head: Vec<u8>,
    is_short: bool,
    line_end: u8,
    bar: ProgressBar,
    lines: u64,
    bytes: u64,
    crc32: crc32fast::Hasher,
}

impl Input {
    /// Opens a file, or stdin for `-`. Without an encoding, a byte-order mark can select UTF-16.
    pub fn open(name: &str, encoding: Option<&'static Encoding>) -> Result<Self, Failure> {
        if name == "-" {
            return Self::new(name, Box::new(io::stdin()), None, encoding);
        }
        let cannot = format!("cannot read {name}");
        let file = File::open(name).context(&cannot)?;
        let metadata = file.metadata().context(&cannot)?;
        let total = metadata.is_file().then_some(metadata.len());
        Self::new(name, Box::new(file), total, encoding)
    }

    pub(super) fn new(
        name: &str,
        mut from: Box<dyn Read>,
        bytes_total: Option<u64>,
        encoding: Option<&'static Encoding>,
    ) -> Result<Self, Failure> {
        let cannot = format!("cannot read {name}");
        let head = read_part(&mut from).context(&cannot)?;
        for (offset, signature, kind) in SIGNATURES {
            if head.get(offset..offset + signature.len()) == Some(signature) {
                return Err(Failure::error(format!("{name}: it is {kind}")));
            }
        }
        // A binary key may begin like the mark of UTF-16. Rows in UTF-16 also have zero bytes, in
        // their separators.
        let marked = Encoding::for_bom(&head).map(|(encoding, _)| encoding);
        let marked = marked.filter(|marked| *marked != encoding_rs::UTF_8 && head.contains(&0));
        let mut decoder = encoding.or(marked).map(Encoding::new_decoder);
        let is_short = head.len() < PART_BYTES;
        let head = decode(&mut decoder, head).context(&cannot)?;
        Ok(Input {
            from: (!is_short).then_some(from),
            decoder,
            is_short,
            bar: progress::bar(bytes_total),
            ..Self::of(name, head)
        })
    }

    /// Creates an input that ends after `head`.
    pub(super) fn of(name: &str, head: Vec<u8>) -> Self {
        // Some Mac programs end lines with a bare `\r`. A file with a single tab has only one row,
        // whose value may contain that character.
        let has_rows = head.iter().filter(|byte| **byte == b'\t').count() > 1;
        let is_mac = has_rows && !head.contains(&b'\n') && head.contains(&b'\r');
        Input {
            name: name.to_owned(),
            from: None,
            decoder: None,
            is_short: true,
            buffer: head.clone(),
            taken: 0,
            head,
            line_end: if is_mac { b'\r' } else { b'\n' },
            bar: ProgressBar::hidden(),
            lines: 0,
            bytes: 0,
            crc32: crc32fast::Hasher::new(),
        }
    }

    /// Returns a separate input that ends after the head.
    pub fn preview(&self) -> Self {
        Self::of(&self.name, self.head.clone())
    }

    /// Returns the file's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the first 64 KiB, including any byte-order mark.
    pub fn head(&self) -> &[u8] {
        &self.head
    }

    /// Returns whether the head is the whole input.
    pub fn is_short(&self) -> bool {
        self.is_short
    }

    /// Returns the byte that ends a line.
    pub fn line_end(&self) -> u8 {
        self.line_end
    }

    /// Skips byte-order marks. A file that was joined with `cat` can have one before any row.
    pub fn skip_marks(&mut self) -> Outcome {
        while self.fill()?.starts_with(BOM) {
            self.take(BOM.len());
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
        while self.buffer.len() - self.taken < LOOKAHEAD_BYTES
            && let Some(from) = &mut self.from
        {
            let (name, line) = (&self.name, self.lines + 1);
            let cannot =
                |error| Failure::error(format!("cannot read {name} at line {line}: {error}"));
            let part = read_part(from).map_err(cannot)?;
            self.from.take_if(|_| part.len() < PART_BYTES);
            let part = decode(&mut self.decoder, part).map_err(cannot)?;
            self.buffer = [&self.buffer[self.taken..], &part].concat();
            self.taken = 0;
        }
        Ok(&self.buffer[self.taken..])
    }

    /// Consumes `count` bytes, which must not exceed what [`Input::fill`] returned.
    pub fn take(&mut self, count: usize) {
        let taken = &self.buffer[self.taken..][..count];
        self.crc32.update(taken);
        self.lines += taken.iter().filter(|byte| **byte == self.line_end).count() as u64;
        self.bytes += count as u64;
        self.taken += count;
        self.bar.inc(count as u64);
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
            self.take(usize::try_from(left).unwrap_or(usize::MAX).min(line));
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

/// Returns fewer than [`PART_BYTES`] only at the end of the input.
fn read_part(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut part = Vec::new();
    from.take(PART_BYTES as u64).read_to_end(&mut part)?;
    Ok(part)
}

/// Converts a part of the input to UTF-8. Malformed text causes an error instead of producing
/// replacement characters.
fn decode(decoder: &mut Option<Decoder>, part: Vec<u8>) -> io::Result<Vec<u8>> {
    let Some(decoder) = decoder else {
        return Ok(part);
    };
    let capacity = decoder.max_utf8_buffer_length_without_replacement(part.len());
    let mut text = String::with_capacity(capacity.unwrap_or_default());
    let is_last = part.len() < PART_BYTES;
    match decoder.decode_to_string_without_replacement(&part, &mut text, is_last) {
        (DecoderResult::InputEmpty, _) => Ok(text.into_bytes()),
        _ => Err(io::Error::other(format!(
            "it is not valid {} text",
            decoder.encoding().name()
        ))),
    }
}
