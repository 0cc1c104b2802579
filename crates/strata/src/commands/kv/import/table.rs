//! Reads the rows of CSV and TSV. Headers, titles, blank rows and byte-order marks mean the same in
//! both, but TSV needs no header.

use super::detect::{self, CSV_OR_TSV};
use super::foreign::{EXPIRY_FIELDS, Foreign, ONE_EXPIRY};
use super::input::Input;
use super::layout::{self, Layout};
use super::lines::{Line, Splitter};
use super::suspects::{self, Header, Suspects};
use crate::args::{CsvColumns, Dialect, ImportArgs, Rows};
use crate::commands::kv::rows::{self, Found, Row};
use crate::exit::{Failure, Outcome};
use crate::output;

/// How both databases write NULL in TSV.
const NULL: &[u8] = b"\\N";
/// Ends the data of PostgreSQL's `COPY` in a dump.
const END_OF_DATA: &[u8] = b"\\.";
const THIRD_COLUMN: &str = "has a third column, which may not be a TTL; use --rows tsv if it is one, or ignore it with --rows tsv --columns 1,2, or with the names in a header";

pub struct Table {
    splitter: Splitter,
    /// `None` for TSV whose columns are the key, the value and an optional TTL.
    layout: Option<Layout>,
    /// Whether the file is read as TSV although no flag says so.
    is_guessed: bool,
    /// Whether a third column without a name is a TTL. It could also be an age or a price, and the
    /// rows would then vanish.
    trusts_ttl: bool,
    /// Number of rows that got a TTL from such a column.
    expiring: u64,
    /// The warning about the file's first rows.
    doubt: Option<String>,
    /// The lines that were skipped as headers or titles.
    skipped: usize,
    /// The first of them that follows the file's own header.
    first_repetition: Option<u64>,
    suspects: Suspects,
    /// For rows of Redis, the name of the column with the expiry.
    pub redis: Option<(Foreign, &'static str)>,
}

impl Table {
    /// Inspects the head of a CSV file.
    ///
    /// # Errors
    /// If the file is ambiguous. The message names the flag that the user must specify.
    pub fn csv(input: &Input, args: &ImportArgs) -> Result<Self, String> {
        let columns = args.columns.clone().unwrap_or_default();
        let (separator, mut layout) = layout::of_csv(input, args.separator, &columns)?;
        if separator == b'\t' && (args.rows.is_none() || input.head().contains(&b'\\')) {
            output::note(&format!(
                "warning: {}: it is read as CSV, which removes quotes and keeps backslashes; for TSV, use --rows tsv or --dialect",
                args.file
            ));
        }
        let lines = Splitter::csv(input, separator).preview(input);
        let find = |name| Some((name, layout::column(layout.preamble.last()?, name)?));
        let mut expiries = Vec::from_iter(EXPIRY_FIELDS.into_iter().filter_map(find));
        if let Some(named) = layout.ttl.filter(|_| args.columns.is_some()) {
            expiries.retain(|(_, column)| *column == named);
        }
        let redis = match (Foreign::of(args.dialect), &expiries[..]) {
            (Some(foreign), &[(name, column)]) => {
                layout.ttl = Some(column);
                Some((foreign, name))
            }
            (Some(_), _) => return Err(ONE_EXPIRY.into()),
            (None, [(name, _), ..]) if layout.ttl.is_none() && args.columns.is_none() => {
                output::note(&format!(
                    "warning: {}: the column {name} is ignored without --dialect redis",
                    args.file
                ));
                None
            }
            (None, _) => None,
        };
        let table = Self::new(Splitter::csv(input, separator), Some(layout), &lines)?;
        Ok(Self { redis, ..table })
    }

    /// Inspects the head of a TSV file.
    ///
    /// # Errors
    /// If the file is ambiguous. The message names the flag that the user must specify.
    pub fn tsv(input: &Input, args: &ImportArgs, hex: bool) -> Result<Self, String> {
        let lines = Splitter::Tsv(args.dialect).preview(input);
        let is_guessed = args.rows.is_none() && args.dialect.is_none();
        let may_be_export = suspects::may_be_export(input);
        let layout = match &args.columns {
            // A database's TSV may have rows of any length, so the first rows set no width.
            Some(columns @ CsvColumns::Indexed { .. }) => Some(Layout::find(&[], columns)?),
            Some(columns) => Some(Layout::find(&lines, columns)?),
            None => usual_header(&lines, may_be_export).filter(|_| is_guessed),
        };
        // With `--rows tsv`, a header must be named, so advice about that flag includes the names.
        let found_header = layout.as_ref().filter(|_| args.columns.is_none());
        let columns = found_header.map_or("", |layout| match layout.ttl {
            Some(_) => "; add --columns key,value,ttl to either",
            None => "; add --columns key,value to either",
        });
        if is_guessed && let Some(reason) = detect::resembles_csv(&lines) {
            return Err(format!("{reason}; {CSV_OR_TSV}{columns}"));
        }
        if is_guessed && layout.is_none() {
            check_plain(&lines, may_be_export, hex)?;
        }
        // Exports up to 0.8.0 wrote a pair such as `KEY`, `VALUE` as it is. Skipping it would lose it.
        if let Some(layout) = found_header.filter(|_| may_be_export) {
            let ttl = layout.ttl.map_or("", |_| ",ttl");
            return Err(format!(
                "line {} is a header, or a pair of an export; use --rows tsv --columns key,value{ttl} \
                 for a header, or --rows tsv to import it as a row",
                layout.preamble.len()
            ));
        }
        let mut table = Self::new(Splitter::Tsv(args.dialect), layout, &lines)?;
        table.is_guessed = is_guessed;
        table.trusts_ttl = !is_guessed || may_be_export;
        Ok(table)
    }

