//! Splits CSV into cells, as spreadsheets and databases write it.

use super::input::{Input, ROW_BYTES_MAX};
use crate::exit::Failure;
use csv::ByteRecord;
use csv_core::ReadRecordResult;

/// Maximum number of cells in a row.
const CELLS_MAX: usize = 16 << 10;

pub struct CsvSplitter {
    core: csv_core::Reader,
    separator: u8,
    /// Whether a byte-order mark at the start of a row is data.
    keeps_marks: bool,
    /// The cells of the current row, concatenated. `ends` holds the end offset of each.
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

/// Returns the separator that a line such as `sep=;` at the start of `text` declares to Excel.
pub fn declared_separator(text: &[u8]) -> Option<u8> {
    match text.strip_prefix(b"sep=")? {
        [separator, b'\r' | b'\n', ..] => Some(*separator),
        _ => None,
    }
}

impl CsvSplitter {
    pub fn new(separator: u8, keeps_marks: bool) -> Self {
        let mut core = csv_core::ReaderBuilder::new().delimiter(separator).build();
        // The reader drops a mark from the start of its first input. After `--resume`, that is an
        // arbitrary row, so give it an empty line first.
        core.read_record(b"\n", &mut [0], &mut [0]);
        CsvSplitter {
            core,
            separator,
            keeps_marks,
            bytes: vec![0; 4 << 10],
            ends: vec![0; 16],
        }
    }

    /// Skips empty lines, byte-order marks and lines that declare the separator.
    pub fn skip_to_row(&self, input: &mut Input) -> Result<(), Failure> {
        loop {
            if !self.keeps_marks {
                input.skip_marks()?;
            }
            match input.fill()? {
                [b'\r' | b'\n', ..] => input.take(1),
                text if declared_separator(text).is_some() => input.take("sep=;".len()),
                _ => return Ok(()),
            }
        }
    }

    /// Consumes a row, and adds its cells to `cells`. Returns the reason if the row is malformed.
    pub fn split(
        &mut self,
        input: &mut Input,
        cells: &mut ByteRecord,
    ) -> Result<Option<String>, Failure> {
        let (mut size, mut count) = (0, 0);
        let mut quotes = Quotes::new(self.separator);
        loop {
            let buffered = input.fill()?;
            let (result, read, written, ended) =
                self.core
                    .read_record(buffered, &mut self.bytes[size..], &mut self.ends[count..]);
            quotes.feed(&buffered[..read]);
            input.take(read);
            size += written;
            count += ended;
            match result {
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull if self.bytes.len() < ROW_BYTES_MAX => {
                    self.bytes.resize(self.bytes.len() * 2, 0);
                }
                ReadRecordResult::OutputEndsFull if self.ends.len() < CELLS_MAX => {
                    self.ends.resize(self.ends.len() * 2, 0);
                }
                ReadRecordResult::OutputFull | ReadRecordResult::OutputEndsFull => {
                    return Ok(Some(format!(
                        "a row exceeds {ROW_BYTES_MAX} bytes or {CELLS_MAX} columns; is a quote missing?"
                    )));
                }
                ReadRecordResult::Record | ReadRecordResult::End => break,
            }
        }
        let mut start = 0;
        for end in &self.ends[..count] {
            cells.push_field(&self.bytes[start..*end]);
            start = *end;
        }
        // The CSV reader ends a row at `\r`, so consume the `\n` that follows it, if any.
        if input.fill()?.starts_with(b"\n") {
            input.take(1);
        }
        Ok(quotes.flaw().map(str::to_owned))
    }
}

/// Validates the quotes in a row, which the CSV reader does not do. If a closing quote were
/// missing, the reader would silently merge the following rows into one cell.
struct Quotes {
    separator: u8,
    state: QuoteState,
    /// Whether a closing quote was followed by something other than a separator.
    is_broken: bool,
    /// Whether a cell has spaces before its opening quote. The CSV reader treats such a quote as
    /// ordinary text, so the cell ends at the next separator.
    is_spaced: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum QuoteState {
    /// At the start of a cell.
    Start,
    /// After leading spaces in a cell.
    Spaces,
    /// In an unquoted cell.
    Bare,
    Quoted,
    /// Just after a quote inside a quoted cell. That quote either closes the cell or is the first
    /// half of a doubled quote.
    AfterQuote,
}

impl Quotes {
    fn new(separator: u8) -> Self {
        Quotes {
            separator,
            state: QuoteState::Start,
            is_broken: false,
            is_spaced: false,
        }
    }

    fn feed(&mut self, bytes: &[u8]) {
        for byte in bytes {
            let ends = *byte == self.separator || matches!(byte, b'\r' | b'\n');
            self.state = match (self.state, *byte) {
                (QuoteState::Quoted, b'"') => QuoteState::AfterQuote,
                (QuoteState::Quoted, _) | (QuoteState::AfterQuote | QuoteState::Start, b'"') => {
                    QuoteState::Quoted
                }
                _ if ends => QuoteState::Start,
                (QuoteState::Start | QuoteState::Spaces, b' ') => QuoteState::Spaces,
                (QuoteState::Spaces, b'"') => {
                    self.is_spaced = true;
                    QuoteState::Bare
                }
                (QuoteState::AfterQuote, _) => {
                    self.is_broken = true;
                    QuoteState::Bare
                }
                (QuoteState::Start | QuoteState::Spaces | QuoteState::Bare, _) => QuoteState::Bare,
            };
        }
    }

    fn flaw(&self) -> Option<&'static str> {
        if self.state == QuoteState::Quoted {
            Some("a quote that opens here is never closed")
        } else if self.is_broken {
            Some("unexpected text after a closing quote: quotes within a field must be doubled")
        } else {
            self.is_spaced
                .then_some("a space precedes a quote, which would become part of the field")
        }
    }
}
