//! Prevents a wiped bootstrap node from serving an empty cluster under its old cluster's ID.
//!
//! If a cluster was bootstrapped with a single node, that node serves without contacting other
//! stores. It therefore learns that it was wiped only when another store connects. A marker file
//! then makes it refuse to start when its supervisor restarts it.

use std::path::Path;

use crate::config::options::NodeError;

const MARKER: &str = "SUPERSEDED";

/// Writes the marker file into the data directory, and returns the error with which the node exits.
pub(crate) fn mark(data_dir: &Path) -> NodeError {
    // If this fails, the next start detects the problem again from a handshake.
    let _ = std::fs::write(data_dir.join(MARKER), "");
    refusal(data_dir)
}

pub(crate) fn check(data_dir: &Path) -> Result<(), NodeError> {
    match data_dir.join(MARKER).exists() {
        true => Err(refusal(data_dir)),
        false => Ok(()),
    }
}

fn refusal(data_dir: &Path) -> NodeError {
    NodeError::Refused(format!(
        "{}: other stores know this store ID with another data directory; mount the original one, \
         or start the node on an empty one with --join and without --id. If those stores belong \
         to an abandoned cluster, stop them and delete the file {MARKER}",
        data_dir.display()
    ))
}
