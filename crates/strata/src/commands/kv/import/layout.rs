//! Finds the header and the columns of a CSV or TSV file, and the separator of CSV.

use super::csv::declared_separator;
use super::input::{BOM, Input};
use super::lines::{Line, Splitter, has_export_header};
use crate::args::CsvColumns;
use crate::output;
use csv::ByteRecord;

/// Separators to try if none is specified.
const SEPARATORS: [u8; 4] = *b",;\t|";
/// Number of rows that are inspected to find the separator and the header.
const FIRST_ROWS: usize = 64;

/// The columns of a file.
#[derive(Default)]
pub struct Layout {
    pub key: usize,
    pub value: usize,
    pub ttl: Option<usize>,
    /// Number of columns in the first row. In later rows, any further cells must be empty.
    pub width: usize,
    /// Any titles, and then the header. It is empty if the file has no header.
    pub preamble: Vec<ByteRecord>,
}

/// Returns the separator and the layout of a CSV file.
///
/// # Errors
/// If no layout fits, or more than one does. The message names the flag that the user must specify.
pub fn of_csv(
    input: &Input,
    separator: Option<u8>,
    columns: &CsvColumns,
) -> Result<(u8, Layout), String> {
    let known = separator
        .or(declared_separator(input.head().trim_prefix(BOM)))
        .or(has_export_header(input).then_some(b','));
    let (mut found, mut errors) = (Vec::new(), Vec::new());
    for separator in known.map_or(SEPARATORS.to_vec(), |known| vec![known]) {
        let lines = Splitter::csv(input, separator).preview(input);
        match Layout::find(&lines, columns) {
            Ok(layout) => found.push((separator, layout)),
            Err(reason) => errors.push(reason),
        }
    }
    if found.len() > 1 {
        return Err("the column separator is ambiguous; specify it with --separator".into());
    }
    // The shortest message lists the fewest missing names, so its separator fits best.
    let error = errors.into_iter().min_by_key(String::len);
    found.pop().ok_or(error.unwrap_or_default())
}

/// Counts the title rows above a header. A title row has only one non-empty cell.
pub fn title_rows(lines: &[Line]) -> usize {
    let first = lines.iter().take(FIRST_ROWS);
    first.take_while(|line| line.filled() < 2).count()
}

/// Finds a column by name. A name that occurs twice is ambiguous, and counts as not found.
pub fn column(header: &ByteRecord, name: &str) -> Option<usize> {
    let mut found = (0..header.len()).filter(|column| is_same(&header[*column], name.as_bytes()));
    found.next().filter(|_| found.next().is_none())
}

/// Compares a cell with the name of a column. In a file that is joined to an export, the header's
/// first cell still has its byte-order mark, and therefore also its quotes.
fn is_same(cell: &[u8], name: &[u8]) -> bool {
    let [cell, name] = [cell, name].map(|text| {
        let text = text.trim_prefix(BOM).trim_ascii();
        text.trim_prefix(b"\"").trim_suffix(b"\"")
    });
    cell.eq_ignore_ascii_case(name)
}

impl Layout {
    /// Finds `columns` in the first lines of a file.
    ///
    /// # Errors
    /// The message names the flag that the user must specify.
    pub fn find(lines: &[Line], columns: &CsvColumns) -> Result<Self, String> {
        let (names, ttl_optional) = match columns {
            CsvColumns::Named {
                key,
                value,
                ttl,
                ttl_optional,
            } => ([Some(key), Some(value), ttl.as_ref()], *ttl_optional),
            &CsvColumns::Indexed { key, value, ttl } => {
                let mut first = lines.iter().take(FIRST_ROWS);
                if let Some(short) = first.find(|line| line.cells.len() <= key.max(value)) {
                    return Err(format!(
                        "line {} has fewer columns than --columns requires; specify --separator \
                         or other column numbers",
                        short.number
                    ));
                }
                return Ok(Layout {
                    key,
                    value,
                    ttl,
                    width: lines.first().map_or(usize::MAX, |line| line.cells.len()),
                    ..Layout::default()
                });
            }
        };
        let titles = title_rows(lines);
        let find = |name: &String| column(&lines.get(titles)?.cells, name);
        let required = names[..if ttl_optional { 2 } else { 3 }].iter().flatten();
        let missing = required.filter(|name| find(name).is_none());
        let missing = Vec::from_iter(missing.map(|name| format!("{name:?}")));
        let ([Some(key), Some(value), ttl], []) = (names.map(|name| find(name?)), &missing[..])
        else {
            return Err(format!(
                "the header needs one column named {}; specify the names, as in \
                 --columns id,name, or the numbers if there is no header: --columns 1,2",
                missing.join(" and one named ")
            ));
        };
        let header = &lines[titles];
        if header
            .cells
            .iter()
            .skip(1)
            .all(|cell| cell.starts_with(b" "))
        {
            return Err(
                "each separator is followed by a space, which would become part of the fields; remove the spaces"
                    .into(),
            );
        }
        Ok(Layout {
            key,
            value,
            ttl,
            width: header.cells.len(),
            preamble: Vec::from_iter(lines[..=titles].iter().map(|line| line.cells.clone())),
        })
    }

