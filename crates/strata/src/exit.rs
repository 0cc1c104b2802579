//! Exit codes and one-line error messages.

use clap::error::ErrorKind;
use std::fmt::Display;
use std::process::ExitCode;

/// The result of a command.
pub type Outcome = Result<(), Failure>;

/// Why a command did not succeed. The variant determines the exit code.
#[derive(Debug)]
pub enum Failure {
    /// A negative result, such as a missing key or a value that did not match. Exit code 1.
    No(String),
    /// A usage error. Exit code 2.
    CommandLine(String),
    /// Any other error. Exit code 3.
    Error(String),
    /// The output has already been printed, so just exit with this code.
    Silent(u8),
}

impl Failure {
    /// Creates an error with exit code 3. `line` should tell the user what to do.
    pub fn error(line: impl ToString) -> Self {
        Failure::Error(line.to_string())
    }
}

/// Names the step that an error comes from.
pub trait Context<T> {
    /// Converts an error to a failure with exit code 3, whose line is `step: error`.
    fn context(self, step: impl Display) -> Result<T, Failure>;
}

impl<T, E: Display> Context<T> for Result<T, E> {
    fn context(self, step: impl Display) -> Result<T, Failure> {
        self.map_err(|error| Failure::Error(format!("{step}: {error}")))
    }
}

/// Returns the result of a call, with `missing` as the failure if its subject does not exist.
///
/// # Errors
/// The call has failed.
pub fn or_missing<T>(result: strata_client::Result<T>, missing: Failure) -> Result<T, Failure> {
    result.map_err(|error| match error {
        strata_client::Error::NotFound(_) => missing,
        error => error.into(),
    })
}

impl From<strata_client::Error> for Failure {
    fn from(error: strata_client::Error) -> Self {
        match error {
            strata_client::Error::BadEndpoint { .. } => Failure::CommandLine(format!(
                "{error}; specify --endpoints as HOST:PORT,HOST:PORT"
            )),
            other => Failure::Error(other.to_string()),
        }
    }
}

/// Lets `?` turn errors whose message needs no addition into [`Failure::Error`].
macro_rules! plain_errors {
    ($($source:ty,)+) => {
        $(impl From<$source> for Failure {
            fn from(error: $source) -> Self {
                Failure::error(error)
            }
        })+
    };
}

plain_errors! {
    strata_client::TxnError,
    strata_storage::Error,
    strata_storage::DataDirError,
    strata_storage::EngineError,
    std::io::Error,
    Box<dyn std::error::Error + Send + Sync>,
}

/// Prints the error, if any, and returns the exit code.
pub fn code(outcome: Outcome) -> ExitCode {
    let (line, code) = match outcome {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Failure::No(line)) => (line, 1),
        Err(Failure::CommandLine(line)) => (format!("error: {line}"), 2),
        Err(Failure::Error(line)) => (format!("error: {line}"), 3),
        Err(Failure::Silent(code)) => return ExitCode::from(code),
    };
    match code {
        _ if line.is_empty() => {}
        1 => crate::output::note(&one_line(&line)),
        _ => crate::output::alert(&one_line(&line)),
    }
    ExitCode::from(code)
}

/// Handles a clap error. Help and version go to stdout with exit code 0, and a usage error is
/// shortened to one line.
pub fn command_line(error: &clap::Error) -> Outcome {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            // A closed pipe is not an error.
            let _ = error.print();
            Ok(())
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let _ = error.print();
            Err(Failure::Silent(2))
        }
        _ => {
            let text = error.to_string();
            let head = text.split("\nUsage:").next().unwrap_or_default();
            let head = head
                .split("\nFor more information")
                .next()
                .unwrap_or_default();
            let head = head.trim().trim_start_matches("error: ").to_string();
            let head = head.replace("\n\n  tip: ", "; ");
            Err(Failure::CommandLine(format!("{head}; see --help")))
        }
    }
}

fn one_line(text: &str) -> String {
    text.split('\n')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiline_message_is_joined_into_one_line() {
        assert_eq!(one_line("a\n  b\n\nc"), "a b c");
    }

    #[test]
    fn usage_error_is_reported_as_one_line() {
        use clap::Parser;
        let error = crate::args::Cli::try_parse_from(["strata", "kv", "cas", "k"]).unwrap_err();
        let Err(Failure::CommandLine(line)) = command_line(&error) else {
            panic!("expected a usage error");
        };
        assert!(line.contains("--new"), "{line}");
        assert!(!line.contains("Usage"), "{line}");
        let words = ["strata", "kv", "put", "k", "-v"];
        let error = crate::args::Cli::try_parse_from(words).unwrap_err();
        let Err(Failure::CommandLine(line)) = command_line(&error) else {
            panic!("expected a usage error");
        };
        assert_eq!(
            line,
            "unexpected argument '-v' found; to pass '-v' as a value, use '-- -v'; see --help"
        );
    }
}
