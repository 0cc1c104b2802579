//! Prints results as human-readable text or as JSON.

use crate::args::Format;
use crate::exit::{Failure, Outcome};
use crate::output_file::{Stream, has_data};
use serde_json::Value;
use std::io::Write;
use std::time::Duration;
use strata_diagnosis::pages::add_string_forms;
use strata_proto::metapb::{Peer, PeerRole};
use tabwriter::TabWriter;

/// Prints either `json` on one line or the result of `text`, depending on the format. Prints to
/// stderr instead of stdout if stdout is reserved for data, such as an export or an archive.
///
/// # Errors
/// If stdout cannot be written. A closed pipe is not an error.
pub fn print(format: Format, json: &Value, text: impl FnOnce() -> String) -> Outcome {
    let line = render(format, json, text);
    if has_data(Stream::Stdout) {
        note(&line);
        return Ok(());
    }
    write_out(format!("{line}\n").as_bytes())
}

/// Returns what [`print()`] would print, without the final newline.
pub fn render(format: Format, json: &Value, text: impl FnOnce() -> String) -> String {
    match format {
        Format::Json => {
            let mut json = json.clone();
            add_string_forms(&mut json);
            json.to_string()
        }
        Format::Text => text(),
    }
}

/// Writes bytes to stdout.
///
/// # Errors
/// Same as [`print()`].
pub fn write_out(bytes: &[u8]) -> Outcome {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Err(Failure::Silent(0)),
        Err(error) => Err(Failure::error(format!("cannot write to stdout: {error}"))),
    }
}

/// Prints many lines on stdout with few system calls. Dropping it prints the remaining ones.
#[derive(Default)]
pub struct Lines(String);

impl Lines {
    /// A pipe takes a write of this size whole, so a signal cannot leave half a line in it.
    const BYTES_MAX: usize = nix::libc::PIPE_BUF;

    /// Adds a line, which has no final newline.
    pub fn push(&mut self, line: &str) -> Outcome {
        if self.0.len() + line.len() >= Self::BYTES_MAX {
            self.flush()?;
        }
        self.0.extend([line, "\n"]);
        if self.0.len() >= Self::BYTES_MAX {
            self.flush()?;
        }
        Ok(())
    }

    /// Prints the lines so far.
    pub fn flush(&mut self) -> Outcome {
        write_out(self.0.drain(..).as_str().as_bytes())
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        let _ = self.flush();
    }
}

/// Prints a line on stderr, unless stderr is reserved for data, such as an export or an archive.
/// Write errors, as from a closed terminal, are ignored.
pub fn note(line: &str) {
    if !has_data(Stream::Stderr) {
        alert(line);
    }
}

/// Prints an error line on stderr, even if stderr is reserved for data, such as an export. The line
/// corrupts that data, but the data is useless anyway because the command has failed.
pub fn alert(line: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{line}");
}

/// Formats a table without a final newline. Each column is as wide as its widest cell. Cells may
/// hold text from a server, so control characters are replaced to keep the terminal from
/// interpreting them.
pub fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let mut text = head.join("\t");
    for row in rows {
        let plain = |cell: &String| cell.replace(char::is_control, "\u{fffd}");
        text += &format!("\n{}", Vec::from_iter(row.iter().map(plain)).join("\t"));
    }
    let mut writer = TabWriter::new(Vec::new()).minwidth(0);
    writer
        .write_all(text.as_bytes())
        .expect("memory is writable");
    let aligned = String::from_utf8_lossy_owned(writer.into_inner().expect("memory is writable"));
    Vec::from_iter(aligned.lines().map(str::trim_end)).join("\n")
}

/// Formats a number with its noun: `1 row`, `2 rows`.
pub fn count(number: u64, noun: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// Formats a list of IDs with `separator` between them.
pub fn ids(ids: &[u64], separator: &str) -> String {
    Vec::from_iter(ids.iter().map(u64::to_string)).join(separator)
}

/// Formats a byte count in the largest unit for which the number is at least 1.
pub fn bytes(count: u64) -> String {
    bytesize::ByteSize(count).to_string()
}

/// Formats a duration in whole seconds, minutes or hours.
pub fn rounded(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// Returns the name of a peer's role in its Raft group.
pub fn peer_role(peer: &Peer) -> &'static str {
    match peer.role() {
        PeerRole::Voter => "voter",
        PeerRole::Learner => "learner",
        PeerRole::IncomingVoter => "incoming voter",
        PeerRole::DemotingVoter => "demoting voter",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_that_parsers_round_get_a_string_form() {
        let json = serde_json::json!({ "count": 1u64 << 53, "sum": i64::MIN, "items": [{ "ts": (1u64 << 53) + 1 }] });
        assert_eq!(
            render(Format::Json, &json, String::new),
            r#"{"count":9007199254740992,"items":[{"ts":9007199254740993,"ts_str":"9007199254740993"}],"sum":-9223372036854775808,"sum_str":"-9223372036854775808"}"#
        );
    }

    #[test]
    fn table_columns_are_aligned() {
        let rows = vec![
            vec!["1".into(), "up".into()],
            vec!["100".into(), "ä".into()],
        ];
        assert_eq!(
            table(&["id", "state"], &rows),
            "id   state\n1    up\n100  ä"
        );
    }

    #[test]
    fn wide_characters_take_two_columns_of_a_table() {
        let rows = vec![
            vec!["東京".into(), "up".into()],
            vec!["".into(), "".into()],
            vec!["a".into(), "b".into()],
        ];
        assert_eq!(
            table(&["id", "state"], &rows),
            "id    state\n東京  up\n\na     b"
        );
    }

    #[test]
    fn table_replaces_control_characters() {
        let rows = vec![vec!["\u{1b}[2J\nup".into()]];
        assert_eq!(table(&["x"], &rows), "x\n\u{fffd}[2J\u{fffd}up");
    }

    #[test]
    fn byte_counts_are_formatted_in_the_largest_unit_that_fits() {
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(u64::MAX), "16.0 EiB");
    }
}