    fn new(splitter: Splitter, layout: Option<Layout>, lines: &[Line]) -> Result<Self, String> {
        let header = match &layout {
            None => suspects::header(lines, 0, 1, false),
            Some(layout) if layout.preamble.is_empty() => {
                suspects::header(lines, layout.key, layout.value, false)
            }
            Some(layout) => {
                suspects::check_joined_titles(lines, layout)?;
                None
            }
        };
        // On its own, `--columns` can select CSV, which decodes values differently.
        let rows = match splitter {
            Splitter::Csv(_) => "csv",
            Splitter::Tsv(_) => "tsv",
        };
        let doubt = header.map(|Header { number, columns, .. }| {
            format!(
                "imported line {number}, which looks like a header; to skip it, use --rows {rows} --columns {columns}"
            )
        });
        Ok(Table {
            splitter,
            layout,
            is_guessed: false,
            trusts_ttl: false,
            expiring: 0,
            doubt,
            skipped: 0,
            first_repetition: None,
            suspects: Suspects::default(),
            redis: None,
        })
    }

    /// Returns the next row, or `None` at the end of the input. The header and its titles are
    /// skipped wherever they occur.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn next(&mut self, input: &mut Input, hex: bool) -> Result<Option<Found>, Failure> {
        let is_postgres = matches!(self.splitter, Splitter::Tsv(Some(Dialect::Postgres)));
        while let Some(line) = self.splitter.next(input)? {
            if is_postgres && line.cells == [END_OF_DATA][..] {
                self.skip_rest(input, line.number)?;
                break;
            }
            if let Some(layout) = &self.layout
                && layout.is_preamble(&line)
            {
                self.skipped += 1;
                if self.skipped > layout.preamble.len() {
                    self.first_repetition.get_or_insert(line.number);
                }
                continue;
            }
            let cells = self.redis.as_ref().and_then(|_| self.select(&line).ok());
            let row = match (cells.as_deref(), &mut self.redis) {
                (Some(&[key, value, cell]), Some((foreign, name))) => {
                    let row = rows::parse_cells(&[key, value], Rows::Csv, hex);
                    let row = foreign.expiring(row, name, &String::from_utf8_lossy(cell));
                    let Some(row) = row.transpose() else { continue };
                    row
                }
                _ => self.parse(&line, hex),
            };
            match &row {
                Ok(row) => {
                    self.suspects.inspect(line.number, row);
                    self.expiring += u64::from(self.layout.is_none() && row.ttl_seconds > 0);
                }
                // A line of whitespace is blank, unless spaces form its key.
                Err(_) if line.filled() == 0 && line.flaw.is_none() => continue,
                Err(_) => {}
            }
            return Ok(Some((line.number, row)));
        }
        Ok(None)
    }

    fn parse(&self, line: &Line, hex: bool) -> Result<Row, String> {
        let Splitter::Tsv(dialect) = self.splitter else {
            return rows::parse_cells(&self.select(line)?, Rows::Csv, hex);
        };
        if self.is_guessed {
            if line.cells.iter().any(detect::is_path) {
                return Err(format!("it {}; {CSV_OR_TSV}", detect::PATH));
            }
            // `export` escapes all bytes that are not valid UTF-8.
            if str::from_utf8(line.cells.as_slice()).is_err() {
                return Err(
                    "it is not UTF-8 text; specify --encoding, or --rows tsv for bytes".into(),
                );
            }
        }
        let row = self.select(line).and_then(|cells| match cells[..] {
            [NULL, ..] | [_, NULL, ..] => {
                Err("the key or value is NULL: omit the row, or export it with COALESCE".into())
            }
            [key, value, NULL] => rows::parse_cells(&[key, value], Rows::Tsv, hex),
            _ => rows::parse_cells(&cells, Rows::Tsv, hex),
        });
        let has_escape = || dialect.is_none() && line.cells.as_slice().contains(&b'\\');
        row.map_err(|reason| match has_escape() {
            true => format!("{reason}; --dialect decodes the escapes of PostgreSQL or MySQL"),
            false => reason,
        })
    }

