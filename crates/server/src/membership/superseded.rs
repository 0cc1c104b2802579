//! Keeps a wiped bootstrap node from serving an empty cluster under the id of its old one.
//!
//! The sole bootstrap node of a cluster asks nobody before it serves, and learns the truth only when another
//! store dials it. A marker file then keeps its supervisor from starting it again and again.

use std::path::Path;

use crate::config::options::NodeError;

const MARKER: &str = "SUPERSEDED";

/// Marks the data directory, and returns the error with which the node exits.
pub(crate) fn mark(data_dir: &Path) -> NodeError {
    // Without the marker, the next start finds out in the same way as this one.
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
