//! Handles a bootstrap node whose data directory was wiped. Such a node must not serve a new, empty
//! cluster under the ID of its old cluster.
//!
//! If a cluster was bootstrapped with a single node, that node serves without contacting other
//! stores. The node therefore learns that it was wiped only from the verdict on a store that connects.
//! It then writes a marker file and exits. If a supervisor restarts the node, the marker file prevents it
//! from starting.

use std::path::Path;

use strata_server::NodeError;

const MARKER: &str = "SUPERSEDED";

/// Writes the marker file into the data directory, and returns the error with which the node exits.
pub(crate) fn mark(data_dir: &Path) -> NodeError {
    // Ignore a failed write. After the next start, another store's handshake reveals again that the
    // directory was wiped.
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