    /// Returns the cells of the key, the value and any TTL.
    fn select<'a>(&self, line: &'a Line) -> Result<Vec<&'a [u8]>, String> {
        if let Some(flaw) = &line.flaw {
            return Err(flaw.clone());
        }
        if let Some(layout) = &self.layout {
            return layout.select(line);
        }
        if !self.trusts_ttl && has_third_column(line) {
            return Err(format!("it {THIRD_COLUMN}"));
        }
        // A spreadsheet may save empty columns to the right of its data.
        let mut cells = Vec::from_iter(&line.cells);
        while cells.len() > 2 && cells.pop_if(|cell| cell.is_empty()).is_some() {}
        Ok(cells)
    }

    /// Reads and discards the input after the end-of-data line, with a warning if any of it is
    /// data. If the import simply stopped reading, a program that writes to it through a pipe would
    /// fail.
    fn skip_rest(&mut self, input: &mut Input, end: u64) -> Outcome {
        let mut skipped = 0;
        while let Some(line) = self.splitter.next(input)? {
            skipped += u64::from(line.filled() > 0 && line.cell(0) != END_OF_DATA);
        }
        if skipped > 0 {
            output::note(&format!(
                "warning: skipped {} after line {end}, whose \\. ends the data",
                output::count(skipped, "line")
            ));
        }
        Ok(())
    }

    /// Returns what the user should know about the rows that were read.
    pub fn notes(&self, file: &str) -> Vec<String> {
        let repeated = (self.first_repetition).map(|line| {
            format!(
                "skipped the rows that repeat the header or a title, beginning with line {line}"
            )
        });
        let warnings = self
            .doubt
            .iter()
            .cloned()
            .chain(repeated)
            .chain(self.suspects.warnings());
        let mut notes = Vec::from_iter(warnings.map(|text| format!("warning: {file}: {text}")));
        if self.expiring > 0 {
            notes.push(format!(
                "{file}: {} will expire, because the third column is a TTL in seconds",
                output::count(self.expiring, "row")
            ));
        }
        notes
    }
}

/// Finds a header that names the columns `key` and `value`, in TSV that may have none.
fn usual_header(lines: &[Line], may_be_export: bool) -> Option<Layout> {
    let layout = Layout::find(lines, &CsvColumns::default()).ok()?;
    let (titles, header) = (layout::title_rows(lines), layout.preamble.last()?);
    let is_pair = !rows::is_never_exported(&header[0], &header[1]);
    let has_ttl = lines[titles]
        .cell(2)
        .first()
        .is_some_and(u8::is_ascii_digit);
    // Rows without a value above the header would be lost as titles.
    let follows_key = lines[..titles]
        .iter()
        .any(|line| line.cells.len() > 1 && !suspects::is_prose(line.cells.as_slice()));
    let is_data = is_pair && (may_be_export || lines.len() == 1 && header.len() == 2);
    (!is_data && !has_ttl && !follows_key).then_some(layout)
}

/// Rejects TSV without a known header, unless its first lines are plain rows.
fn check_plain(lines: &[Line], may_be_export: bool, hex: bool) -> Result<(), String> {
    // Hexadecimal keys resemble words and numbers. A real header or title is invalid among them.
    let words = if hex { &[] } else { lines };
    let header = suspects::header(words, 0, 1, may_be_export);
    if let Some(Header {
        number,
        columns,
        is_likely: true,
    }) = header
    {
        return Err(format!(
            "line {number} looks like a header; use --rows tsv --columns {columns} if it is one, \
             or --rows tsv to import it as a row"
        ));
    }
    if let Some(number) = suspects::title(words, may_be_export) {
        return Err(format!(
            "line {number} looks like a title; remove it, or use --rows tsv --columns with the \
             names in the header below it, or --rows tsv if it is a key with an empty value"
        ));
    }
    let has = |line: &Line, name| layout::column(&line.cells, name).is_some();
    let is_header = |line: &&Line| has(line, "key") && has(line, "value");
    if !may_be_export && let Some(line) = words.iter().skip(1).find(is_header) {
        return Err(format!(
            "line {} looks like a header below other rows; remove it or them, or use --rows tsv \
             to import it as a row",
            line.number
        ));
    }
    // The columns of a malformed line mean nothing, and the import will stop there anyway.
    let mut intact = lines.iter().take_while(|line| line.flaw.is_none());
    match intact.find(|line| has_third_column(line)) {
        Some(line) if !may_be_export => Err(format!("line {} {THIRD_COLUMN}", line.number)),
        _ => Ok(()),
    }
}

fn has_third_column(line: &Line) -> bool {
    !line.cell(2).trim_ascii().is_empty()
}
