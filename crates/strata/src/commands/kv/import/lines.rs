//! Splits CSV or TSV into lines of cells. Above this module, the two formats differ only in how a
//! cell is decoded.

use super::csv::CsvSplitter;
use super::input::Input;
use super::tsv;
use crate::args::{Dialect, Rows};
use crate::commands::kv::rows;
use crate::exit::Failure;
use csv::ByteRecord;

/// A row whose cells have not been decoded. Quotes or escapes can spread it over several lines of
/// the file.
pub struct Line {
    /// The number of the first line.
    pub number: u64,
    pub cells: ByteRecord,
    /// The reason if the row is malformed. That does not matter in a title, so `cells` still holds
    /// what could be read.
    pub flaw: Option<String>,
}

impl Line {
    /// Returns a cell, which is empty if the line has no such column.
    pub fn cell(&self, column: usize) -> &[u8] {
        self.cells.get(column).unwrap_or_default()
    }

    /// Counts the cells that have more than whitespace.
    pub fn filled(&self) -> usize {
        let is_filled = |cell: &&[u8]| !cell.trim_ascii().is_empty();
        self.cells.iter().filter(is_filled).count()
    }
}

pub enum Splitter {
    Csv(Box<CsvSplitter>),
    Tsv(Option<Dialect>),
}

/// Returns whether a CSV file begins like an export.
pub fn has_export_header(input: &Input) -> bool {
    input.head().starts_with(rows::header(Rows::Csv).as_bytes())
}

impl Splitter {
    pub fn csv(input: &Input, separator: u8) -> Self {
        // CSV has no escapes, so in an export, U+FEFF at the start of a row belongs to the key.
        let keeps_marks = has_export_header(input);
        Splitter::Csv(Box::new(CsvSplitter::new(separator, keeps_marks)))
    }

    /// Returns the next line, or `None` at the end of the input.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn next(&mut self, input: &mut Input) -> Result<Option<Line>, Failure> {
        match self {
            Splitter::Csv(csv) => csv.skip_to_row(input)?,
            Splitter::Tsv(_) => input.skip_marks()?,
        }
        if input.fill()?.is_empty() {
            return Ok(None);
        }
        let (number, mut cells) = (input.line(), ByteRecord::new());
        let flaw = match self {
            Splitter::Csv(csv) => csv.split(input, &mut cells)?,
            Splitter::Tsv(dialect) => tsv::split(input, *dialect, &mut cells)?,
        };
        Ok(Some(Line {
            number,
            cells,
            flaw,
        }))
    }

    /// Returns the lines in the head of the input, except blank ones, without consuming them.
    pub fn preview(mut self, input: &Input) -> Vec<Line> {
        let mut head = input.preview();
        // No errors are lost here, because reading from memory cannot fail.
        let mut lines = Vec::from_iter(std::iter::from_fn(|| self.next(&mut head).ok()?));
        // The head of a longer input probably ends within a line.
        if !input.is_short() && lines.len() > 1 {
            lines.pop();
        }
        lines.retain(|line| line.filled() > 0);
        lines
    }
}