    /// Returns whether a line repeats a title or the header, as in files that were joined.
    pub fn is_preamble(&self, line: &Line) -> bool {
        self.preamble.iter().any(|known| {
            known.len() == line.cells.len()
                && line
                    .cells
                    .iter()
                    .zip(known)
                    .all(|(cell, name)| is_same(cell, name))
        })
    }

    /// Returns the cells of the key, the value and any TTL.
    ///
    /// # Errors
    /// A short reason why the line does not fit.
    pub fn select<'a>(&self, line: &'a Line) -> Result<Vec<&'a [u8]>, String> {
        let (count, width) = (line.cells.len(), self.width);
        if self.is_other_header(line) {
            return Err("it is a header with other columns; import each file separately".into());
        }
        if line.cells.iter().skip(width).any(|cell| !cell.is_empty()) {
            return Err(format!(
                "it has {count} columns, but the first row has {width}; quote or escape fields \
                 that contain the separator"
            ));
        }
        for (name, column) in [("key", self.key), ("value", self.value)] {
            if column >= count {
                return Err(format!(
                    "it has {}, but the {name} is expected in column {}",
                    output::count(count as u64, "column"),
                    column + 1
                ));
            }
        }
        let columns = [self.key, self.value].into_iter().chain(self.ttl);
        Ok(columns.map(|column| line.cell(column)).collect())
    }

    /// Returns whether a line has the names of two columns as its key and value. The exported row
    /// `key,value,` is still data, because it fits the header and has a cell without letters.
    fn is_other_header(&self, line: &Line) -> bool {
        let named = |column| {
            let mut names = self.preamble.last()?.iter();
            names.position(|name| is_same(line.cell(column), name))
        };
        let has_letter = |cell: &[u8]| cell.iter().any(u8::is_ascii_alphabetic);
        named(self.key).is_some_and(|key| named(self.value).is_some_and(|value| value != key))
            && (line.cells.len() != self.width || line.cells.iter().all(has_letter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The separator, the number of rows above the data, the three columns and the width.
    type Summary = (u8, usize, usize, usize, Option<usize>, usize);

    fn summary(head: &str, columns: &CsvColumns) -> Result<Summary, String> {
        let (separator, found) = of_csv(&Input::of("a.csv", head.into()), None, columns)?;
        let skipped = found.preamble.len();
        Ok((
            separator,
            skipped,
            found.key,
            found.value,
            found.ttl,
            found.width,
        ))
    }

    fn found(head: &str) -> Result<Summary, String> {
        summary(head, &CsvColumns::default())
    }

    #[test]
    fn separator_and_columns_are_detected_from_the_header() {
        let expected = |separator, skipped, key, value, ttl, width| {
            Ok((separator, skipped, key, value, ttl, width))
        };
        assert_eq!(found("key,value\na,1"), expected(b',', 1, 0, 1, None, 2));
        assert_eq!(
            found("TTL; Value ;x;KEY\r\n"),
            expected(b';', 1, 3, 1, Some(0), 4)
        );
        assert_eq!(
            found("key\tvalue,x\tvalue"),
            expected(b'\t', 1, 0, 2, None, 3)
        );
        // A title row, an empty row and Excel's `sep=` line are all skipped.
        assert_eq!(
            found("Stock, 2026\n\nkey|value\n"),
            expected(b'|', 2, 0, 1, None, 2)
        );
        assert_eq!(
            found("sep=;\nkey;value\n"),
            expected(b';', 1, 0, 1, None, 2)
        );
        assert!(found("key, value\na, 1").unwrap_err().contains("space"));
        for refused in ["", "a,1\nb,2", "key,value,value\n", "id;name\n1;2"] {
            assert!(
                found(refused).unwrap_err().contains("--columns"),
                "{refused:?}"
            );
        }
    }

    #[test]
    fn numbered_columns_require_an_unambiguous_separator() {
        let columns: CsvColumns = "2,1".parse().unwrap();
        let by_number = |head: &str| summary(head, &columns);
        assert_eq!(by_number("a;1,5\nb;2"), Ok((b';', 0, 1, 0, None, 2)));
        assert!(
            by_number("a;1,5\nb;2,5")
                .unwrap_err()
                .contains("--separator")
        );
        assert!(by_number("a\nb").unwrap_err().contains("fewer columns"));
    }
}
