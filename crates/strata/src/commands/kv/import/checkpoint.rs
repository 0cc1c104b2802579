//! Saves the progress of an import in a checkpoint file next to the input.

use super::input::Position;
use crate::exit::{Failure, Outcome};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::io;
use std::path::PathBuf;

/// The part of the input that has been written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The keyspace that the rows were written to, or `None` for API v1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
    /// Whether the rows were written as transactional keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_txn: bool,
    /// Number of rows written.
    pub rows: u64,
    /// The position after the last row written.
    #[serde(flatten)]
    pub upto: Position,
}

/// The checkpoint file of an import.
pub struct Checkpoint {
    path: PathBuf,
}

impl Checkpoint {
    /// Returns the checkpoint for a file, or `None` for stdin and pipes.
    pub fn beside(file: &str) -> Option<Self> {
        let is_pipe = std::fs::metadata(file).is_ok_and(|metadata| !metadata.is_file());
        (file != "-" && !is_pipe).then(|| Self {
            path: PathBuf::from(format!("{file}.strata-import")),
        })
    }

    /// Reads the saved progress. Returns the default if there is no checkpoint file.
    pub fn read(&self) -> Result<Written, Failure> {
        let text = match std::fs::read(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Written::default());
            }
            Err(error) => return Err(self.failure("read", &error)),
        };
        serde_json::from_slice(&text).map_err(|error| {
            Failure::error(format!(
                "{} is not an import progress file ({error}); remove it, and import without --resume",
                self.path.display()
            ))
        })
    }

    /// Writes and syncs the checkpoint.
    ///
    /// # Errors
    /// If the directory is not writable.
    pub fn write(&self, written: &Written) -> io::Result<()> {
        crate::output_file::replace(&self.path, &format!("{}\n", json!(written)))?;
        crate::output_file::sync_directory_of(&self.path)
    }

    /// Removes the checkpoint file, if there is one.
    ///
    /// # Errors
    /// If the file cannot be removed.
    pub fn remove(&self) -> Outcome {
        match std::fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.failure("removed", &error))
            }
            _ => Ok(()),
        }
    }

    fn failure(&self, what: &str, error: &io::Error) -> Failure {
        Failure::error(format!(
            "{} cannot be {what}: {error}; it records the import progress",
            self.path.display()
        ))
    }
}
